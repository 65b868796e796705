// Runs jobs through BullMQ from end to end.
import assert from 'node:assert/strict';
import { env } from 'node:process';
import { test } from 'node:test';
import { URL } from 'node:url';
import { FlowProducer, Queue, QueueEvents, Worker } from 'bullmq';
import { times, until } from './clients.mjs';

const connection = { host: '127.0.0.1', port: Number(new URL(env.SERVER_URL ?? '').port) };

/**
 * Closes a BullMQ object when the test ends, and returns it.
 * @template {{ close(): Promise<void> }} T
 * @param {import('node:test').TestContext} t
 * @param {T} opened
 */
function closing(t, opened) {
  t.after(() => opened.close());
  return opened;
}

test('four workers run each of 500 jobs once', async (t) => {
  const queue = closing(t, new Queue('once', { connection }));
  /** @type {number[]} */
  const seen = [];
  times(4, () => closing(t, new Worker('once', async (job) => seen.push(job.data), { connection, concurrency: 4 })));
  await queue.addBulk(times(500, (data) => ({ name: 'count', data })));
  await until(async () => (await queue.getCompletedCount()) === 500);
  assert.deepEqual(seen.sort((a, b) => a - b), times(500, (n) => n));
});

test('a delayed job runs after its delay, and its result arrives as an event', async (t) => {
  const queue = closing(t, new Queue('delayed', { connection }));
  const events = closing(t, new QueueEvents('delayed', { connection }));
  await events.waitUntilReady();
  closing(t, new Worker('delayed', async () => Date.now(), { connection }));
  const job = await queue.add('later', {}, { delay: 300 });
  assert.ok((await job.waitUntilFinished(events)) >= job.timestamp + 300);
});

test('a failing job is retried until it succeeds or runs out of attempts', async (t) => {
  const queue = closing(t, new Queue('retried', { connection }));
  closing(t, new Worker('retried', async (job) => assert.equal(job.attemptsMade, 2), { connection }));
  const jobs = await queue.addBulk([3, 2].map((attempts) => ({ name: 'flaky', data: {}, opts: { attempts, backoff: 50 } })));
  await until(async () => (await queue.getCompletedCount()) + (await queue.getFailedCount()) === 2);
  assert.deepEqual(await Promise.all(jobs.map((job) => job.getState())), ['completed', 'failed']);
});

test('jobs run in the order of their priorities', async (t) => {
  const queue = closing(t, new Queue('priorities', { connection }));
  await queue.addBulk([3, 1, 2].map((priority) => ({ name: 'ranked', data: priority, opts: { priority } })));
  /** @type {number[]} */
  const seen = [];
  closing(t, new Worker('priorities', async (job) => seen.push(job.data), { connection }));
  await until(async () => (await queue.getCompletedCount()) === 3);
  assert.deepEqual(seen, [1, 2, 3]);
});

test('a parent job runs after its children and gets their results', async (t) => {
  const queue = closing(t, new Queue('flow', { connection }));
  const children = [1, 2, 3].map((data) => ({ name: 'child', queueName: 'flow', data }));
  const { job } = await closing(t, new FlowProducer({ connection })).add({ name: 'root', queueName: 'flow', data: 0, children });
  /** @param {import('bullmq').Job} own */
  const sum = async (own) => Object.values(await own.getChildrenValues()).reduce((a, b) => a + b, own.data);
  closing(t, new Worker('flow', sum, { connection }));
  await until(() => job.isCompleted());
  assert.equal((await queue.getJob(job.id ?? ''))?.returnvalue, 6);
});

test('clean removes 20,000 jobs in one call', async (t) => {
  const queue = closing(t, new Queue('clean', { connection }));
  for (let batch = 0; batch < 20; batch++) {
    await queue.addBulk(times(1000, (data) => ({ name: 'old', data, opts: { timestamp: 1, delay: 1e13 } })));
  }
  assert.equal(await queue.getDelayedCount(), 20_000);
  assert.equal((await queue.clean(0, 20_000, 'delayed')).length, 20_000);
  assert.equal(await queue.getDelayedCount(), 0);
});
