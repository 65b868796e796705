// Folders, search, databases, unusual keys and the keyboard.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, editor, go, keyHash, listed, sees } from "./support/browser.js";
import { eventually, startServer } from "./support/server.js";
import { inTab } from "./support/suite.js";

/**
 * @param {import("playwright-core").Page} page
 * @param {string[]} names
 */
const lists = (page, names) => eventually(async () => assert.deepEqual(await listed(page), names));

test("unusual keys are created, found, saved and copied for kvcli unchanged", async (t) => {
  const server = await startServer(t);
  /** @type {[string | Buffer, string][]} */
  const cases = [
    ["a//b", "a//b"],
    ["..", ".."],
    ["a b ", "a b\\x20"],
    [Buffer.from([0, 0xff]), "\\x00\\xff"],
    ["<img src=x onerror=alert(1)>", "<img src\\=x onerror\\=alert(1)>"],
    ["\ufeff%2F?#+ é\u202e\\,\r\n", "\\xef\\xbb\\xbf%2F?#+ é\\xe2\\x80\\xae\\\\\\,\\x0d\\n"],
    ["k".repeat(60_000), "k".repeat(60_000)],
    ["", ""],
  ];
  await inTab(server, { context: { permissions: ["clipboard-read", "clipboard-write"] } }, async (page) => {
    await sees(page, "kvcli set greeting=hello");
    for (const [key, escaped] of cases) {
      await button(page, "New key").click();
      await page.getByRole("textbox", { name: "Key", exact: true }).fill(escaped);
      await page.getByRole("textbox", { name: "Value" }).fill("created");
      await button(page, "Create").click();
      await eventually(async () => assert.equal(await page.locator("h1").textContent(), escaped || "(empty key)"));
      assert.equal(String(await server.get(key)), "created");

      await go(page, "#keys");
      await sees(page, "Select a key");
      await page.getByLabel("Key prefix").fill(escaped);
      await page.keyboard.press("Enter");
      await page.locator(".rows a:focus").press("Enter");
      await editor(page).fill("saved");
      await button(page, "Save").click();
      await sees(page, "Saved.");
      assert.equal(String(await server.get(key)), "saved");
      if (!escaped) continue;
      await button(page, "Copy").click();
      await sees(page, "Copied.");
      const copied = await page.evaluate(() => navigator.clipboard.readText());
      assert.equal(String(await server.kvcli("get", "--escapes", copied)), "saved");
    }
    assert.equal((await server.json("stats")).keys, cases.length);
    assert.equal(await page.locator("img").count(), 0);
  });
});

test("folders, search and databases have URLs, and Back works", async (t) => {
  const server = await startServer(t);
  for (const key of ["a", "app/", "app/config/x", "app/name", "user:1", "user:2"]) await server.set(key, key);
  await server.set("a", "in database 3", {}, 3);
  await inTab(server, {}, async (page) => {
    await lists(page, ["a", "app/", "user:1", "user:2"]);
    await page.getByRole("link", { name: "app/" }).click();
    await lists(page, ["(the folder's own key)", "config/", "name"]);
    await page.getByRole("link", { name: "name" }).click();
    await page.waitForURL(`**/${keyHash("app/name")}`);
    await page.reload();
    assert.equal(await editor(page).inputValue(), "app/name");
    await page.goBack();
    await page.goBack();
    await page.getByLabel("Folder separator").selectOption(":");
    await lists(page, ["a", "app/", "app/config/x", "app/name", "user:"]);
    await page.getByLabel("Key prefix").fill("app/n");
    await lists(page, ["app/name"]);
    await page.getByLabel("Key prefix").fill("\\q");
    await sees(page, "Invalid escape");

    await page.getByLabel("Database").selectOption({ label: "db 3 (1)" });
    await lists(page, ["a"]);
    await page.locator(".rows a").click();
    await editor(page).fill("changed");
    await button(page, "Save").click();
    await sees(page, "Saved.");
    assert.deepEqual([String(await server.get("a", 3)), String(await server.get("a"))], ["changed", "a"]);

    await go(page, "#nonsense/%%%?db=99&prefix=A");
    await sees(page, "Server");
    await go(page, "#keys/%%%?db=99&prefix=A&compare=x&delimiter=x");
    await lists(page, ["a", "app/", "app/config/x", "app/name", "user:"]);
  });
});

