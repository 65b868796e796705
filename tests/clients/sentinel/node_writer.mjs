// The writers `ioredis` and `node-redis`. See writers.py for the argument and the environment.
import { error as logError } from 'node:console';
import { appendFileSync } from 'node:fs';
import { argv, env } from 'node:process';
import { setTimeout as sleep } from 'node:timers/promises';
import { Redis } from 'ioredis';
import { createSentinel } from 'redis';

const MASTER_NAME = 'mymaster';

const name = argv[2];
const pauseMs = 1000 * Number(env.PAUSE_SECONDS);
const timeoutMs = 1000 * Number(env.TIMEOUT_SECONDS);
const sentinels = (env.SENTINELS ?? '').split(',').map((address) => {
  const [host, port] = address.split(':');
  return { host, port: Number(port) };
});

/** @param {unknown} error */
function logConnectionError(error) {
  logError(`connection error: ${error}`);
}

function connectIoredis() {
  const client = new Redis({
    name: MASTER_NAME,
    sentinels,
    failoverDetector: true,
    connectTimeout: timeoutMs,
    socketTimeout: timeoutMs,
    sentinelCommandTimeout: timeoutMs,
  });
  return client.on('error', logConnectionError);
}

function connectNodeRedis() {
  const client = createSentinel({
    name: MASTER_NAME,
    sentinelRootNodes: sentinels,
    // node-redis listens to only one Sentinel. The pings and the socket timeout detect that this Sentinel has failed.
    sentinelClientOptions: { pingInterval: timeoutMs / 3, socket: { connectTimeout: timeoutMs, socketTimeout: timeoutMs } },
  });
  return client.on('error', logConnectionError).connect();
}

const client = name === 'ioredis' ? connectIoredis() : await connectNodeRedis();

for (let number = 0; ; number++) {
  await client.set(`${name}:${number}`, String(number)).then(
    () => appendFileSync(env.RECORD ?? '', `${number}\n`),
    (error) => logError(`write ${number} was not acknowledged: ${error}`),
  );
  await sleep(pauseMs);
}
