// The console on a follower of a cluster, and on a node of a partitioned store.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, download, editor, go, keyHash, listed, region, sees } from "./support/browser.js";
import { review } from "./support/review.js";
import { addMember, eventually, startCluster } from "./support/server.js";
import { inTab } from "./support/suite.js";

/** Requests fail while members are down. */
const failures = /503|net::ERR_/;

/**
 * Uses the Live, Keys and Overview views.
 * @param {import("playwright-core").Page} page
 * @param {import("./support/server.js").Server} writer
 */
async function useEveryView(page, writer) {
  await go(page, "#live");
  await sees(page, "Watching");
  const names = [..."abcdefgh"];
  for (const name of names) await writer.set(`dir/${name}`, "first");
  await sees(page, "8 changes");

  await go(page, keyHash("dir/c"));
  await eventually(async () => assert.deepEqual(await listed(page), names));
  await editor(page).fill("second");
  await button(page, "Save").click();
  await sees(page, "Saved.");
  assert.equal(String(await writer.get("dir/c")), "second");
  await page.getByRole("link", { name: "Compare revision" }).click();
  await page.getByRole("button", { name: "Restore revision" }).click();
  assert.equal(await editor(page).inputValue(), "first");

  await go(page, "#overview");
  await sees(region(page, "Keys").locator("b"), /^8$/);
  await go(page, "#server");
  assert.match(String(await download(page, "Export")), /"items":8/);
}

test("a cluster's members, roles and lag are shown, even without a quorum", async (t) => {
  const [first, second, third] = await startCluster(t);
  await inTab(second, { failures }, async (page) => {
    await useEveryView(page, first);
    const members = region(page, "Members");
    await sees(members, /^Healthy$/);
    assert.deepEqual((await members.locator("td:nth-child(3)").allTextContents()).sort(), ["follower", "follower", "leader"]);

    await third.kill();
    await first.set("missed", "x");
    await sees(members, "Not healthy");
    await sees(members.getByRole("row").filter({ hasText: third.peerAddress }), /^[1-9]\d* entr/);
    await review(page, "cluster");

    await first.kill();
    await page.reload();
    await sees(members, "no-leader");
  });
});

test("a partitioned store shows its map and the moves in progress", async (t) => {
  const [first, second, third] = await startCluster(t, "--partitions=8");
  await inTab(second, { failures }, async (page) => {
    await useEveryView(page, first);
    const partitions = region(page, "Partitions");
    await sees(partitions, "8 partitions, all in place");
    await eventually(async () => assert.equal(await partitions.locator(".cells .leader").count(), 8));
    assert.equal(await partitions.locator(".cells .replica").count(), 16);

    // Stopping the new node keeps its copies from finishing, so the moves stay visible.
    await first.fill(20_000, (index) => `key/${index}`);
    const fourth = await addMember(t, first);
    await eventually(async () =>
      assert.match(JSON.stringify((await first.json("partitions")).nodes), new RegExp(fourth.peerAddress)),
    );
    await fourth.kill();
    await sees(partitions, /copy to node \d+/);
    await partitions.locator(".cells .arriving").first().waitFor();
    await sees(partitions, third.peerAddress);
    await sees(partitions, "unreachable");
    await review(page, "partitions");
  });
});
