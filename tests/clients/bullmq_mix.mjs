// The BullMQ mix of bench/commands.py: a producer and a worker. The last argument is the server's port. Each input line
// requests a phase as {"requests": jobs, "rate": jobs per second or null}. Each output line has the results of a phase, with
// the field names of `kvd-bench load`.
import { error as logError, log } from "node:console";
import { performance } from "node:perf_hooks";
import { argv, exit, stdin } from "node:process";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const connection = { host: "127.0.0.1", port: Number(argv.at(-1)) };
const queue = new Queue("jobs", { connection, defaultJobOptions: { removeOnComplete: 1000 } });
const worker = new Worker("jobs", async (job) => job.data.number, { connection, concurrency: 10 });

/** @param {unknown} error */
function fail(error) {
  logError(error);
  exit(1);
}

/**
 * Returns the time from schedule to completion for each of the next jobs.
 * @param {number} count
 * @returns {Promise<number[]>}
 */
function collectLatencies(count) {
  /** @type {number[]} */
  const latenciesUs = [];

  return new Promise((resolve) => {
    worker.on("completed", (job) => {
      latenciesUs.push((performance.now() - job.data.dueMs) * 1000);
      if (latenciesUs.length === count) {
        worker.removeAllListeners("completed");
        resolve(latenciesUs);
      }
    });
  });
}

/** @param {number} count */
async function addConsecutively(count) {
  for (let number = 0; number < count; number++) {
    await queue.add("job", { number, dueMs: performance.now() });
  }
}

/**
 * Adds jobs in an open loop, which does not wait for replies.
 * @param {number} count
 * @param {number} rate
 */
async function addAtRate(count, rate) {
  const startedMs = performance.now();

  for (let number = 0; number < count; number++) {
    const dueMs = startedMs + (number * 1000) / rate;
    while (performance.now() < dueMs) {
      await sleep(dueMs - performance.now());
    }
    queue.add("job", { number, dueMs }).catch(fail);
  }
}

/**
 * @param {number[]} sorted
 * @param {number} share
 */
function quantile(sorted, share) {
  return sorted[Math.ceil(share * sorted.length) - 1];
}

queue.on("error", fail);
worker.on("error", fail);
worker.on("failed", (_job, error) => fail(error));

for await (const line of createInterface({ input: stdin })) {
  const { requests, rate } = JSON.parse(line);
  const startedMs = performance.now();
  const completed = collectLatencies(requests);
  await (rate === null ? addConsecutively(requests) : addAtRate(requests, rate));
  const latenciesUs = await completed;
  const seconds = (performance.now() - startedMs) / 1000;

  latenciesUs.sort((left, right) => left - right);
  const percentiles = {
    p50_us: quantile(latenciesUs, 0.5),
    p99_us: quantile(latenciesUs, 0.99),
    p99_9_us: quantile(latenciesUs, 0.999),
  };
  log(JSON.stringify({ requests: latenciesUs.length, seconds, ...percentiles }));
}
await Promise.all([worker.close(), queue.close()]);
