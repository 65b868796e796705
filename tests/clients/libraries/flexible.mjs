// Every method of rate-limiter-flexible's Redis limiter, over both clients that it supports.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { RateLimiterRedis, RateLimiterRes } from 'rate-limiter-flexible';
import { ioRedis, nodeRedis, times, until } from './clients.mjs';

for (const connect of [nodeRedis, ioRedis]) {
  const scenario = (name, run) => test(`${connect.name}: ${name}`, run);
  const open = async (t, options) => {
    const store = { storeClient: await connect(t), useRedisPackage: connect === nodeRedis };
    return new RateLimiterRedis({ ...store, keyPrefix: t.name, points: 100, duration: 3600, ...options });
  };

  scenario('four connections together get exactly the limit', async (t) => {
    const limiters = await Promise.all(times(4, () => open(t)));
    const answers = await Promise.allSettled(times(400, (n) => limiters[n % 4].consume('user')));
    const counts = answers.map(({ value, reason }) => (value ?? reason).consumedPoints);
    assert.deepEqual(counts.sort((a, b) => a - b), times(400, (n) => n + 1));
    assert.equal(answers.filter(({ value }) => value).length, 100);
  });

  scenario('points are set, added, given back and deleted', async (t) => {
    const limiter = await open(t);
    await limiter.set('user', 10, 3600);
    assert.equal((await limiter.penalty('user', 5)).consumedPoints, 15);
    assert.equal((await limiter.reward('user', 3)).consumedPoints, 12);
    assert.equal((await limiter.get('user')).remainingPoints, 88);
    assert.equal(await limiter.delete('user'), true);
    assert.equal(await limiter.get('user'), null);
  });

  scenario('a user is blocked beyond the window', async (t) => {
    const limiter = await open(t, { blockDuration: 7200 });
    await assert.rejects(limiter.consume('greedy', 101), RateLimiterRes);
    await limiter.block('banned', 7200);
    for (const user of ['greedy', 'banned']) {
      await assert.rejects(limiter.consume(user), ({ msBeforeNext }) => msBeforeNext > 3_600_000);
    }
  });

  scenario('a window ends', async (t) => {
    const limiter = await open(t, { duration: 1 });
    await limiter.consume('user', 100);
    await until(async () => (await limiter.get('user')) === null);
    assert.equal((await limiter.consume('user')).consumedPoints, 1);
  });

  scenario('a limit without a duration never ends', async (t) => {
    const limiter = await open(t, { duration: 0 });
    assert.equal((await limiter.consume('user')).msBeforeNext, -1);
  });

  scenario('counting goes on after the server has forgotten the script', async (t) => {
    const limiter = await open(t);
    await limiter.consume('user');
    await (await nodeRedis(t)).scriptFlush();
    assert.equal((await limiter.consume('user')).consumedPoints, 2);
  });
}
