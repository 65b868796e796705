// Tests node-redis on database 1: keys, pub/sub and client-side caching.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { BasicClientSideCache } from 'redis';
import { nodeRedis, until } from './clients.mjs';

for (const RESP of [2, 3]) {
  test(`RESP${RESP}: a URL that ends in /1 has keys of its own`, async (t) => {
    const [zero, one] = [await nodeRedis(t, { RESP }, 0), await nodeRedis(t, { RESP }, 1)];
    await zero.set('key', 'zero');
    await one.set('key', 'one');
    assert.deepEqual([await zero.get('key'), await one.get('key')], ['zero', 'one']);
    await one.flushDb();
    assert.deepEqual([await zero.dbSize(), await one.dbSize()], [1, 0]);
  });

  test(`RESP${RESP}: messages of commands, transactions and scripts come in order`, async (t) => {
    const [publisher, subscriber, heard] = [await nodeRedis(t, { RESP }), await nodeRedis(t, { RESP }), []];
    await subscriber.pSubscribe('news:*', (message, channel) => heard.push(`${channel} ${message}`));
    await publisher.publish('news:a', '1');
    await publisher.multi().publish('news:b', '2').exec();
    await publisher.eval("redis.call('publish', 'news:c', 3)");
    await until(() => heard.length >= 3);
    assert.deepEqual(heard, ['news:a 1', 'news:b 2', 'news:c 3']);
  });
}

test('a subscriber hears that a session has expired', async (t) => {
  const [client, subscriber, heard] = [await nodeRedis(t), await nodeRedis(t), []];
  await client.configSet('notify-keyspace-events', 'Egx');
  await subscriber.subscribe('__keyevent@1__:expired', (key) => heard.push(key));
  await client.pSetEx('session', 50, 'data');
  await until(() => heard.includes('session'));
});

for (const [change, expected, write] of [
  ['SET', 'new', (client, key) => client.set(key, 'new')],
  ['DEL', null, (client, key) => client.del(key)],
  ['a script', 'older', (client, key) => client.eval("redis.call('append', KEYS[1], 'er')", { keys: [key] })],
  ['expiry', null, (client, key) => client.pExpire(key, 50)],
  ['FLUSHDB', null, (client) => client.flushDb()],
]) {
  test(`the client-side cache answers reads, and follows ${change}`, async (t) => {
    const [writer, cache] = [await nodeRedis(t), new BasicClientSideCache()];
    await writer.set(change, 'old');
    const reader = await nodeRedis(t, { RESP: 3, clientSideCache: cache });
    await until(async () => (await reader.get(change)) === 'old' && cache.stats().hitCount > 0);
    await write(writer, change);
    await until(async () => (await reader.get(change)) === expected);
  });
}
