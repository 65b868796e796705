// The Overview shows only what happened: the console adds no errors, and the plots invent no values.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, editor, go, keyHash, region, sees } from "./support/browser.js";
import { open, send } from "./support/members.js";
import { review } from "./support/review.js";
import { eventually, startServer } from "./support/server.js";
import { inTab } from "./support/suite.js";

test("opening collections, their versions and an empty value causes no errors", async (t) => {
  const server = await startServer(t, "--history", "5");
  await send(server, "HSET", "hash", "field", "old");
  await send(server, "HSET", "hash", "field", "new");
  await send(server, "RPUSH", "list", "a");
  await send(server, "SADD", "set", "a");
  await send(server, "ZADD", "zset", 1, "a");
  await send(server, "XADD", "stream", "*", "a", "b");
  await server.set("empty", "");

  await inTab(server, {}, async (page) => {
    for (const key of ["list", "set", "zset", "stream", "hash"]) await open(page, key);
    await page.getByRole("link", { name: "Compare revision" }).click();
    await sees(region(page, "Revision 1"), "old");
    await go(page, keyHash("empty"));
    assert.equal(await editor(page).inputValue(), "");
  });

  const closedAt = Date.now();
  await eventually(async () => assert.ok((await server.json(`samples?since=${closedAt}`)).samples.length > 0));
  /** @type {{ samples: Api.Sample[] }} */
  const { samples } = await server.json("samples");
  assert.ok(samples.some(({ requests }) => requests > 0));
  assert.deepEqual(
    samples.filter(({ errors }) => errors > 0),
    [],
  );
});

test("a key that becomes a collection while it is opened is shown as a collection", async (t) => {
  const server = await startServer(t);
  await server.set("key", "string");

  await inTab(server, { failures: /409/ }, async (page) => {
    await page.route("**/v1/k64/*", async (route) => {
      if (route.request().method() === "GET") {
        await send(server, "DEL", "key");
        await send(server, "RPUSH", "key", "element");
      }
      await route.continue();
    });
    await go(page, keyHash("key"));
    await sees(region(page, "Members"), "element");
    await button(page, "Add element").waitFor();
  });
});

test("latency and hit rate have gaps where there were no requests", async (t) => {
  const server = await startServer(t, "--in-memory");
  const end = Date.now();
  // There are requests in the seconds 0 to 19, 30 and 45 to 60.
  const samples = Array.from({ length: 61 }, (_, second) => {
    const requests = second < 20 || second === 30 || second >= 45 ? 100 + (second % 7) * 10 : 0;
    const latency = { p50_us: requests ? requests / 2 : null, p99_us: requests ? requests * 2 : null };
    const reads = { gets: requests, hits: requests * 0.8, misses: requests * 0.2 };
    const rest = { errors: 0, sets: 0, deletes: 0, keys: 5, memory_bytes: 5000, connections: 2 };
    return { time_ms: end - (60 - second) * 1000, requests, ...latency, ...reads, ...rest };
  });

  await inTab(server, {}, async (page) => {
    await page.route("**/v1/samples*", (route) =>
      route.fulfill({ json: { samples: route.request().url().includes("since") ? [] : samples } }),
    );
    await go(page, "#overview");
    await sees(region(page, "Hit rate"), "80%");

    /** Returns the first and the last second of each shape. */
    const extents = (/** @type {string} */ title, /** @type {string} */ shapes) =>
      region(page, title)
        .locator(shapes)
        .evaluateAll((/** @type {SVGPolylineElement[]} */ all) =>
          all.map(({ points }) => [points[0], points[points.length - 1]].map(({ x }) => Math.round(x * 0.06)).join("-")),
        );
    for (const title of ["Latency", "Hit rate"]) {
      assert.deepEqual(await extents(title, ".series-0 polyline"), ["0-19", "30-30", "45-60"]);
      assert.deepEqual(await extents(title, "polygon"), ["0-19", "30-30", "45-60"]);
    }
    assert.deepEqual(await extents("Requests per second", ".series-0 polyline"), ["0-60"]);
    await review(page, "gaps");
  });
});
