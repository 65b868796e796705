// Concurrent changes are never overwritten unnoticed, and old versions can be restored.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, chooseFile, editor, go, keyHash, region, sees } from "./support/browser.js";
import { eventually, startServer } from "./support/server.js";
import { inTab } from "./support/suite.js";

/**
 * @param {import("playwright-core").Page} page
 * @param {string} text
 */
async function save(page, text) {
  await editor(page).fill(text);
  await button(page, "Save").click();
}

test("two tabs that change one key both see the other's change", async (t) => {
  const server = await startServer(t);
  await server.set("shared", "same\noriginal");
  const options = { hash: keyHash("shared"), failures: /412/ };
  await inTab(server, options, (first) =>
    inTab(server, options, async (second) => {
      await editor(second).waitFor();
      await save(first, "same\nfirst");
      await sees(first, "Saved.");
      await save(second, "same\nsecond");
      await sees(region(second, "Their version"), "first");
      assert.deepEqual(await second.locator("del, ins").allTextContents(), ["first", "second"]);
      assert.equal(String(await server.get("shared")), "same\nfirst");

      // Overwriting is conditional too.
      await server.set("shared", "third");
      await button(second, "Overwrite with mine").click();
      await sees(region(second, "Their version"), "third");
      await button(second, "Overwrite with mine").click();
      await sees(second, "Saved.");
      assert.equal(String(await server.get("shared")), "same\nsecond");

      await save(first, "late");
      await button(first, "Use their version").click();
      assert.equal(await editor(first).inputValue(), "same\nsecond");
    }),
  );
});

test("a conflict can be merged in the editor, and invalid JSON is saved with a warning", async (t) => {
  const server = await startServer(t);
  const json = { "Content-Type": "application/json" };
  await server.set("key", "[]", json);
  await inTab(server, { hash: keyHash("key"), failures: /412/ }, async (page) => {
    await editor(page).waitFor();
    await server.set("key", '["theirs"]', json);
    await save(page, '["mine"]');
    await button(page, "Back to the editor").click();
    assert.equal(await editor(page).inputValue(), '["mine"]');
    assert.equal(await region(page, "Their version").textContent(), '["theirs"]');
    assert.equal(await page.getByText("Not valid JSON").count(), 0);
    await save(page, '["mine" "theirs"]');
    await sees(page, "Saved.");
    await sees(page, "Not valid JSON");
    assert.equal(String(await server.get("key")), '["mine" "theirs"]');
  });
});

test("delete, expiry, replace, restore and create do not override an unseen change", async (t) => {
  const server = await startServer(t, "--history", "5");
  await server.set("key", "old");
  await server.set("key", "seen");
  await inTab(server, { hash: keyHash("key"), failures: /412/ }, async (page) => {
    await page.getByRole("link", { name: "Compare revision 1" }).waitFor();
    await server.set("key", "unseen");
    for (const [open, submit] of [
      ["Delete", "Delete"],
      ["Expiry", "Set expiry"],
      ["Replace", "Replace"],
      ["New key", "Create"],
    ]) {
      await button(page, open).click();
      if (open === "Replace") await chooseFile(page, "file");
      if (open === "New key") await page.getByRole("textbox", { name: "Key", exact: true }).fill("key");
      await button(page, submit).click();
      await sees(page.getByRole("dialog"), /Someone else has changed|already exists/);
      await button(page, "Cancel").click();
    }
    await page.getByRole("link", { name: "Compare revision 1" }).click();
    await button(page, "Restore revision 1").click();
    await sees(page, "Someone else has changed");
    assert.equal((await server.json("history/key")).items.length, 3);
  });
});

test("a draft survives navigation, and is still checked against the version that it started from", async (t) => {
  const server = await startServer(t);
  await server.set("key", "original");
  await inTab(server, { hash: keyHash("key"), failures: /412|404/ }, async (page) => {
    await editor(page).fill("draft");
    await go(page, "#server");
    await sees(page, "standalone");
    await server.kvcli("delete", "key");
    await page.goBack();
    assert.equal(await editor(page).inputValue(), "draft");
    await button(page, "Save").click();
    await sees(page, "deleted or has expired");
    await button(page, "Discard my changes").waitFor();
    await button(page, "Back to the editor").click();
    await button(page, "Save").click();
    await button(page, "Overwrite with mine").click();
    await sees(page, "Saved.");
    assert.equal(String(await server.get("key")), "draft");
  });
});

test("a deleted key and an old version can be restored", async (t) => {
  const server = await startServer(t, "--history", "5");
  await server.set("key", "a\nold\nb\nc");
  await server.set("key", "a\nb\nc\nnew");
  await inTab(server, { hash: keyHash("key") }, async (page) => {
    await button(page, "Delete").click();
    await button(page, "Delete").click();
    await sees(page, "This key does not exist.");
    assert.deepEqual(await server.keys(), []);
    await button(page, "Restore").click();
    assert.equal(await editor(page).inputValue(), "a\nb\nc\nnew");

    await page.getByRole("link", { name: "Compare revision 1" }).click();
    await eventually(async () => assert.deepEqual(await page.locator("del, ins").allTextContents(), ["old", "new"]));
    await button(page, "Restore revision 1").click();
    assert.equal(await editor(page).inputValue(), "a\nold\nb\nc");
    assert.equal(String(await server.get("key")), "a\nold\nb\nc");
  });
});

test("when the server is gone, the page says so, keeps the input and reconnects", async (t) => {
  const server = await startServer(t, "--fsync", "always");
  await server.set("key", "original");
  await inTab(server, { hash: keyHash("key"), failures: /net::ERR_|503/ }, async (page) => {
    await editor(page).fill("typed");
    await server.kill();
    await sees(page, /has not responded since \d\d:\d\d:\d\d/);
    await button(page, "Save").click();
    await sees(page, "The server did not respond.");
    await server.start();
    await page.locator(".banner").waitFor({ state: "detached" });
    await button(page, "Save").click();
    await sees(page, "Saved.");
    assert.equal(String(await server.get("key")), "typed");
  });
});
