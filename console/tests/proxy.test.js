// The console and kvcli work behind nginx, and pages from listed origins can use the REST API.

import assert from "node:assert/strict";
import { createServer } from "node:http";
import { test } from "node:test";

import { button, editor, go, keyHash, listed, sees } from "./support/browser.js";
import { startNginx } from "./support/nginx.js";
import { eventually, listen, startServer, startWithTokens } from "./support/server.js";
import { browser, inTab } from "./support/suite.js";

/**
 * Replaces the open value, and saves it.
 * @param {import("playwright-core").Page} page
 * @param {string} text
 */
async function save(page, text) {
  await editor(page).fill(text);
  await button(page, "Save").click();
}

test("the console and kvcli work under a sub-path", async (t) => {
  const server = await startWithTokens(t);
  const url = `http://127.0.0.1:${await startNginx(t, server)}/kvd`;
  /** @param {string[]} args */
  const kvcli = async (...args) => String(await server.kvcli("--url", url, ...args));

  for (const key of ["a b/space", "a+b/plus", "x//y", "50% ü?", "k".repeat(60_000)]) {
    await kvcli("set", `${key}=first`);
    assert.equal(String(await server.get(key)), "first");
  }
  assert.equal(await kvcli("list", "a+b/"), "a+b/plus\n");
  assert.equal(await kvcli("list", "a b/"), "a b/space\n");

  const headers = { Authorization: `Bearer ${server.token}` };
  assert.equal(await (await fetch(`${url}/v1/keys/x//y`, { headers })).text(), "first");

  await inTab({ url }, { token: server.token }, async (page) => {
    for (const path of ["/", "/ui"]) {
      await button(page, "Sign out").waitFor();
      await page.goto(url + path);
      assert.equal(page.url(), `${url}/ui/`);
    }

    await go(page, keyHash("a+b/plus"));
    await eventually(async () => assert.deepEqual(await listed(page), ["plus"]));
    await save(page, "second");
    await eventually(async () => assert.equal(String(await server.get("a+b/plus")), "second"));

    await go(page, "#live");
    await sees(page, "Watching");
    await kvcli("set", "Zürich=x");
    await sees(page, "Zürich");
  });
});

test("if the proxy removes the port from Host, the console works on loopback, and elsewhere shows the cause", async (t) => {
  const server = await startServer(t, "--set", "http.allowed_hosts=kv.test");
  await server.set("key", "first");
  const port = await startNginx(t, server, "$host");

  await inTab({ url: `http://127.0.0.1:${port}/kvd` }, { hash: keyHash("key") }, async (page) => {
    await save(page, "second");
    await eventually(async () => assert.equal(String(await server.get("key")), "second"));
  });

  // Over plain HTTP to a host name, the browser does not send Sec-Fetch-Site.
  await inTab({ url: `http://kv.test:${port}/kvd` }, { hash: keyHash("key"), failures: /403/ }, async (page) => {
    await save(page, "third");
    await sees(page, "proxy_set_header Host $http_host");
  });
  assert.equal(String(await server.get("key")), "second");
});

test("only a page from a listed origin can write, and read headers and errors", async (t) => {
  const site = createServer((_, response) => response.setHeader("Content-Type", "text/html").end());
  const port = await listen(site);
  t.after(() => site.close());
  const server = await startWithTokens(t, "--set", `http.allowed_origins=http://localhost:${port}`);
  const page = await browser.newPage();
  t.after(() => page.close());

  /**
   * @param {string} body
   * @param {Record<string, string>} headers
   */
  const put = (body, headers) =>
    page.evaluate(
      async ({ url, init }) => {
        const response = await fetch(url, init);
        return { status: response.status, etag: response.headers.get("ETag") };
      },
      { url: `${server.url}/v1/keys/key`, init: { method: "PUT", body, headers } },
    );
  const token = { Authorization: `Bearer ${server.token}` };

  await page.goto(`http://localhost:${port}/`);
  assert.equal((await put("", {})).status, 401);
  const { etag } = await put("first", { ...token, "Kvd-TTL": "1h" });
  assert.equal((await put("second", { ...token, "If-Match": String(etag) })).status, 204);

  await page.goto(`http://127.0.0.1:${port}/`);
  await assert.rejects(put("third", token), /Failed to fetch/);
  assert.equal(String(await server.get("key")), "second");
});
