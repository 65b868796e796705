// Chromium's cache never changes the result of a request, and the console and kvcli work behind the cache of nginx.

import assert from "node:assert/strict";
import { test } from "node:test";

import { keyHash, sees } from "./support/browser.js";
import { startNginx } from "./support/nginx.js";
import { encode, eventually, startServer } from "./support/server.js";
import { browser, inTab } from "./support/suite.js";

/**
 * Opens a page of the server, and returns a function that sends a GET through the page's cache.
 * @param {import("./support/server.js").Scope} scope
 * @param {{ url: string }} server
 */
async function openCache(scope, server) {
  const page = await browser.newPage();
  scope.after(() => page.close());
  await page.goto(`${server.url}/healthz`);

  /**
   * @param {string} path
   * @param {Record<string, string>} headers
   */
  return (path, headers = {}) =>
    page.evaluate(
      async ({ url, init }) => {
        const response = await fetch(url, init);
        return { text: await response.text(), headers: Object.fromEntries(response.headers) };
      },
      { url: `/v1/${path}`, init: { headers } },
    );
}

test("keys with the same ETag and URL have their own values", async (t) => {
  const server = await startServer(t);
  const commands = [
    ["mset", "a", "first", "b", "second"],
    ["copy", "b", "a", "db", "1"],
  ];
  const headers = { "Content-Type": "application/json" };
  await server.request("redis/multi-exec", { method: "POST", headers, body: JSON.stringify(commands) });
  const get = await openCache(t, server);

  const first = await get("k64/", { "Kvd-Key": encode("a") });
  const second = await get("k64/", { "Kvd-Key": encode("b") });
  assert.deepEqual([first.text, second.text, first.headers.etag], ["first", "second", second.headers.etag]);

  assert.equal((await get("keys/a?query=header", { "Kvd-Query": "db=0" })).text, "first");
  assert.equal((await get("keys/a?query=header", { "Kvd-Query": "db=1" })).text, "second");
});

test("the remaining TTL decreases", async (t) => {
  const server = await startServer(t);
  await server.request("keys/a?ttl=1h", { method: "PUT", body: "1" });
  await server.kvcli("add", "-t", "set", "tags", "red");
  await server.request("ttl/tags?ttl=1h", { method: "PUT" });
  const get = await openCache(t, server);

  for (const read of [
    async () => parseInt((await get("keys/a")).headers["kvd-ttl"] ?? ""),
    async () => parseInt((await get("keys/a?db=0")).headers["kvd-ttl"] ?? ""),
    async () => JSON.parse((await get("members/tags")).text).ttl_ms,
  ]) {
    const first = await read();
    await eventually(async () => assert.ok((await read()) < first));
  }
});

test("a page of members follows Accept and the encoding of the name", async (t) => {
  const server = await startServer(t);
  await server.kvcli("add", "-t", "hash", "user", "a b", "space", "a+b", "plus");
  const get = await openCache(t, server);

  for (const type of ["application/json", "application/cbor"]) {
    assert.equal((await get("members/user", { Accept: type })).headers["content-type"], type);
  }
  assert.match((await get("members/user?name=a+b")).text, /space/);
  assert.match((await get("members/user?name=a%2Bb")).text, /plus/);
});

test("the console and kvcli find a collection if nginx forwards HEAD as GET", async (t) => {
  const server = await startServer(t);
  await server.kvcli("add", "-t", "hash", "user", "name", "Lovelace");
  const port = await startNginx(t, server, "$http_host", "proxy_cache_path cache keys_zone=kvd:1m; proxy_cache kvd;");
  const url = `http://127.0.0.1:${port}/kvd`;
  assert.equal((await fetch(`${url}/v1/keys/user`, { method: "HEAD" })).status, 409);

  await server.kvcli("--url", url, "exists", "user");
  await inTab({ url }, { hash: keyHash("user"), failures: /409/ }, (page) => sees(page, "Lovelace"));
});
