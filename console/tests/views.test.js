// The Overview, Live and Server views of a standalone server.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { gzipSync } from "node:zlib";

import { button, chooseFile, download, editor, region, sees } from "./support/browser.js";
import { send } from "./support/members.js";
import { Server, encode, eventually, startServer } from "./support/server.js";
import { inTab } from "./support/suite.js";

test("the Overview plots samples, and links to hot keys and slow requests", async (t) => {
  const server = await startServer(t, "--set", "slow_log.threshold=0s");
  await server.fill(1234, (index) => `key/${index}`);
  await inTab(server, { hash: "#overview" }, async (page) => {
    await sees(region(page, "Keys"), "1,234");
    const hotKey = region(page, "Hot keys").getByRole("link", { name: "key/7" });
    await eventually(async () => {
      await Promise.all(Array.from({ length: 20 }, () => server.get("key/7")));
      assert.equal(await hotKey.count(), 1);
      assert.equal(await region(page, "Hit rate").locator("b").textContent(), "100%");
      assert.match(String(await region(page, "Latency").locator("b").first().textContent()), /\d (µs|ms|s)$/);
      assert.ok(await region(page, "Slow requests").getByRole("link", { name: "key/7" }).count());
    });
    assert.match(String(await region(page, "Keys").locator("polyline").getAttribute("points")), /^\d+,\d+ .*1000,383$/);
    await sees(region(page, "Disk"), "interval");
    const [cleared] = await Promise.all([page.waitForResponse("**/v1/slow"), button(page, "Clear").click()]);
    assert.deepEqual([cleared.request().method(), cleared.ok()], ["DELETE", true]);
    await hotKey.click();
    assert.equal(await editor(page).inputValue(), "7");
  });
});

test("the Overview shows the keys, the size of all values, and the totals of get, set and delete", async (t) => {
  const server = await startServer(t);
  for (const key of ["a", "b", "c", "d"]) await server.set(key, "12345");
  await server.kvcli("get", "a,b");
  await server.kvcli("delete", "d");
  await inTab(server, { hash: "#overview" }, async (page) => {
    const figures = () => region(page, "Totals").locator(".figures > span").allTextContents();
    await eventually(async () =>
      assert.deepEqual(await figures(), ["3 keys", "15 B of values", "2 gets", "4 sets", "1 deletes"]),
    );

    await server.set("a", "1");
    await eventually(async () =>
      assert.deepEqual(await figures(), ["3 keys", "11 B of values", "2 gets", "5 sets", "1 deletes"]),
    );
  });
});

test("Live shows the changes under a prefix, pauses, and reports a gap", async (t) => {
  const server = await startServer(t, "--in-memory");
  await inTab(server, { hash: `#live?prefix=${encode("jobs/")}`, failures: /net::ERR_|410|503/ }, async (page) => {
    const rows = () =>
      page
        .locator("tbody tr")
        .evaluateAll((all) => all.map(({ children }) => `${children[1].textContent} ${children[2].textContent}`));
    await sees(page, "Watching");
    await server.set("other", "x");
    await server.set("jobs/1", "x".repeat(1_000_000), { "Kvd-TTL": "1ms" });
    await eventually(async () => assert.deepEqual(await rows(), ["expire jobs/1", "set jobs/1"]));

    await button(page, "Pause").click();
    await server.set("jobs/2", "x");
    await server.kvcli("delete", "jobs/2");
    await sees(page, "2 changes since the pause");
    assert.equal((await rows()).length, 2);
    await button(page, "Resume").click();
    await eventually(async () => assert.deepEqual((await rows()).slice(0, 2), ["delete jobs/2", "set jobs/2"]));

    await server.fill(1000, (index) => `jobs/${index}`);
    await sees(page, "the last 200 are shown");
    assert.equal((await rows()).length, 200);
    await page.locator("tbody a").first().click();
    assert.match(await editor(page).inputValue(), /^\d+$/);

    await page.goBack();
    await sees(page, "Watching");
    await server.set("jobs/last", "x");
    await sees(page, "jobs/last");
    await server.kill();
    await server.start();
    await sees(page, "Some changes were missed.");
    await sees(page, "Watching");
  });
});

test("the Server view lists the settings in effect, reloads them and takes a snapshot", async (t) => {
  const server = new Server(t);
  const file = (server.env.KVD_CONFIG = join(server.dir, "kvd.toml"));
  writeFileSync(file, "log.level = 'warn'\n");
  await server.start();
  await server.set("key", "x");
  await inTab(server, { hash: "#server", failures: /422/ }, async (page) => {
    const setting = (/** @type {string} */ name) => page.getByRole("row").filter({ hasText: name });
    await sees(setting("log.level"), "warn");
    await sees(region(page, "Limits"), "64 MiB");
    writeFileSync(file, "log.level = 'error'\nhistory.versions = 9\n");
    await button(page, "Reload configuration").click();
    await sees(page, "need a restart: history.versions");
    await sees(setting("log.level"), "error");
    await sees(setting("history.versions"), "default");
    writeFileSync(file, "log.level = 'loud'\n");
    await button(page, "Reload configuration").click();
    await sees(page, "loud");
    await button(page, "Take a snapshot").click();
    await sees(page, "The snapshot is complete.");
    assert.equal((await server.json("stats")).durability.snapshot_revision, 1);
  });
});

