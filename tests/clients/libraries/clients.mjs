// Connects the scenarios to the server that run.py starts. Connections never reconnect, and close when their test ends.
import IoRedis from 'ioredis';
import { createClient } from 'redis';

export async function nodeRedis(t, options = {}, database = 1) {
  const client = createClient({ url: `${process.env.SERVER_URL}/${database}`, socket: { reconnectStrategy: false }, ...options });
  await client.connect();
  t.after(() => client.destroy());
  return client;
}

export async function ioRedis(t) {
  const client = new IoRedis(`${process.env.SERVER_URL}/2`, { lazyConnect: true, retryStrategy: null });
  await client.connect();
  t.after(() => client.disconnect());
  return client;
}

export const times = (count, make) => Array.from({ length: count }, (_, index) => make(index));

export async function until(holds) {
  const end = Date.now() + 30_000;
  while (!(await holds())) {
    if (Date.now() > end) throw new Error(`never true: ${holds}`);
    // A cache hit does no I/O, so yield to let invalidations arrive.
    await new Promise(setImmediate);
  }
}
