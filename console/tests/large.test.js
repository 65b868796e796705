// The console stays responsive and small with a million keys.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { button, listed, sees } from "./support/browser.js";
import { encode, eventually, startServer } from "./support/server.js";
import { browser, inTab } from "./support/suite.js";

const TAB_BYTES_MAX = 100_000_000;

/** @param {number} index */
const keyOf = (index) => `big/${String(index).padStart(6, "0")}`;

/** Returns the private memory of the largest renderer process, which Chromium's task manager calls its memory footprint. */
async function tabBytes() {
  const { processInfo } = await (await browser.newBrowserCDPSession()).send("SystemInfo.getProcessInfo");
  const statuses = processInfo
    .filter(({ type }) => type === "renderer")
    .map(({ id }) => readFileSync(`/proc/${id}/status`, "utf8"));
  return Math.max(...statuses.map((status) => 1024 * Number(status.match(/RssAnon:\s*(\d+)/)?.[1])));
}

test("a store with a million keys", async (t) => {
  const server = await startServer(t, "--in-memory");
  await server.fill(1_000_000, keyOf);

  await t.test("the keyboard responds while a folder opens, and a new search cancels the request", () =>
    inTab(server, {}, async (page) => {
      // The request for the folder is never answered.
      const isFolder = (/** @type {URL} */ url) => url.searchParams.get("prefix_b64") === encode("big/");
      await page.route(isFolder, () => {});
      await page.getByRole("link", { name: "big/" }).click();
      await sees(page, "Loading…");
      const cancelled = page.waitForEvent("requestfailed", (request) => isFolder(new URL(request.url())));
      await page.keyboard.press("/");
      await page.keyboard.insertText("big/99999");
      await cancelled;
      await eventually(async () =>
        assert.deepEqual(
          await listed(page),
          [...Array(10).keys()].map((digit) => `99999${digit}`),
        ),
      );
    }),
  );

  await t.test("a filter pauses after a part of the keys, and finds every match once", () =>
    inTab(server, { hash: "#keys?match=*99999" }, async (page) => {
      await sees(page, /Searched about 5\d\d,\d{3} keys so far/);
      assert.ok((await listed(page)).length < 10);
      const foot = page.locator(".foot");
      while (await button(page, "Search further").count()) {
        const progress = await page.getByText("Searched about").textContent();
        await button(page, "Search further").click();
        await page.getByText(String(progress)).waitFor({ state: "detached" });
        await foot.getByText("Loading…").waitFor({ state: "detached" });
      }
      assert.deepEqual(
        (await listed(page)).sort(),
        [...Array(10).keys()].map((digit) => `big/${digit}99999`),
      );
    }),
  );

  await t.test("a folder's keys are counted in steps", async () => {
    await server.set("big/one-more", "x");
    await inTab(server, { hash: `#keys?prefix=${encode("big/")}` }, async (page) => {
      await button(page, "Delete folder").click();
      await button(page, "Count further").waitFor();
      await sees(page, "The folder has at least");
      await button(page, "Count further").click();
      await sees(page, "The folder has 1,000,001 keys");
    });
  });

  await t.test("only visible rows exist, and the tab stays small after 1,000 keys", () =>
    inTab(server, {}, async (page) => {
      await page.getByRole("link", { name: "big/" }).click();
      await sees(page, "200+ shown");
      await button(page, "More").click();
      await sees(page, "400+ shown");
      await page.locator(".rows a").first().press("End");
      await page.locator(":focus", { hasText: "000399" }).waitFor();
      assert.ok((await listed(page)).length < 50);

      await page.evaluate(
        async (hashes) => {
          for (const [index, hash] of hashes.entries()) {
            location.hash = hash;
            await new Promise((resolve) => {
              const observer = new MutationObserver(
                () => document.querySelector("textarea")?.value === String(index) && resolve(observer.disconnect()),
              );
              observer.observe(document.body, { childList: true, subtree: true });
            });
          }
        },
        Array.from({ length: 1000 }, (_, index) => `#keys/${encode(keyOf(index))}`),
      );
      const session = await page.context().newCDPSession(page);
      await eventually(async () => {
        await session.send("HeapProfiler.collectGarbage");
        const bytes = await tabBytes();
        assert.ok(bytes > 0 && bytes < TAB_BYTES_MAX, `the tab uses ${bytes} bytes`);
        t.diagnostic(`the tab uses ${Math.round(bytes / 1e6)} MB`);
      });
    }),
  );
});
