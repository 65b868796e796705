// The BullMQ application. Its argument is `produce` or `work`. See applications.py for its environment.
import { error as logError } from 'node:console';
import { appendFileSync } from 'node:fs';
import { argv, env } from 'node:process';
import { setTimeout as sleep } from 'node:timers/promises';
import { URL } from 'node:url';
import { Queue, Worker } from 'bullmq';

const server = new URL(env.SERVER_URL ?? '');
const connection = { host: server.hostname, port: Number(server.port) };
const queueName = env.HASH_TAG ?? 'jobs';
const pauseMs = 1000 * Number(env.PAUSE_SECONDS);

/** @param {number} number */
function record(number) {
  appendFileSync(env.RECORD ?? '', `${number}\n`);
}

/** @param {import('bullmq').Job} job */
async function runJob(job) {
  await sleep(pauseMs);
  record(job.data.number);
}

async function produce() {
  const queue = new Queue(queueName, { connection });

  for (let number = 0; ; number++) {
    await queue.add('job', { number }).then(
      () => record(number),
      (error) => logError(`job ${number} was not acknowledged: ${error}`),
    );
    await sleep(pauseMs);
  }
}

if (argv[2] === 'produce') {
  await produce();
} else {
  new Worker(queueName, runJob, { connection });
}
