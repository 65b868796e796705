// The console shows the entries of a stream with their times, and its groups with their lag and pending entries.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, keyHash, region, sees } from "./support/browser.js";
import { add, clickInRow, fill, rows, send, startsWith, submit } from "./support/members.js";
import { review } from "./support/review.js";
import { eventually, startServer } from "./support/server.js";
import { inTab } from "./support/suite.js";

const options = { hash: keyHash("orders"), context: { timezoneId: "Europe/Zurich" } };

/** @param {number} number The entries are a second apart, starting at 13:00 in Zürich. */
const idOf = (number) => `${Date.UTC(2025, 0, 15, 12, 0, number)}-0`;

/** @param {import("node:test").TestContext} t */
async function startWithOrders(t) {
  const server = await startServer(t);
  const entries = Array.from({ length: 250 }, (_, number) => ({
    id: idOf(number),
    fields: [
      { field: "order", value: `#${number}` },
      { field: "status", value: "paid" },
    ],
  }));
  await add(server, "orders", "stream", entries);
  return server;
}

/**
 * Checks that a phone shows every button of the tables completely, without scrolling sideways.
 * @param {import("playwright-core").Page} page
 */
async function assertButtonsFit(page) {
  await page.setViewportSize({ width: 360, height: 740 });
  const buttons = await page.locator(".members td button").evaluateAll((all) =>
    all.map((one) => {
      const box = one.getBoundingClientRect();
      const panel = /** @type {Element} */ (one.closest(".members")).getBoundingClientRect();
      return { name: one.textContent, fits: box.left >= panel.left && box.right <= panel.right };
    }),
  );
  await page.setViewportSize({ width: 1280, height: 800 });

  assert.ok(buttons.length > 0);
  assert.deepEqual(
    buttons.filter(({ fits }) => !fits),
    [],
  );
}

test("entries have times, and their pages stay in place while the stream grows", async (t) => {
  const server = await startWithOrders(t);
  await inTab(server, options, async (page) => {
    await startsWith(page, [["2025-01-15 13:04:09.000", idOf(249), "#249", "paid"]]);
    await review(page, "stream");
    await assertButtonsFit(page);
    await send(server, "XADD", "orders", idOf(250), "order", "#250");
    await button(page, "Next").click();
    await startsWith(page, [["2025-01-15 13:02:29.000", idOf(149), "#149", "paid"]]);

    await page.getByLabel("Order", { exact: true }).selectOption("Oldest first");
    await page.getByLabel("Time").fill("2025-01-15T13:01:05");
    await button(page, "Go").click();
    await startsWith(page, [["2025-01-15 13:01:05.000", idOf(65), "#65", "paid"]]);
    await clickInRow(page, "#65", "Remove");
    await submit(page, "Remove");
    await startsWith(page, [["2025-01-15 13:01:06.000", idOf(66), "#66", "paid"]]);

    await page.getByLabel("Order", { exact: true }).selectOption("Newest first");
    await page.getByRole("searchbox").fill("PAID");
    await sees(page, "Matches 1 to 100.");
    await send(server, "XADD", "orders", idOf(251), "status", "paid");
    await button(page, "Next").click();
    await startsWith(page, [["2025-01-15 13:02:29.000", idOf(149), "#149", "paid"]]);
  });
});

test("a new entry needs an ID above the last one", async (t) => {
  const server = await startWithOrders(t);
  await inTab(server, { ...options, failures: /400/ }, async (page) => {
    await button(page, "Add entry").click();
    await fill(page, { ID: "1-1", Field: "note", Value: '{"late":true}' });
    await button(page, "Add").click();
    await sees(page, /^The ID specified in XADD is equal or smaller than the target stream top item$/);
    await fill(page, { ID: "" });
    await submit(page, "Add");
    await clickInRow(page, '{"late":true}', "View");
    await button(page, "Indent").click();
    await sees(region(page, "note"), '"late": true');
    await review(page, "stream-entry");
  });
  assert.equal(await send(server, "XLEN", "orders"), 251);
});

test("groups show their lag, consumers and pending entries", async (t) => {
  const server = await startWithOrders(t);
  await send(server, "XGROUP", "CREATE", "orders", "billing", 0);
  await send(server, "XREADGROUP", "GROUP", "billing", "worker-1", "COUNT", 100, "STREAMS", "orders", ">");
  await send(server, "XREADGROUP", "GROUP", "billing", "<b>worker-2</b>", "COUNT", 2, "STREAMS", "orders", ">");
  await inTab(server, options, async (page) => {
    const hasRow = (/** @type {string[]} */ ...cells) =>
      eventually(async () => {
        const all = await rows(page, "Groups");
        assert.ok(
          all.some((row) => cells.every((cell, at) => row[at] === cell)),
          `no row starts with ${cells}`,
        );
      });
    await button(page, "Groups").click();
    await hasRow("billing", "148", "102", "2", `${idOf(101)}2025-01-15 13:01:41.000`);
    await hasRow("worker-1", "100");
    await button(page, "New group").click();
    await fill(page, { Name: "shipping" });
    await page.getByLabel("Deliver").selectOption("All entries");
    await submit(page, "Create");
    await hasRow("shipping", "250", "0", "0");

    await button(page, "Next").click();
    await hasRow(`${idOf(100)}2025-01-15 13:01:40.000`, "<b>worker-2</b>");
    await review(page, "stream-groups");
    await assertButtonsFit(page);
    await button(page, "View").first().click();
    await sees(region(page, "order"), "#100");
    await button(page, "Close").click();
    await send(server, "XDEL", "orders", idOf(100));
    await button(page, "View").first().click();
    await sees(page, "it has been removed from the stream");
    await button(page, "Close").click();
    await button(page, "Acknowledge").first().click();
    await submit(page, "Acknowledge");
    await sees(page, "101 pending entries");

    await clickInRow(page, "shipping", "Show");
    await sees(page, "0 consumers in shipping");
    await clickInRow(page, "shipping", "Delete group");
    await submit(page, "Delete");
    await sees(page, "2 consumers in billing");
  });
  assert.equal((await send(server, "XINFO", "GROUPS", "orders")).length, 1);
});
