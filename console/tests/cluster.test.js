// The console on a follower of a cluster, and on a node of a partitioned store.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, download, editor, go, keyHash, listed, region, sees } from "./support/browser.js";
import { send } from "./support/members.js";
import { review } from "./support/review.js";
import { eventually, startCluster } from "./support/server.js";
import { inTab } from "./support/suite.js";

/** Requests fail while members are down. */
const failures = /503|net::ERR_/;

/**
 * Uses the Live, Keys, Memory and Overview views.
 * @param {import("playwright-core").Page} page
 * @param {import("./support/server.js").Server} writer
 */
async function useEveryView(page, writer) {
  await go(page, "#live");
  await sees(page, "Watching");
  const names = [..."abcdefgh"];
  for (const name of names) await writer.set(`dir/${name}`, "first");
  await sees(page, "8 changes");

  await go(page, "#live?channel=news");
  await sees(page, "Following");
  await send(writer, "PUBLISH", "news", "hello");
  await sees(region(page, "Messages"), "hello");

  await go(page, "#memory");
  await sees(page, "8 keys with 80 B");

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
    const stopped = members.getByRole("row").filter({ hasText: third.peerAddress });
    await sees(stopped, "unreachable");
    assert.equal(await stopped.locator("td:nth-child(4)").textContent(), "unknown");
    await review(page, "cluster");

    await first.kill();
    await page.reload();
    await sees(members, "no-leader");
    await eventually(async () =>
      assert.deepEqual(await members.locator("td.number").allTextContents(), Array(6).fill("unknown")),
    );
    await go(page, "#overview");
    await sees(region(page, "Cluster"), "1 of 3");
    await sees(page.locator(".banner"), "cannot reach a leader");
    await page.getByRole("img", { name: "Not healthy" }).waitFor();
  });
});

test("a partitioned store shows its map, and tells moves from outages", async (t) => {
  const [first, second, third] = await startCluster(t, "--partitions=8");
  await inTab(second, { failures }, async (page) => {
    await useEveryView(page, first);
    const partitions = region(page, "Partitions");
    await sees(partitions, "8 partitions, all in place");
    await eventually(async () => assert.equal(await partitions.locator(".cells .leader").count(), 8));
    assert.equal(await partitions.locator(".cells .replica").count(), 16);

    // A real move ends too quickly to be seen reliably, so the response is changed to lack a replica.
    const moving = await second.json("partitions");
    const [{ wanted }] = moving.partitions;
    moving.partitions[0].replicas = wanted.slice(0, -1);
    await page.route("**/v1/partitions", (route) => route.fulfill({ json: moving }));
    await sees(partitions, `copy to node ${wanted.at(-1)}`);
    assert.equal(await partitions.locator(".cells .arriving").count(), 1);
    await review(page, "partitions");
    await page.unrouteAll({ behavior: "wait" });

    await third.kill();
    await sees(partitions, /^8 partitions, 8 with an unreachable node$/);
    await sees(partitions.locator(".node").filter({ hasText: third.peerAddress }), "Keys and size unknown");
    await review(page, "partitions-outage");

    await first.kill();
    await sees(partitions, /^8 partitions, 8 without a leader, 8 with an unreachable node$/);
    await eventually(async () => assert.equal(await partitions.locator(".cells .unreachable").count(), 16));
    assert.equal(await partitions.locator(".cells .arriving").count(), 0);
  });
});
