// The console and imports after the server has been killed and started again.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { request } from "node:http";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { button, chooseFile, go, region, sees } from "./support/browser.js";
import { send } from "./support/members.js";
import { eventually, startCluster, startServer } from "./support/server.js";
import { inTab } from "./support/suite.js";

const failures = /net::ERR_|400|422|503/;

/**
 * Returns the lines of an export with the string `kept` and a list of 3,000 elements, which is larger than the server's buffer.
 * @param {string} key
 */
function exportOf(key) {
  const members = Array(1000).fill({ value: "x".repeat(600) });
  const parts = [0, 1, 2].map((part) => ({ key, type: "list", part, more: part < 2 || undefined, members }));
  const records = [{ kvd_export: 2 }, { key: "kept", value: "imported" }, ...parts, { end: true, items: 2 }];
  return records.map((record) => `${JSON.stringify(record)}\n`);
}

test("a list that a killed server has imported in part is reported in any view, and the advice completes it", async (t) => {
  const server = await startServer(t, "--fsync", "always");
  const lines = exportOf("jobs");
  await server.set("kept", "mine");
  const headers = { "Content-Type": "application/x-ndjson" };
  const upload = request(`${server.url}/v1/import?mode=insert`, { method: "POST", headers });
  const cut = new Promise((resolve) => upload.on("error", resolve));
  upload.write(lines.slice(0, 4).join(""));
  await eventually(async () => assert.ok((await send(server, "LLEN", "jobs")) > 0));
  // The response to a write means that the earlier commits are on disk too.
  await server.set("synced", "");
  await server.kill();
  await cut;
  await server.start();

  await inTab(server, { hash: "#server", failures }, async (page) => {
    await page.route(
      "**/v1/import*",
      async (route) => {
        await go(page, "#cli");
        await page.getByRole("log").waitFor();
        await route.continue();
      },
      { times: 1 },
    );
    await chooseFile(page, lines.join(""));
    await button(page, "Import").click();
    await sees(page.getByRole("alert"), /`jobs` has only \d000 members.*Delete the key.*--skip 2 to keep it/);

    await send(server, "DEL", "jobs");
    await page.getByRole("link", { name: "An earlier action" }).click();
    await chooseFile(page, lines.join(""));
    await button(page, "Import").click();
    await sees(page, "1 created, 0 replaced, 1 skipped");
    assert.deepEqual([await send(server, "LLEN", "jobs"), String(await server.get("kept"))], [3000, "mine"]);
  });
});

test("kvcli names a truncated list through every node of a partitioned store, and skips other keys", async (t) => {
  const nodes = await startCluster(t, "--partitions=8");
  const file = join(nodes[0].dir, "jobs.ndjson");
  writeFileSync(file, exportOf("jobs").join(""));
  for (const node of nodes) {
    const run = () => node.kvcli("import", file, "--mode", "insert");
    await node.set("jobs", "a string");
    await run();
    await send(node, "DEL", "jobs");
    await run();
    await run();
    await send(node, "LTRIM", "jobs", 0, 1999);
    await assert.rejects(run, /`jobs` has only 2000 members.*continue with --skip 1/s);
  }
});

test("after a restart, the settings are current, a scan starts again, and the plots have a gap", async (t) => {
  const server = await startServer(t, "--fsync", "always");
  await server.fill(6000, (index) => `key/${index}`);
  /** Keeps the server down for longer than a sample's interval. */
  async function restart() {
    await server.kill();
    await sleep(2000);
    await server.start();
  }

  await inTab(server, { hash: "#overview", failures }, async (page) => {
    const lines = region(page, "Connections").locator("polyline");
    await lines.first().waitFor({ state: "attached" });
    const before = await lines.count();
    await restart();
    await lines.nth(before).waitFor({ state: "attached" });

    await go(page, "#server");
    await sees(region(page, "Settings"), "always");
    server.args.push("--history", "77");
    await restart();
    await sees(region(page, "Settings"), /^77$/);

    await page.route(/v1\/keys\?.*cursor=/, (route) => restart().then(() => route.continue()), { times: 1 });
    await go(page, "#memory");
    await sees(page, "6,000 keys with");
  });
});
