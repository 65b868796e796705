// Every method of rate-limiter-flexible's two limiters for Valkey. The one for iovalkey uses a script, and the one for GLIDE
// uses functions.
import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { env } from 'node:process';
import { test } from 'node:test';
import { URL } from 'node:url';

// The type checker does not follow `require`, so it runs without these packages.
const load = createRequire(import.meta.url);
const { GlideClient } = load('@valkey/valkey-glide');
const Valkey = load('iovalkey');
const { RateLimiterRes, RateLimiterValkey, RateLimiterValkeyGlide } = load('rate-limiter-flexible');

const server = new URL(env.SERVER_URL ?? '');
const address = { host: server.hostname, port: Number(server.port) };

/** @typedef {import('node:test').TestContext} TestContext */

/**
 * @param {TestContext} t
 * @param {object} options
 */
async function iovalkey(t, options) {
  const storeClient = new Valkey({ ...address, lazyConnect: true, retryStrategy: null });
  await storeClient.connect();
  t.after(() => storeClient.disconnect());
  return new RateLimiterValkey({ storeClient, ...options });
}

/**
 * @param {TestContext} t
 * @param {object} options
 */
async function glide(t, options) {
  // The default timeouts are too short for a busy machine.
  const timeouts = { requestTimeout: 30_000, advancedConfiguration: { connectionTimeout: 30_000 } };
  const storeClient = await GlideClient.createClient({ addresses: [address], ...timeouts });
  t.after(() => storeClient.close());
  return new RateLimiterValkeyGlide({ storeClient, ...options });
}

/** @type {(create: typeof glide, t: TestContext, options?: object) => ReturnType<typeof glide>} */
const open = (create, t, options = {}) => create(t, { keyPrefix: t.name, points: 100, duration: 3600, ...options });

for (const create of [iovalkey, glide]) {
  test(`${create.name}: four connections together get exactly the limit`, async (t) => {
    const limiters = await Promise.all(Array.from({ length: 4 }, () => open(create, t)));
    const numbers = Array.from({ length: 400 }, (_, index) => index + 1);
    const outcomes = await Promise.allSettled(numbers.map((number) => limiters[number % 4].consume('user')));

    const results = outcomes.map((outcome) => (outcome.status === 'fulfilled' ? outcome.value : outcome.reason));
    assert.ifError(results.find((result) => !(result instanceof RateLimiterRes)));
    const counts = results.map((result) => result.consumedPoints).sort((a, b) => a - b);
    assert.deepEqual(counts, numbers);
    assert.equal(outcomes.filter(({ status }) => status === 'fulfilled').length, 100);
  });

  test(`${create.name}: points are set, added, given back and deleted`, async (t) => {
    const limiter = await open(create, t);
    await limiter.set('user', 10, 3600);
    assert.equal((await limiter.penalty('user', 5)).consumedPoints, 15);
    assert.equal((await limiter.reward('user', 3)).consumedPoints, 12);
    assert.equal((await limiter.get('user')).remainingPoints, 88);
    assert.equal(await limiter.delete('user'), true);
    assert.equal(await limiter.get('user'), null);
  });

  test(`${create.name}: a user is blocked beyond the window`, async (t) => {
    const limiter = await open(create, t, { blockDuration: 7200 });
    await assert.rejects(limiter.consume('greedy', 101), RateLimiterRes);
    await limiter.block('banned', 7200);

    for (const user of ['greedy', 'banned']) {
      await assert.rejects(limiter.consume(user), RateLimiterRes);
      assert.ok((await limiter.get(user)).msBeforeNext > 3_600_000);
    }
  });

  test(`${create.name}: a window ends`, { timeout: 30_000 }, async (t) => {
    const limiter = await open(create, t, { duration: 1 });
    await limiter.consume('user', 100);
    while ((await limiter.get('user')) !== null) t.signal.throwIfAborted();
    assert.equal((await limiter.consume('user')).consumedPoints, 1);
  });

  test(`${create.name}: a limit without a duration never ends`, async (t) => {
    const limiter = await open(create, t, { duration: 0 });
    assert.equal((await limiter.consume('user')).msBeforeNext, -1);
  });
}

test('glide: a new limiter loads the functions again after the server has forgotten them', async (t) => {
  const limiter = await open(glide, t);
  await limiter.consume('user');
  assert.equal((await limiter.client.functionList()).length, 2);

  await limiter.client.functionFlush();
  assert.deepEqual(await limiter.client.functionList(), []);
  const next = await open(glide, t);
  assert.equal((await next.consume('user')).consumedPoints, 2);
});
