// The command line: quoting, replies, completion, history and permissions.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, go, sees } from "./support/browser.js";
import { review } from "./support/review.js";
import { eventually, startServer, startWithTokens } from "./support/server.js";
import { inTab } from "./support/suite.js";

/** @typedef {import("playwright-core").Page} Page */

/** @param {Page} page */
const prompt = (page) => page.getByRole("combobox", { name: "Command" });

/**
 * @param {Page} page
 * @param {string} line
 */
async function enter(page, line) {
  await prompt(page).fill(line);
  await page.keyboard.press("Enter");
}

/**
 * Runs a command, and returns its reply.
 * @param {Page} page
 * @param {string} line
 */
async function run(page, line) {
  const exchanges = page.getByRole("log").locator("div");
  const reply = exchanges.nth(await exchanges.count()).locator("pre");
  await enter(page, line);
  return String(await reply.filter({ hasNotText: "Running…" }).textContent());
}

test("commands are quoted and their replies shown as in redis-cli", async (t) => {
  const server = await startServer(t);
  await inTab(server, { hash: "#cli", failures: /400/ }, async (page) => {
    const cases = [
      ['set "a b" "\\xff\\n\\"é"', "OK"],
      ["get 'a b'", '"\\xff\\n\\"é"'],
      [`RPUSH list '{"a":"\\n"}' "" <img/src=x>`, "(integer) 3"],
      ["lrange list 0 -1", '1) "{\\"a\\":\\"\\\\n\\"}"\n2) ""\n3) "<img/src=x>"'],
      ["incrby big 9223372036854775807", "(integer) 9223372036854775807"],
      ["xadd events 1-1 a b", '"1-1"'],
      ["xrange events - +", '1) 1) "1-1"\n   2) 1) "a"\n      2) "b"'],
      ["get missing", "(nil)"],
      ["smembers missing", "(empty array)"],
      ["get list", "(error) WRONGTYPE Operation against a key holding the wrong kind of value"],
    ];
    for (const [line, reply] of cases) assert.equal(await run(page, line), reply);
    assert.deepEqual(await server.get("a b"), Buffer.concat([Buffer.from([0xff]), Buffer.from('\n"é')]));
    assert.equal(await page.locator("img").count(), 0);
    await prompt(page).fill("z");
    await page.keyboard.press("ArrowDown");
    await review(page, "cli");

    assert.match(await run(page, "info server"), /^# Server\r\n/);
    assert.match(await run(page, "multi"), /^\(error\) /);
    await server.fill(1500, (index) => `many/${index}`);
    assert.match(await run(page, "keys many/*"), /\n1000\) "many\/\d+"\n… The rest is not shown. The reply has 1,500 elements.$/);
    await server.set("large", "x".repeat(100_000));
    assert.match(await run(page, "get large"), /^"x{65536}"… \(100,000 bytes in all\)$/);

    for (const line of ['set bad "open', 'set bad {"a":1}']) {
      await enter(page, line);
      await sees(page, "A quote must be closed");
      assert.equal(await prompt(page).inputValue(), line);
    }
    assert.equal(await run(page, "exists bad"), "(integer) 0");

    assert.equal(await run(page, "select 3"), "OK");
    await eventually(async () => assert.equal(await page.getByLabel("Database").inputValue(), "3"));
    await run(page, "set where three");
    await enter(page, "flushdb");
    await button(page, "Cancel").click();
    assert.equal(await run(page, "dbsize"), "(integer) 1");
    for (const start of [() => page.keyboard.press("Enter"), () => button(page, "Run").click()]) {
      await prompt(page).fill("flushdb ");
      await start();
      await page.getByRole("dialog").getByRole("button", { name: "Run" }).click();
      await page.getByRole("dialog").waitFor({ state: "detached" });
      await page.keyboard.type("ping");
      assert.equal(await prompt(page).inputValue(), "ping");
    }
    assert.equal(await run(page, "dbsize"), "(integer) 0");
    assert.equal(String(await server.get("many/7")), "7");
  });
});

test("the server's documentation completes commands, and the arrows recall them", async (t) => {
  const server = await startServer(t);
  await inTab(server, { hash: "#cli", context: { permissions: ["clipboard-read", "clipboard-write"] } }, async (page) => {
    const { keyboard } = page;
    const shows = (/** @type {string} */ line) => eventually(async () => assert.equal(await prompt(page).inputValue(), line));
    const offers = (/** @type {string[]} */ words) =>
      eventually(async () => assert.deepEqual(await page.getByRole("listbox").locator("code").allTextContents(), words));

    await prompt(page).fill("hincr");
    await offers(["HINCRBY", "HINCRBYFLOAT"]);
    await keyboard.press("ArrowUp");
    await sees(page.locator(".syntax"), "HINCRBYFLOAT key field increment");
    await keyboard.press("Enter");
    await shows("HINCRBYFLOAT ");

    await prompt(page).fill("config g");
    await offers(["GET"]);
    await keyboard.press("Tab");
    await shows("config GET ");
    await sees(page.locator(".syntax"), "CONFIG GET parameter [parameter …]");

    await prompt(page).fill("set k");
    await offers([]);
    await keyboard.type(" v ke");
    await offers(["KEEPTTL"]);
    await page.getByRole("option", { name: "KEEPTTL" }).click();
    await shows("set k v KEEPTTL ");
    await keyboard.press("Enter");
    await sees(page.getByRole("log"), /^OK$/);
    assert.match(await run(page, "help scan"), /^SCAN cursor \[MATCH pattern\] \[COUNT count\] \[TYPE type\]\n/);

    await go(page, "#keys");
    await sees(page, "Select a key");
    await keyboard.press("5");
    await prompt(page).fill("get typed");
    const recalled = { ArrowUp: ["help scan", "set k v KEEPTTL ", "set k v KEEPTTL "], ArrowDown: ["help scan", "get typed"] };
    for (const [key, lines] of Object.entries(recalled)) {
      for (const line of lines) {
        await keyboard.press(key);
        await shows(line);
      }
    }

    await page.evaluate(() => navigator.clipboard.writeText("del a\ndel b"));
    await keyboard.press("Control+v");
    await sees(page, "Paste one line at a time");
    await shows("get typed");
    await enter(page, "clear");
    await sees(page, "Type a Redis command");
  });
});

test("commands obey the token", async (t) => {
  const server = await startWithTokens(t);
  await server.set("config/a", "x", {}, 2);
  const token = await server.kvd("token", "create", "reader", "--read=config/", "--db", "2");
  await inTab(server, { token, hash: "#cli", failures: /400|403/ }, async (page) => {
    assert.equal(await run(page, "get config/a"), '"x"');
    assert.match(await run(page, "get secret"), /^\(error\) NOPERM/);
    assert.match(await run(page, "del config/a"), /^\(error\) NOPERM/);
    await enter(page, "select 0");
    await sees(page, "SELECT needs one of these databases: 2.");
    await prompt(page).fill("hgeta");
    await page.getByRole("option", { name: "HGETALL" }).waitFor();
  });
});
