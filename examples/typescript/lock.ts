// Runs a command while holding a lock. The lock expires after a minute, so a holder that crashes cannot block others.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { exitWithUsage, hasStatus, keyPath, request } from "./kvd.ts";

/** Creates the lock's key. Waits while the key exists, which means that another client holds the lock. */
async function acquire(key: string): Promise<Response> {
  const headers = { "If-None-Match": "*", "Kvd-TTL": "1m" };
  while (true) {
    try {
      return await request("PUT", keyPath("keys", key), { headers, body: `process ${process.pid}` });
    } catch (error) {
      if (!hasStatus(error, 412)) {
        throw error;
      }
    }

    console.error("waiting for the lock");
    await sleep(500);
  }
}

/** Deletes the lock's key, unless the lock has expired. Another client may hold it by then. */
async function release(key: string, etag: string): Promise<void> {
  try {
    await request("DELETE", keyPath("keys", key), { headers: { "If-Match": etag } });
  } catch (error) {
    throw hasStatus(error, 412) ? new Error("the lock was lost before the work was done") : error;
  }
}

/** Runs `work` under the lock, and passes it a fencing token: a number that is higher for each new holder. */
async function withLock<T>(key: string, work: (fencingToken: string) => Promise<T>): Promise<T> {
  const { headers } = await acquire(key);
  try {
    return await work(headers.get("Kvd-Revision")!);
  } finally {
    await release(key, headers.get("ETag")!);
  }
}

const [key, command, ...commandArguments] = process.argv.slice(2);
if (key === undefined || command === undefined) {
  exitWithUsage("lock.ts KEY COMMAND [ARGUMENT...]");
}

process.exitCode = await withLock(key, async (fencingToken) => {
  const child = spawn(command, commandArguments, { stdio: "inherit", env: { ...process.env, FENCING_TOKEN: fencingToken } });
  await once(child, "exit");
  return child.exitCode ?? 1;
});
