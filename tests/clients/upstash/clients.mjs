// Tests @upstash/redis and @upstash/ratelimit. test_upstash.py passes the server in environment variables.

import assert from "node:assert/strict";
import process from "node:process";

import { Ratelimit } from "@upstash/ratelimit";
import { Redis } from "@upstash/redis";

// No window ends during a test.
const WINDOW = "10000 d";
const LIMIT = 3;

/**
 * @param {Redis} redis
 * @param {string} prefix
 */
async function commands(redis, prefix) {
  const [text, user, scores, counter] = ["text", "user", "scores", "counter"].map((name) => prefix + name);

  assert.equal(await redis.set(text, { city: "Zürich" }, { ex: 3600 }), "OK");
  assert.deepEqual(await redis.mget(text, `${prefix}none`), [{ city: "Zürich" }, null]);
  await redis.hset(user, { name: "Ada", age: 36, admin: true });
  assert.deepEqual(await redis.hgetall(user), { name: "Ada", age: 36, admin: true });
  await redis.zadd(scores, { score: 1.5, member: "ada" }, { score: 2, member: "bob" });
  assert.deepEqual(await redis.zrange(scores, 0, 0, { rev: true, withScores: true }), ["bob", 2]);

  // The client sends concurrent commands as one pipeline, in which an error affects only its own command.
  const [counted, failed] = await Promise.allSettled([redis.incr(counter), redis.incr(user)]);
  assert.deepEqual(counted, { status: "fulfilled", value: 1 });
  assert.match(String(failed.status === "rejected" && failed.reason), /WRONGTYPE/);

  assert.deepEqual(await redis.pipeline().incr(counter).hget(user, "name").exec(), [2, "Ada"]);
  assert.deepEqual(await redis.multi().incr(counter).del(text, user).exec(), [3, 2]);
  assert.equal(await redis.createScript("return redis.call('incr', KEYS[1])").exec([counter], []), 4);
}

/** @param {Redis} redis */
async function rateLimiters(redis) {
  const limiters = {
    fixed: Ratelimit.fixedWindow(LIMIT, WINDOW),
    sliding: Ratelimit.slidingWindow(LIMIT, WINDOW),
    bucket: Ratelimit.tokenBucket(1, WINDOW, LIMIT),
  };

  for (const [name, limiter] of Object.entries(limiters)) {
    // With a timeout, the library would allow the requests that a slow machine has not answered.
    const ratelimit = new Ratelimit({ redis, limiter, prefix: `js:${name}`, timeout: 0, ephemeralCache: false });
    const responses = await Promise.all(Array.from({ length: 2 * LIMIT }, () => ratelimit.limit("ada")));
    assert.equal(responses.filter((response) => response.success).length, LIMIT, name);
    assert.equal((await ratelimit.getRemaining("ada")).remaining, 0, name);
    assert.equal((await ratelimit.limit("bob")).remaining, LIMIT - 1, name);

    // The reset is a script that scans all keys, which a partitioned store does not allow.
    if (process.env.KVD_MODE === "partitions") {
      await assert.rejects(ratelimit.resetUsedTokens("ada"), /a script can only use the keys that it names/);
    } else {
      await ratelimit.resetUsedTokens("ada");
      assert.ok((await ratelimit.limit("ada")).success, name);
    }
  }
}

/** @param {Redis} redis */
async function subscriptions(redis) {
  const ofChannel = redis.subscribe("news/1");
  await new Promise((resolve) => ofChannel.on("subscribe", resolve));
  const ofPattern = redis.psubscribe("news/*");
  await new Promise((resolve) => ofPattern.on("psubscribe", resolve));

  const article = { title: "Zürich", views: 1 };
  const unchanged = [article, "a, b", "one\ndata: message,forged,two", "text\n", '{"a":1}\n{"a":2}\n', '{"a":"b\nc"}', "1\n2"];
  const cases = [
    ...unchanged.map((message) => [message, message]),
    [`${JSON.stringify(article)}\n`, article],
    [`${JSON.stringify([article, "a\nb"], null, 2)}\r\n`, [article, "a\nb"]],
  ];

  for (const [published, message] of cases) {
    const received = Promise.all([
      new Promise((resolve) => ofChannel.on("message", resolve)),
      new Promise((resolve) => ofPattern.on("pmessage", resolve)),
    ]);
    assert.equal(await redis.publish("news/1", published), 2);
    assert.deepEqual(await received, [
      { channel: "news/1", message },
      { pattern: "news/*", channel: "news/1", message },
    ]);
  }

  await ofChannel.unsubscribe();
  await ofPattern.unsubscribe();
}

async function tokens() {
  const url = process.env.UPSTASH_REDIS_REST_URL;
  await assert.rejects(new Redis({ url, token: "wrong" }).get("a"), /invalid token/);

  const redis = new Redis({ url, token: process.env.KVD_PREFIX_TOKEN });
  await assert.rejects(redis.get("other"), /NOPERM/);

  // Without `dynamicLimits`, the library also declares the empty key, which is outside the token's prefix.
  const limiter = Ratelimit.slidingWindow(LIMIT, WINDOW);
  const ratelimit = new Ratelimit({ redis, limiter, prefix: "app:", timeout: 0, dynamicLimits: true });
  assert.equal((await ratelimit.limit("ada")).remaining, LIMIT - 1);
}

await commands(Redis.fromEnv(), "js:default:");
await commands(Redis.fromEnv({ responseEncoding: "base64" }), "js:base64:");
await rateLimiters(Redis.fromEnv());
await subscriptions(Redis.fromEnv());
await tokens();