test("the Overview reports a full store, and shows no metrics for a server that is down", async (t) => {
  const server = await startServer(t, "--in-memory", "--max-memory", "32MiB");
  await assert.rejects(async () => {
    for (let index = 0; index < 40; index++) await server.set(`large/${index}`, Buffer.alloc(1_000_000));
  }, /memory-full/);
  await inTab(server, { hash: "#overview", failures: /net::ERR_/ }, async (page) => {
    await sees(page, "Memory is nearly full");
    await sees(region(page, "Memory").locator(".series-1"), "32 MiB");
    await server.kill();
    await sees(region(page, "Requests per second"), "no current data");
    await sees(region(page, "Hot keys"), "No current data");
  });
});

test("a file that is not a complete export is rejected before any key is written", async (t) => {
  const server = await startServer(t);
  await server.set("key", "exported");
  const [json, cbor] = [String(await server.kvcli("export")), await server.kvcli("export", "--format", "cbor")];
  await server.set("key", "live");
  const exportOf = (/** @type {string[]} */ ...items) => `{"kvd_export":1}\n${items.join("\n")}\n{"end":true,"items":2}\n`;
  const item = '{"key":"key","value":"imported"}';
  /** @type {[string | Buffer, string | RegExp][]} */
  const cases = [
    [json.slice(0, json.lastIndexOf('{"end"')), "is truncated"],
    ["", "is empty"],
    [cbor.subarray(0, -1), "is truncated"],
    [gzipSync(json), "gzip"],
    [Buffer.from(`\ufeff${json}`, "utf16le"), "UTF-16"],
    ["key,value\n", "kvcli import"],
    [exportOf(item), "declares 2 keys, but the file has 1 key"],
    [exportOf("{}", item), /line 2.*Nothing was imported/i],
  ];
  await inTab(server, { hash: "#server", failures: /400|422/ }, async (page) => {
    await page.getByLabel("Existing keys").selectOption("Overwrite");
    for (const [content, message] of cases) {
      await chooseFile(page, content);
      await button(page, "Import").click();
      await sees(region(page, "Import"), message);
      assert.equal(String(await server.get("key")), "live");
    }
    await chooseFile(page, `\ufeff${exportOf(item, "", "{}").replaceAll("\n", "\r\n")}`);
    await button(page, "Import").click();
    await sees(page, "may have been imported");
    assert.doesNotMatch(await region(page, "Import").innerText(), /skip/);
    assert.equal(String(await server.get("key")), "imported");
  });
});

test("an export can be imported, and an export that is too large becomes a command", async (t) => {
  const server = await startServer(t);
  const binary = Buffer.from([0, 0xff]);
  await server.set(binary, binary, {}, 4);
  await server.set("kept", "exported");
  await inTab(server, { hash: "#server" }, async (page) => {
    const exported = await download(page, "Export");
    await sees(page, "Exported 2 keys");
    const cbor = await server.kvcli("export", "--format", "cbor");
    await server.request("keys?all=true&db=4", { method: "DELETE" });
    await server.set("kept", "newer");
    await chooseFile(page, exported);
    await button(page, "Import").click();
    await sees(page, "1 created, 0 replaced, 1 skipped");
    assert.deepEqual([await server.get(binary, 4), String(await server.get("kept"))], [binary, "newer"]);
    await chooseFile(page, cbor);
    await page.getByLabel("Existing keys").selectOption("Overwrite");
    await button(page, "Import").click();
    await sees(page, "0 created, 2 replaced");

    const large = Buffer.alloc(52 << 20);
    for (let index = 0; index < 5; index++) await server.set(`large/${index}`, large);
    await page.reload();
    await button(page, "Export").click();
    await sees(page, `kvcli --url ${server.url} export --db all -f kvd-export.ndjson`);
  });
});

test("an export of the whole store has all databases and the function libraries, and an import restores them", async (t) => {
  const server = await startServer(t);
  await server.set("key", "exported", {}, 4);
  await send(server, "FUNCTION", "LOAD", "#!lua name=shop\nredis.register_function('buy', function() return 1 end)");
  const libraries = await server.json("functions");
  await inTab(server, { hash: "#server" }, async (page) => {
    const exported = await download(page, "Export");
    await sees(page, "Exported 1 key and the function libraries");
    await send(server, "FLUSHALL");
    await send(server, "FUNCTION", "FLUSH");

    await chooseFile(page, exported);
    await button(page, "Import").click();
    await sees(page, "1 created");
    assert.deepEqual([String(await server.get("key", 4)), await server.json("functions")], ["exported", libraries]);
  });
});

test("banners report a read-only store and failing backups", async (t) => {
  const server = new Server(t);
  const location = join(server.dir, "not-a-directory");
  writeFileSync(location, "");
  server.args.push("--set", `backup.to=${location}`);
  await server.start();
  const setMode = (/** @type {string} */ mode) =>
    server.request("admin/access", {
      method: "PUT",
      body: JSON.stringify({ mode }),
      headers: { "Content-Type": "application/json" },
    });

  await inTab(server, { hash: "#overview" }, async (page) => {
    await sees(page, "Backups are failing");

    await setMode("read-only");
    await sees(page, "Writes are refused (read-only)");

    await setMode("read-write");
    await page.getByText("Writes are refused").waitFor({ state: "detached" });
  });
});
