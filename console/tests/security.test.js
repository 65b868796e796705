// Tokens decide what a user sees, and other pages cannot reach the console or the data.

import assert from "node:assert/strict";
import { createServer } from "node:http";
import { test } from "node:test";

import { button, download, editor, go, keyHash, listed, region, sees, signIn } from "./support/browser.js";
import { eventually, listen, startServer, startWithTokens } from "./support/server.js";
import { browser, inTab } from "./support/suite.js";

/**
 * @param {import("playwright-core").Page} page
 * @param {string} selector
 */
const texts = (page, selector) => page.locator(selector).allTextContents();

test("each token sees only the views, keys and buttons that it may use", async (t) => {
  const server = await startWithTokens(t);
  for (const key of ["config/a", "jobs/1", "secret"]) await server.set(key, "x", {}, 2);
  const reading = ["Refresh", "Copy", "Text", "Hex", "Reload", "Download"];
  const writing = ["Refresh", "Delete folder", "New key", ...reading.slice(1), "Replace", "Rename", "Expiry", "Delete", "Save"];
  const cases = [
    { grant: ["--admin"], keys: ["config/", "jobs/", "secret"], config: writing, jobs: writing, server: 4 },
    { grant: ["--read"], keys: ["config/", "jobs/", "secret"], config: reading, jobs: reading, server: 1 },
    {
      grant: ["--read=config/", "--write=jobs/", "--db", "2"],
      keys: ["config/", "jobs/"],
      config: reading,
      jobs: writing,
      server: 2,
    },
  ];
  for (const [index, expected] of cases.entries()) {
    const token = await server.kvd("token", "create", `user${index}`, ...expected.grant);
    // No request may be forbidden, because withTab reports every unexpected 403.
    await inTab(server, { token, hash: "#keys?db=2" }, async (page) => {
      await eventually(async () => assert.deepEqual(await listed(page), expected.keys));
      for (const [key, buttons] of Object.entries({ "config/a": expected.config, "jobs/1": expected.jobs })) {
        await go(page, `${keyHash(key)}?db=2`);
        await page.getByRole("heading", { name: key }).waitFor();
        await eventually(async () => assert.deepEqual(await texts(page, "main button"), buttons));
        assert.equal(await editor(page).isEditable(), buttons === writing);
      }
      await go(page, "#live?db=2");
      await sees(page, expected.keys.includes("secret") ? "Watching" : "Choose a prefix");
      await go(page, "#overview");
      await sees(page, /sampled over/);
      await go(page, "#server");
      assert.match(String(await download(page, "Export")), /config\/a|jobs\/1/);
      const actions = ["Export", "Import", "Take a snapshot", "Reload configuration"];
      assert.deepEqual(await texts(page, "main button"), actions.slice(0, expected.server));
      assert.equal(await region(page, "Settings").count(), Number(expected.server === 4));
    });
  }
  await inTab(server, { token: await server.kvd("token", "create", "metrics") }, async (page) => {
    await sees(page, "statistics only");
    assert.deepEqual(await texts(page, "header nav a"), ["Overview", "Server"]);
  });
});

test("the token lives only in its tab, and the console asks again when it is revoked", async (t) => {
  const server = await startWithTokens(t);
  await server.set("key", "stored");
  const token = await server.kvd("token", "create", "temporary", "--write");
  await inTab(server, { hash: keyHash("key"), failures: /401/ }, async (page) => {
    for (const wrong of ["wrong", "wröng €"]) {
      await signIn(page, wrong);
      await sees(page, "does not accept this token");
    }
    await signIn(page, token);
    await editor(page).waitFor();
    await page.reload();
    await editor(page).fill("typed");
    assert.deepEqual(await page.context().storageState({ indexedDB: true }), { cookies: [], origins: [] });
    const other = await page.context().newPage();
    await other.goto(page.url());
    await sees(other, "This server requires a token.");
    await other.close();

    await server.kvd("token", "revoke", "temporary");
    await sees(page, "expired or was revoked");
    await signIn(page, server.token);
    assert.equal(await editor(page).inputValue(), "typed");
    await button(page, "Discard changes").click();
    await button(page, "Reload").waitFor();
    await button(page, "Sign out").click();
    await sees(page, "This server requires a token.");
    assert.equal(await page.evaluate(() => sessionStorage.length), 0);
  });
});

test("a page of another origin can link to the console, but cannot read, write or frame it", async (t) => {
  const server = await startServer(t);
  await server.set("secret", "untouched");
  const markup = `<a href="${server.url}/">console</a><iframe name="console" src="${server.url}/ui/"></iframe>
    <iframe name="sink"></iframe>
    <form method="post" target="sink" action="${server.url}/v1/incr/counter"></form>`;
  const site = createServer((_, response) => response.setHeader("Content-Type", "text/html").end(markup));
  const port = await listen(site);
  t.after(() => site.close());

  // To a browser, another port is the same site, and another host name is a different site.
  for (const host of ["127.0.0.1", "localhost"]) {
    const page = await browser.newPage();
    const refusedFrame = page.waitForEvent("console", (message) => message.text().includes("frame-ancestors"));
    await page.goto(`http://${host}:${port}/`);
    await refusedFrame;
    const [submitted] = await Promise.all([
      page.waitForResponse("**/incr/counter"),
      page.evaluate(() => document.forms[0].submit()),
    ]);
    assert.equal(submitted.status(), 403);
    const read = await page.evaluate(async (api) => {
      const attempts = [
        fetch(`${api}/keys/secret`),
        fetch(`${api}/keys/secret`, { mode: "no-cors" }),
        fetch(`${api}/keys/secret`, { method: "PUT", body: "changed" }),
        fetch(`${api}/incr/counter`, { method: "POST", mode: "no-cors" }),
        fetch(`${api}/keys?all=true`, { method: "DELETE" }),
      ];
      return Promise.all(
        attempts.map((attempt) =>
          attempt.then(
            (response) => response.text(),
            () => "",
          ),
        ),
      );
    }, `${server.url}/v1`);
    assert.deepEqual(read, ["", "", "", "", ""]);
    assert.deepEqual([await server.keys(), String(await server.get("secret"))], [["secret"], "untouched"]);
    await page.getByRole("link").click();
    await sees(page, "secret");
    await page.close();
  }
});

test("stored markup is text in the console, and has no access to it when it is opened directly", async (t) => {
  const server = await startServer(t);
  const markup = '<b id="stored">page</b><script>document.title = "ran"; opener.document.title = "ran"</script>';
  await server.set("page", markup, { "Content-Type": "text/html" });
  await inTab(server, { hash: "#live" }, async (page) => {
    await sees(page, "Watching");
    await server.set(markup, markup, { "Content-Type": "<b id=stored>" });
    await page.getByRole("link", { name: "stored" }).click();
    assert.equal(await editor(page).inputValue(), markup);
    assert.equal(await page.locator("#stored").count(), 0);

    const [opened] = await Promise.all([page.context().waitForEvent("page"), page.evaluate(() => void open("/v1/keys/page"))]);
    await opened.waitForURL("**/v1/keys/page");
    assert.notEqual(await opened.title(), "ran");
    assert.notEqual(await page.title(), "ran");
    assert.deepEqual(await opened.evaluate(() => [origin, opener]), ["null", null]);
  });
});