test("deleting a folder shows the number of its keys, and requires its name", async (t) => {
  const server = await startServer(t);
  for (const key of ["logs/a", "logs/b/c", "logs2"]) await server.set(key, "x");
  await inTab(server, { hash: keyHash("logs/a") }, async (page) => {
    await button(page, "Delete folder").click();
    await sees(page, "The folder has 2 keys");
    await page.getByLabel("Type logs/ to confirm").fill("logs");
    await page.keyboard.press("Enter");
    await sees(page, "does not match");
    assert.equal((await server.keys()).length, 3);
    await page.getByLabel("Type logs/ to confirm").fill("logs/");
    await page.keyboard.press("Enter");
    await lists(page, ["logs2"]);
    await sees(page, "Deleted 2 keys from logs/");
    assert.deepEqual(await server.keys(), ["logs2"]);
    assert.equal(await button(page, "Delete folder").count(), 0, "an empty prefix must not select every key");
  });
});

test("everything works with the keyboard alone", async (t) => {
  const server = await startServer(t);
  for (const key of ["a", "dir/one", "dir/two"]) await server.set(key, key);
  await inTab(server, { failures: /404/ }, async (page) => {
    const { keyboard } = page;
    const focused = (/** @type {string} */ text) => page.locator(":focus", { hasText: text }).waitFor();
    const tabTo = async (/** @type {string} */ name) => {
      await button(page, name).waitFor();
      await eventually(async () => {
        await keyboard.press("Tab");
        assert.ok(await button(page, name).evaluate((element) => element.matches(":focus-visible")));
      });
      await keyboard.press("Enter");
    };
    await lists(page, ["a", "dir/"]);
    await keyboard.press("/");
    await keyboard.type("di\n");
    await focused("dir/");
    await keyboard.press("Enter");
    await focused("one");
    await keyboard.press("ArrowDown");
    await focused("two");
    await keyboard.press("Enter");
    await editor(page).waitFor();
    await keyboard.press("e");
    await page.locator("textarea:focus").waitFor();
    await keyboard.press("Control+a");
    await keyboard.type("/e1?n");
    await keyboard.press("Control+s");
    await sees(page, "Saved.");
    assert.equal(String(await server.get("dir/two")), "/e1?n");

    await tabTo("Delete");
    await tabTo("Delete");
    await sees(page, "This key does not exist.");
    await keyboard.press("n");
    await page.locator("dialog input:focus").waitFor();
    await keyboard.type("two");
    await keyboard.press("Tab");
    await keyboard.type("value");
    await tabTo("Create");
    await editor(page).waitFor();
    assert.deepEqual(await server.keys(), ["a", "dir/one", "dir/two"]);

    await keyboard.press("?");
    await sees(page, "Search by prefix");
    await keyboard.press("Escape");
    await page.getByRole("dialog").waitFor({ state: "detached" });
    await keyboard.press("Escape");
    await sees(page, "Select a key");
    await keyboard.press("Escape");
    await lists(page, ["a", "dir/"]);
    await keyboard.press("4");
    await tabTo("Take a snapshot");
    await sees(page, "The snapshot is complete.");
  });
});

test("without a clipboard, Copy selects the key", async (t) => {
  const server = await startServer(t);
  await server.set("a=b", "x");
  await inTab(server, { hash: keyHash("a=b") }, async (page) => {
    await page.evaluate(() => Reflect.deleteProperty(Navigator.prototype, "clipboard"));
    await button(page, "Copy").click();
    await sees(page, "Press Ctrl C");
    assert.equal(await page.evaluate(() => String(getSelection())), "a\\=b");
  });
});
