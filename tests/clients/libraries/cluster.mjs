// Node.js clients for test_cluster_clients.py.
// Arguments: `ioredis`, `node-redis` or `plain`, a port, and keys to set to their own names.
import assert from 'node:assert/strict';
import Redis from 'ioredis';
import { createCluster } from 'redis';

const [kind, port, ...keys] = process.argv.slice(2);
const address = { host: '127.0.0.1', port: Number(port) };
const connect = {
  ioredis: () => new Redis.Cluster([address]),
  'node-redis': () => createCluster({ rootNodes: [{ socket: address }] }).connect(),
  plain: () => new Redis(address),
};
const client = await connect[kind]();
for (const key of keys) {
  await client.set(key, key);
  assert.equal(await client.get(key), key);
}
const [counter, script] = [`{${keys[0]}}:count`, "return redis.call('incr', KEYS[1])"];
assert.equal(await (kind === 'node-redis' ? client.eval(script, { keys: [counter] }) : client.eval(script, 1, counter)), 1);
const answers = await client.multi().incr(counter).get(keys[0]).exec();
assert.deepEqual(kind === 'node-redis' ? answers : answers.map(([, answer]) => answer), [2, keys[0]]);
if (kind === 'plain') {
  await client.select(1);
  assert.equal(await client.get(keys[0]), null);
}
await (kind === 'node-redis' ? client.close() : client.quit());
