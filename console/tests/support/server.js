// Runs real kvd processes from BIN_DIR on free loopback ports.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { copyFileSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

/** @typedef {{ after: (cleanup: () => unknown) => void }} Scope A test, or anything else that runs cleanups. */

/** @param {string} name */
export const binary = (name) => resolve(process.env.BIN_DIR ?? "../target/debug", name);

/**
 * Waits until `check` passes, and fails with its last error after two minutes.
 * @param {() => unknown} check
 */
export async function eventually(check) {
  for (const deadline = Date.now() + 120_000; ; await sleep(50)) {
    try {
      return void (await check());
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

/** @param {import("node:net").Server} listener */
export async function listen(listener) {
  await once(listener.listen(0, "127.0.0.1"), "listening");
  return /** @type {import("node:net").AddressInfo} */ (listener.address()).port;
}

/** The next port for a member. It is below the ephemeral range, so no other connection can take it. */
let peerPort = 17_490;

/** Returns a peer address on a loopback host that only this process uses. A process ID has 22 bits. */
function uniquePeerAddress() {
  const { pid } = process;
  return `127.${64 + (pid >> 16)}.${(pid >> 8) & 255}.${pid & 255}:${peerPort++}`;
}

export class Server {
  dir = mkdtempSync(join(tmpdir(), "kvd-console-"));
  env = { PATH: process.env.PATH, HOME: this.dir, KVD_CONFIG: "/dev/null" };
  address = "127.0.0.1:0";
  /** The address for the other members of a cluster. */
  peerAddress = "";
  /** The admin token, if the server requires tokens. */
  token = "";
  /** @type {import("node:child_process").ChildProcess | undefined} */
  process;

  /**
   * @param {Scope} scope
   * @param {string[]} args
   */
  constructor(scope, args = []) {
    this.args = args;
    scope.after(async () => {
      await this.kill();
      rmSync(this.dir, { recursive: true });
    });
  }

  get url() {
    return `http://${this.address}`;
  }

  /** Starts the server. A restart uses the same address. */
  async start() {
    const args = [
      "serve",
      "--data-dir",
      this.dir,
      "--listen",
      this.address,
      "--log-format",
      "json",
      "--workers",
      "1",
      ...this.args,
    ];
    const child = (this.process = spawn(binary("kvd"), args, { env: { ...this.env, KVD_RESP__LISTEN: "off" } }));
    let log = "";
    child.stderr.on("data", (chunk) => (log += chunk));
    for await (const line of createInterface(child.stdout)) {
      this.address = JSON.parse(line).listen[0];
      return this;
    }
    throw new Error(`kvd did not start:\n${log}`);
  }

  /** @param {NodeJS.Signals} signal */
  async kill(signal = "SIGKILL") {
    if (this.process?.kill(signal)) await once(this.process, "exit");
  }

  /**
   * Runs a kvd command on this server's directory.
   * @param {string[]} args
   */
  async kvd(...args) {
    return (await promisify(execFile)(binary("kvd"), [...args, "--data-dir", this.dir], { env: this.env })).stdout.trim();
  }

  /**
   * Returns the exact output of a kvcli command.
   * @param {string[]} args
   */
  async kvcli(...args) {
    const env = { ...this.env, KVD_URL: this.url, ...(this.token && { KVD_TOKEN: this.token }) };
    return (await promisify(execFile)(binary("kvcli"), args, { env, encoding: "buffer", maxBuffer: 1 << 26 })).stdout;
  }

  /**
   * Sends a request that must succeed.
   * @param {string} path
   * @param {RequestInit} init
   */
  async request(path, init = {}) {
    const headers = { Connection: "close", ...init.headers, ...(this.token && { Authorization: `Bearer ${this.token}` }) };
    const response = await fetch(`${this.url}/v1/${path}`, { ...init, headers });
    if (!response.ok) assert.fail(`${path}: ${await response.text()}`);
    return response;
  }

  /** @param {string} path */
  json = async (path) => (await this.request(path)).json();

  /**
   * @param {string | Buffer} key
   * @param {string | Buffer} value
   * @param {Record<string, string>} headers
   */
  set = (key, value, headers = {}, db = 0) =>
    this.request(`k64/?db=${db}`, {
      method: "PUT",
      body: new Uint8Array(Buffer.from(value)),
      headers: { ...headers, "Kvd-Key": encode(key) },
    });

  /** @param {string | Buffer} key */
  get = async (key, db = 0) =>
    Buffer.from(await (await this.request(`k64/?db=${db}`, { headers: { "Kvd-Key": encode(key) } })).arrayBuffer());

  /**
   * Returns all keys of database 0.
   * @returns {Promise<string[]>}
   */
  keys = async () => (await this.json("keys?sort=key")).items.map((/** @type {Api.Key} */ item) => item.key);

  /**
   * Stores `count` small values.
   * @param {number} count
   * @param {(index: number) => string} keyOf
   */
  async fill(count, keyOf) {
    for (let first = 0; first < count; first += 100_000) {
      const length = Math.min(100_000, count - first);
      const lines = Array.from({ length }, (_, index) => `{"key":"${keyOf(first + index)}","value":"${first + index}"}\n`);
      const body = `{"kvd_export":1}\n${lines.join("")}{"end":true,"items":${length}}\n`;
      await this.request("import", { method: "POST", body, headers: { "Content-Type": "application/x-ndjson" } });
    }
  }
}

/**
 * Encodes a key for a URL.
 * @param {string | Buffer} key
 */
export const encode = (key) => Buffer.from(key).toString("base64url") || "-";

/**
 * @param {Scope} scope
 * @param {string[]} args
 */
export const startServer = (scope, ...args) => new Server(scope, args).start();

/**
 * Starts a server that requires tokens.
 * @param {Scope} scope
 * @param {string[]} args
 */
export async function startWithTokens(scope, ...args) {
  const server = new Server(scope, args);
  server.token = await server.kvd("token", "create", "ops", "--admin");
  args.push("--set", `security.tokens=${join(server.dir, "tokens.toml")}`);
  return server.start();
}

/** A long election timeout prevents elections on a busy machine. */
const MEMBER_ARGS = ["--history", "5", "--set", "cluster.election_timeout=3s"];

/**
 * Adds a member to the cluster of `first`.
 * @param {Scope} scope
 * @param {Server} first
 */
export async function addMember(scope, first) {
  const peerAddress = uniquePeerAddress();
  const member = Object.assign(new Server(scope, [...MEMBER_ARGS, "--cluster", peerAddress, "--join", first.peerAddress]), {
    peerAddress,
  });
  copyFileSync(join(first.dir, "cluster.secret"), join(member.dir, "cluster.secret"));
  return member.start();
}

/**
 * Starts three members, and waits until they are healthy.
 * @param {Scope} scope
 * @param {string[]} initArgs
 */
export async function startCluster(scope, ...initArgs) {
  const first = Object.assign(new Server(scope, MEMBER_ARGS), { peerAddress: uniquePeerAddress() });
  await first.kvd("cluster", "init", first.peerAddress, ...initArgs);
  const members = [await first.start(), await addMember(scope, first), await addMember(scope, first)];
  await eventually(async () =>
    assert.deepEqual(await first.json("health"), { healthy: true, copies: 3, tolerated_failures: 1, alarms: [] }),
  );
  return members;
}
