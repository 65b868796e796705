// Express applications that share a limit through express-rate-limit and its Redis store.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import express from 'express';
import { rateLimit } from 'express-rate-limit';
import { RedisStore } from 'rate-limit-redis';
import { ioRedis, nodeRedis, times, until } from './clients.mjs';

for (const connect of [nodeRedis, ioRedis]) {
  const scenario = (name, run) => test(`${connect.name}: ${name}`, run);
  const serve = async (t, options) => {
    const client = await connect(t);
    const sendCommand = (...words) => (connect === ioRedis ? client.call(...words) : client.sendCommand(words));
    const store = new RedisStore({ sendCommand, prefix: t.name });
    const limit = rateLimit({ store, windowMs: 3_600_000, limit: 20, keyGenerator: () => 'user', ...options });
    const server = express().use(limit, (_, response) => response.end()).listen(0, '127.0.0.1');
    await once(server, 'listening');
    t.after(() => server.close().closeAllConnections());
    const ask = () => fetch(`http://127.0.0.1:${server.address().port}`, { method: 'HEAD' });
    return { store, ask, remaining: async () => (await ask()).headers.get('x-ratelimit-remaining') };
  };

  scenario('two applications together serve exactly the limit', async (t) => {
    const applications = [await serve(t), await serve(t)];
    const answers = await Promise.all(times(60, (n) => applications[n % 2].ask()));
    assert.deepEqual(answers.map(({ status }) => status).sort(), times(60, (n) => (n < 20 ? 200 : 429)));
    const wait = Number((await applications[0].ask()).headers.get('retry-after'));
    assert.ok(wait > 3000 && wait <= 3601, `retry after ${wait} s`);
  });

  scenario('hits are read, given back and reset', async (t) => {
    const { store, remaining } = await serve(t);
    assert.deepEqual([await remaining(), await remaining()], ['19', '18']);
    await store.decrement('user');
    assert.equal((await store.get('user')).totalHits, 1);
    await store.resetKey('user');
    assert.equal(await remaining(), '19');
  });

  scenario('a window ends', async (t) => {
    const { ask } = await serve(t, { windowMs: 1000, limit: 1 });
    await until(async () => (await ask()).status === 429);
    await until(async () => (await ask()).status === 200);
  });

  scenario('counting goes on after the server has forgotten the script', async (t) => {
    const { remaining } = await serve(t);
    assert.equal(await remaining(), '19');
    await (await nodeRedis(t)).scriptFlush();
    assert.equal(await remaining(), '18');
  });
}
