// The Memory view agrees with `kvcli top`, and scans in bounded steps.

import assert from "node:assert/strict";
import { test } from "node:test";

import { size } from "../web/lib/format.js";
import { button, editor, go, region, sees } from "./support/browser.js";
import { send } from "./support/members.js";
import { review } from "./support/review.js";
import { encode, eventually, startServer, startWithTokens } from "./support/server.js";
import { inTab } from "./support/suite.js";

/**
 * Returns the cells of each row of a card.
 * @param {import("playwright-core").Page} page
 * @param {string} title
 */
const rows = (page, title) =>
  region(page, title)
    .locator("tbody tr")
    .evaluateAll((all) => all.map((row) => Array.from(row.children, (cell) => cell.textContent?.trim())));

/** @param {import("playwright-core").Page} page */
const scanEnds = (page) => page.locator('[role="status"][aria-busy="false"]').waitFor();

/** @param {URL} url */
const isScan = (url) => url.pathname.endsWith("/v1/keys") && url.searchParams.get("limit") === "5000";

test("prefixes and keys are ranked as by kvcli top, and link to their contents", async (t) => {
  const server = await startServer(t, "--in-memory");
  await server.fill(12_000, (index) => (index % 3 ? `session:${index}` : `user:${index % 120}:event:${index}`));
  await server.set("cache/<b>home</b>", "x".repeat(300_000));
  await server.set("counter", "12");
  await server.set(Buffer.from("\xff:1", "latin1"), "binary");
  await send(server, "HSET", "user:3:profile", "photo", "x".repeat(90_000));
  await server.set("other:1", "x", {}, 2);

  /** @type {(...args: string[]) => Promise<{ key: string, prefix: string, bytes: number }[]>} */
  const top = async (...args) => JSON.parse(String(await server.kvcli("top", "--json", "--limit", "50", ...args))).items;

  await inTab(server, { hash: "#memory" }, async (page) => {
    await scanEnds(page);
    await sees(page, "12,004 keys with");
    const prefixes = await rows(page, "Largest prefixes");
    assert.deepEqual(
      prefixes.map(([name, , , keys]) => `${name} ${keys}`),
      ["cache/ 1", "user: 4,001", "session: 8,000", "Keys without a separator 1", "\\xff: 1"],
    );
    assert.deepEqual(
      prefixes.map(([, bytes]) => bytes),
      (await top("--prefixes")).map(({ bytes }) => size(bytes)),
    );
    const keys = await rows(page, "Largest keys");
    assert.deepEqual(
      keys.map(([name, bytes]) => [name, bytes]),
      (await top("--largest")).map(({ key, bytes }) => [key, size(bytes)]),
    );
    assert.deepEqual([keys[0][3], keys[1][3]], ["string", "hash"]);
    await review(page, "memory");

    await page.getByRole("link", { name: "user:", exact: true }).click();
    await sees(page, "4,001 keys with");
    assert.equal((await rows(page, "Largest prefixes"))[0][0], "user:3:");
    await server.set("user:new", "x");
    await button(page, "Scan again").click();
    await sees(page, "4,002 keys with");

    await page.getByRole("link", { name: "Up" }).click();
    await page.getByRole("link", { name: "cache/<b>home</b>" }).click();
    await page.getByRole("heading", { name: "cache/<b>home</b>" }).waitFor();

    await page.goBack();
    await page.getByLabel("Database").selectOption("2");
    await page.getByRole("link", { name: "other:1" }).click();
    assert.equal(await editor(page).inputValue(), "x");
  });
});

test("too many prefixes restart the scan in sorted order, and the result stays exact", async (t) => {
  const server = await startServer(t, "--in-memory");
  const padding = "p".repeat(400);
  await server.fill(25_000, (index) => `${index}${padding}:a`);
  await server.fill(6000, (index) => `5:${index}`);
  await server.fill(3000, (index) => `${index}`);

  await inTab(server, {}, async (page) => {
    const sortedPage = page.waitForRequest((request) => isScan(new URL(request.url())) && request.url().includes("sort=key"));
    await go(page, "#memory");
    await sortedPage;
    await scanEnds(page);

    await sees(page, "34,000 keys with");
    await sees(region(page, "Largest prefixes"), "the 50 largest of 25,002");
    const [first, second, third] = await rows(page, "Largest prefixes");
    assert.deepEqual([first[0], first[3], second[0], second[3]], ["5:", "6,000", "Keys without a separator", "3,000"]);
    assert.equal(third[0], `10000${"p".repeat(195)}…`);
  });
});

test("a scan pauses after a step, and stops when the user leaves", async (t) => {
  const server = await startServer(t, "--in-memory");
  await server.fill(300, (index) => `key:${index}`);

  await inTab(server, {}, async (page) => {
    // Pages of one key make the store as long to scan as one with 1.5 million keys. Page 120 is never answered.
    let pages = 0;
    await page.route(isScan, async (route) => {
      pages++;
      if (pages !== 120) await route.continue({ url: route.request().url().replace("limit=5000", "limit=1") });
    });
    await go(page, "#memory");
    await sees(page, "The scan is incomplete");
    assert.equal(pages, 100);

    await button(page, "Scan further").click();
    await eventually(() => assert.equal(pages, 120));
    const cancelled = page.waitForEvent("requestfailed", (request) => isScan(new URL(request.url())));
    await go(page, "#server");
    await cancelled;
    await sees(page, "Uptime");
    assert.equal(pages, 120);
  });
});

test("a token scans only the prefixes that it may read", async (t) => {
  const server = await startWithTokens(t);
  for (const key of ["shop:cart:1", "secret:1"]) await server.set(key, "x");
  const token = await server.kvd("token", "create", "shop", "--read=shop:");

  await inTab(server, { token, hash: "#memory" }, async (page) => {
    await page.getByRole("link", { name: "shop:" }).click();
    await sees(page, "1 key with 12 B");

    await go(page, `#memory?prefix=${encode("shop:none")}`);
    await sees(region(page, "Largest keys"), "No keys.");
  });
});
