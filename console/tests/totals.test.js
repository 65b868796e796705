// The Overview of a cluster totals all members, and counts neither keys nor requests twice.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { totalSamples } from "../web/overview/totals.js";
import { button, region, sees } from "./support/browser.js";
import { review } from "./support/review.js";
import { eventually, startCluster, startServer } from "./support/server.js";
import { inTab } from "./support/suite.js";

const KEYS = 30;

/**
 * Returns the member ID of each server.
 * @param {import("./support/server.js").Server[]} servers
 */
async function idsOf(servers) {
  /** @type {Api.Cluster} */
  const { members } = await servers[0].json("cluster");
  return servers.map(({ peerAddress }) => String(members.find(({ address }) => address === peerAddress)?.id));
}

test("samples that are taken at different moments are added up for each second", () => {
  /** @type {(times: number[], fields: Partial<Api.Sample>, error?: string) => MemberActivity} */
  const member = (times, fields, error) => ({
    samples: times.map((time_ms) => /** @type {Api.Sample} */ ({ time_ms, p99_us: null, ...fields })),
    shiftMs: 0,
    error,
  });
  const totals = totalSamples([
    member([999, 2001, 2999, 4001, 5000], { requests: 1, keys: 7, p99_us: 20 }),
    member([1400, 2400, 3400, 4400], { requests: 10, keys: 6, p99_us: 50 }),
    member([900], { requests: 100, keys: 5 }, "down"),
  ]);
  assert.deepEqual(
    totals.map(({ time_ms, requests, keys, p99_us }) => [time_ms, requests, keys, p99_us]),
    [
      [1000, 111, 7, 50],
      [2000, 111, 7, 50],
      [3000, 11, 7, 50],
      [4000, 11, 7, 50],
    ],
  );
});

test("a standalone server rejects a request for a member", async (t) => {
  const server = await startServer(t);
  await assert.rejects(server.json("samples?member=1"), /there is no member 1/);
  await assert.rejects(server.json("slow?member=first"), /`member` must be a member ID/);
});

for (const [mode, initArgs] of Object.entries({ cluster: [], partitions: ["--partitions=4"] })) {
  test(`the Overview totals all members: ${mode}`, async (t) => {
    const members = await startCluster(t, ...initArgs);
    const [first, second, third] = members;
    const ids = await idsOf(members);
    const keyOf = (/** @type {number} */ index) => `key/${String(index).padStart(2, "0")}`;
    for (let index = 0; index < KEYS; index++) await members[index % 3].set(keyOf(index), "1234");
    for (let index = 0; index < KEYS; index++) await members[index % 3].get(keyOf(index));

    // The sums are right only if exactly one member records each request.
    await eventually(async () => {
      const reports = await Promise.all(ids.map((id) => second.json(`samples?member=${id}`)));
      const samples = reports.flatMap((report) => report.samples);
      const sum = (/** @type {Api.Metric} */ metric) => samples.reduce((total, sample) => total + sample[metric], 0);
      assert.deepEqual([sum("requests"), sum("sets"), sum("gets")], [2 * KEYS, KEYS, KEYS]);
    });
    await assert.rejects(second.json("samples?member=0"), /there is no member 0/);

    await inTab(second, { hash: "#overview", failures: /503/ }, async (page) => {
      const cluster = region(page, "Cluster");
      const shows = (/** @type {string} */ responding) =>
        eventually(async () => {
          const [keys, data, , respond] = await cluster.locator("b").allTextContents();
          assert.deepEqual([keys, data, respond], ["30", "300 B", responding]);
          assert.equal(await region(page, "Keys").locator("b").textContent(), "30");
        });
      await shows("3 of 3");
      const operations = async () => (await region(page, "Totals").locator("b").allTextContents()).slice(2);
      await eventually(async () => assert.deepEqual(await operations(), ["30", "30", "0"]));
      await eventually(async () =>
        assert.deepEqual(await cluster.locator("td:nth-child(5)").allTextContents(), ["30", "30", "30"]),
      );

      const hotKey = region(page, "Hot keys").getByRole("link", { name: "key/07" });
      await eventually(async () => {
        await Promise.all(Array.from({ length: 20 }, () => third.get("key/07")));
        assert.equal(await hotKey.count(), 1);
        assert.match(String(await region(page, "Requests per second").locator("b").first().textContent()), /^[1-9]/);
      });
      await review(page, `overview-${mode}`);

      await page.getByLabel("Show the activity of").selectOption(ids[0]);
      await sees(region(page, "Keys"), `on member ${ids[0]}`);
      await page.getByLabel("Show the activity of").selectOption("0");

      await third.kill();
      await sees(cluster, "The totals lack its activity");
      await shows("2 of 3");
      await sees(region(page, "Totals"), `member ${ids[2]} `);
      assert.deepEqual(await operations(), ["–", "–", "–"]);
      await review(page, `overview-${mode}-outage`);
      await assert.rejects(first.json(`samples?member=${ids[2]}`), /the request to member \d+ failed/);
    });
  });
}

test("another member's slow log obeys the token, and can be cleared", async (t) => {
  const members = await startCluster(t, "--partitions=2");
  const [first, , third] = members;
  const [, , thirdId] = await idsOf(members);
  const token = "0123456789abcdef".repeat(2);
  for (const member of members) {
    const file = join(member.dir, "admin.token");
    writeFileSync(file, token, { mode: 0o600 });
    await member.kill("SIGTERM");
    member.args = [...member.args, "--set", `security.admin_token_file=${file}`, "--set", "slow_log.threshold=0s"];
    member.token = token;
    await member.start();
    // The cluster is not healthy until all members have the same settings.
    await eventually(async () => assert.equal((await member.json("health")).copies, 3));
  }
  await eventually(async () => assert.ok((await first.json("health")).healthy));
  const reader = await first.kvd("token", "create", "reader", "--read=public/");

  const slowLog = async (/** @type {string} */ secret, method = "GET") =>
    fetch(`${first.url}/v1/slow?member=${thirdId}`, { method, headers: { Authorization: `Bearer ${secret}` } });
  // Every request is slow here, so other requests soon push an entry out of the log.
  await eventually(async () => {
    await third.set("secret", "x");
    assert.match(await (await slowLog(token)).text(), /"key":"secret"/);
    const forReader = await (await slowLog(reader)).text();
    assert.match(forReader, /"keys":\[\],"keys_omitted":1/);
    assert.doesNotMatch(forReader, /secret/);
  });
  assert.deepEqual([(await slowLog("wrong")).status, (await slowLog(reader, "DELETE")).status], [401, 403]);

  await inTab(first, { token, hash: "#overview", failures: /503/ }, async (page) => {
    await page.getByLabel("Show the activity of").selectOption(thirdId);
    const rows = region(page, "Slow requests").getByRole("row").filter({ hasText: "secret" });
    await eventually(async () => {
      await third.set("secret", "x");
      assert.equal((await rows.locator("td:last-child").allTextContents())[0], thirdId);
    });
    const [cleared] = await Promise.all([page.waitForResponse(`**/v1/slow?member=${thirdId}`), button(page, "Clear").click()]);
    assert.equal(cleared.status(), 204);
    assert.doesNotMatch(await (await slowLog(token)).text(), /secret/);
  });
});
