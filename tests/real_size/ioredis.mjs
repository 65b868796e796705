// Runs one job with the defaults of ioredis. The arguments are the job's name and the server's port. The output is JSON with the
// job's result and the number of connections that the client has needed.
import { Buffer } from "node:buffer";
import { log } from "node:console";
import { argv } from "node:process";
import { Redis } from "ioredis";

// This is longer than `limits.body_idle_timeout`.
const PAUSE_MS = 40_000;

const [name, port] = argv.slice(2);
const redis = new Redis(Number(port));
let connections = 0;
redis.on("connect", () => connections++);

/** @type {Record<string, () => Promise<unknown>>} */
const jobs = {
  async pipeline() {
    const pipeline = redis.pipeline().incr("ioredis:runs");
    for (let number = 0; number < 20_000; number++) {
      pipeline.set("ioredis:value", String(number).padEnd(500)).get("ioredis:value");
    }

    const replies = (await pipeline.exec()) ?? [];
    return replies.map(([error, reply]) => error?.message ?? String(reply).trim());
  },

  async pausedPop() {
    const popping = redis.lpop("jobs", 1000);
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, PAUSE_MS);

    const popped = (await popping) ?? [];
    return [popped.map((job) => job.trim()), await redis.llen("jobs")];
  },

  async oversizedSet() {
    const setting = redis.set("oversized", Buffer.alloc(70_000_000)).catch(String);
    return Promise.all([setting, redis.exists("oversized")]);
  },
};

await redis.ping();
const result = await jobs[name]();
log(JSON.stringify({ result, connections }));
redis.disconnect();
