// Every view is accessible and fits in the light, dark and narrow layouts.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, editor, go, keyHash, region, sees, signIn } from "./support/browser.js";
import { review } from "./support/review.js";
import { encode, startServer, startWithTokens } from "./support/server.js";
import { LABEL_KEY, fillShop, order } from "./support/shop.js";
import { inTab } from "./support/suite.js";

test("every view is accessible in every layout", async (t) => {
  const server = await startWithTokens(t, "--history", "5", "--set", "memory.max=1GiB");
  const key = "orders/2026-12/1009";
  await inTab(server, { failures: /401|412/ }, async (page) => {
    await sees(page, "requires a token");
    await review(page, "sign-in");
    await signIn(page, server.token);
    await sees(page, "This database is empty");
    await review(page, "empty");

    await go(page, "#live");
    await sees(page, "Watching");
    await fillShop(server);
    await server.kvcli("delete", "orders/2026-12/1004");
    await page.getByRole("link", { name: "orders/2026-12/lock" }).waitFor();
    await review(page, "live");

    await go(page, `#keys?prefix=${encode("orders/2026-12/")}`);
    await button(page, "Delete folder").waitFor();
    await review(page, "list");
    await button(page, "Delete folder").click();
    await sees(page, "The folder has");
    await review(page, "delete-folder");
    await button(page, "Cancel").click();
    await button(page, "New key").click();
    await review(page, "new-key");
    await button(page, "Cancel").click();
    await go(page, keyHash(LABEL_KEY));
    await region(page, "Hex").waitFor();
    await review(page, "hex");
    await server.set(
      "orders/2026-12/receipt.png",
      await page.screenshot({ caret: "initial", clip: { x: 0, y: 0, width: 380, height: 300 } }),
      { "Content-Type": "image/png" },
    );
    await go(page, keyHash("orders/2026-12/receipt.png"));
    await page.getByRole("img", { name: "The stored image" }).waitFor();
    await review(page, "image");
    await go(page, keyHash(key));
    await editor(page).waitFor();
    await sees(region(page, "Versions"), "Compare");
    await review(page, "keys");
    await editor(page).fill(order(1009, "cancelled"));
    await server.set(key, order(1009, "shipped"));
    await button(page, "Save").click();
    await region(page, "Their version").waitFor();
    await review(page, "conflict");

    await page.setViewportSize({ width: 360, height: 740 });
    assert.ok(await region(page, "Keys").isHidden(), "the value covers the list");
    await page.getByRole("link", { name: "Back to the list" }).click();
    await region(page, "Keys").waitFor();

    await go(page, "#overview");
    await sees(page, "sampled over");
    await review(page, "overview");
    await go(page, "#server");
    await sees(page, "memory.max");
    await review(page, "server");

    // This is the narrowest window in which the header has one row.
    await page.setViewportSize({ width: 701, height: 740 });
    assert.equal(await page.locator("header").evaluate((header) => header.scrollWidth - header.clientWidth), 0);
  });
});

test("the key list shows long names if the window is wide enough", async (t) => {
  const server = await startServer(t);
  const key = "session-eu-central-1-3f2b8c1e-7a4d-4e9b-b6c5-0d1e2f3a4b5c-refresh-token";
  await server.set(key, "value");
  await server.set("short", "value");
  await inTab(server, { hash: "#keys" }, async (page) => {
    const name = page.locator(".rows .key").first();
    const isTruncated = () => name.evaluate((element) => element.scrollWidth > element.clientWidth);
    assert.equal(await isTruncated(), false);
    await review(page, "long-names");

    await name.click();
    await editor(page).waitFor();
    assert.equal(await isTruncated(), true, "the open value keeps its width");
    await page.setViewportSize({ width: 1920, height: 1080 });
    assert.equal(await isTruncated(), false);
  });
});
