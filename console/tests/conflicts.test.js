// Concurrent changes are never overwritten unnoticed, and old versions can be restored.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, chooseFile, editor, go, keyHash, region, sees } from "./support/browser.js";
import { clickInRow, field, open, send, submit } from "./support/members.js";
import { eventually, startServer } from "./support/server.js";
import { editorTest, inTab } from "./support/suite.js";

/**
 * @param {import("playwright-core").Page} page
 * @param {string} text
 */
async function save(page, text) {
  await editor(page).fill(text);
  await button(page, "Save").click();
}

editorTest("two tabs that change one key both see the other's change", async (server) => {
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

editorTest("a conflict can be merged in the editor, and invalid JSON is saved with a warning", async (server) => {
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

editorTest("delete, expiry, replace, restore and create do not override an unseen change", async (server) => {
  await server.set("key", "old");
  await server.set("key", "seen");
  await inTab(server, { hash: keyHash("key"), failures: /412/ }, async (page) => {
    await page.getByRole("link", { name: "Compare revision" }).last().waitFor();
    await server.set("key", "unseen");
    for (const [opener, confirmation] of [
      ["Delete", "Delete"],
      ["Expiry", "Set expiry"],
      ["Replace", "Replace"],
      ["New key", "Create"],
    ]) {
      await button(page, opener).click();
      if (opener === "Replace") await chooseFile(page, "file");
      if (opener === "New key") await page.getByRole("textbox", { name: "Key", exact: true }).fill("key");
      await button(page, confirmation).click();
      await sees(page.getByRole("dialog"), /Someone else has changed|already exists/);
      await button(page, "Cancel").click();
    }
    await page.getByRole("link", { name: "Compare revision" }).last().click();
    await page.getByRole("button", { name: "Restore revision" }).click();
    await sees(page, "Someone else has changed");
    assert.equal((await server.json("history/key")).items.length, 3);
  });
});

editorTest("a draft survives navigation, and never hides the key's state or a conflict", async (server) => {
  await server.set("key", "original");
  await inTab(server, { hash: keyHash("key"), failures: /412|404/ }, async (page) => {
    /** @param {() => unknown} meanwhile */
    async function leaveAndReturn(meanwhile = () => {}) {
      await go(page, "#server");
      await region(page, "Limits").waitFor();
      await meanwhile();
      await page.goBack();
    }

    await editor(page).fill("draft");
    await leaveAndReturn(() => server.kvcli("delete", "key"));
    await button(page, "Discard my changes").waitFor();
    await button(page, "Back to the editor").click();
    await sees(page, "deleted or has expired");
    await button(page, "Save").click();
    await sees(region(page, "Their version"), "does not exist");

    await leaveAndReturn(() => server.set("key", "created again"));
    await sees(region(page, "Their version"), "created again");
    await button(page, "Back to the editor").click();
    await leaveAndReturn();
    await sees(page, "Saving replaces their version");
    await button(page, "Save").click();
    await sees(page, "Saved.");
    assert.equal(String(await server.get("key")), "draft");
  });
});

editorTest("a second press never resolves a conflict, and a discarded draft can be restored", async (server) => {
  await server.set("key", "original");
  await send(server, "HSET", "hash", "name", "original");
  await inTab(server, { hash: keyHash("key"), failures: /412/ }, async (page) => {
    await editor(page).waitFor();
    await server.set("key", "theirs");
    await save(page, "mine");
    for (const name of ["Use their version", "Overwrite with mine"]) {
      await button(page, name).hover();
      await page.mouse.down({ clickCount: 2 });
      await page.mouse.up({ clickCount: 2 });
    }
    await button(page, "Use their version").click();
    await button(page, "Restore my draft").click();
    await sees(region(page, "Your version"), "mine");
    assert.equal(String(await server.get("key")), "theirs");

    await open(page, "hash");
    await clickInRow(page, "name", "Edit");
    await send(server, "HSET", "hash", "name", "theirs");
    await field(page, "Value").fill("mine");
    await field(page, "Field").press("Enter");
    await sees(region(page, "Their value"), "theirs");
    await page.keyboard.press("Enter");
    await submit(page, "Cancel");

    await clickInRow(page, "name", "Edit");
    await button(page, "Restore my draft").click();
    assert.equal(await field(page, "Value").inputValue(), "mine");
    await submit(page, "Cancel");

    await button(page, "Delete").press("Enter");
    await page.getByRole("dialog").waitFor();
    await page.keyboard.press("Enter");
    await page.getByRole("dialog").waitFor({ state: "detached" });
    assert.equal(await send(server, "HGET", "hash", "name"), "theirs");
  });
});

editorTest("a key that another client has deleted is found by its name, and Reload finds its newest version", async (server) => {
  await server.set("key", "first");
  await server.kvcli("delete", "key");
  await inTab(server, { failures: /404/ }, async (page) => {
    await page.getByLabel("Key prefix").fill("key");
    await page.getByRole("link", { name: "Versions of key" }).click();
    await button(page, "Restore").waitFor();

    await server.set("key", "newest");
    await server.kvcli("delete", "key");
    await button(page, "Reload").click();
    await region(page, "Versions").getByText("Deleted").nth(1).waitFor();
    await button(page, "Restore").click();
    assert.equal(await editor(page).inputValue(), "newest");
  });
});

editorTest("a comparison marks a field that differs beyond the part that is shown", async (server) => {
  for (const end of "ab") await send(server, "HSET", "hash", "same", "1", "long", "x".repeat(1000) + end);
  await inTab(server, { hash: keyHash("hash") }, async (page) => {
    await page.getByRole("link", { name: "Compare revision" }).click();
    await region(page, "Current").waitFor();
    assert.match((await page.locator("del, ins").allTextContents()).join(), /^long\tx+…\t,long\tx+…\t$/);
  });
});

editorTest("a deleted key and an old version can be restored", async (server) => {
  await server.set("key", "a\nold\nb\nc");
  await server.set("key", "a\nb\nc\nnew");
  await inTab(server, { hash: keyHash("key") }, async (page) => {
    await button(page, "Delete").click();
    await button(page, "Delete").click();
    await sees(page, "This key does not exist.");
    assert.deepEqual(await server.keys(), []);
    await button(page, "Restore").click();
    assert.equal(await editor(page).inputValue(), "a\nb\nc\nnew");

    await page.getByRole("link", { name: "Compare revision" }).last().click();
    await eventually(async () => assert.deepEqual(await page.locator("del, ins").allTextContents(), ["old", "new"]));
    await page.getByRole("button", { name: "Restore revision" }).click();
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
