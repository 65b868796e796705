// Filtering the key list by pattern and type, and renaming keys.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, editor, go, keyHash, listed, sees } from "./support/browser.js";
import { review } from "./support/review.js";
import { encode, eventually, startCluster, startServer, startWithTokens } from "./support/server.js";
import { inTab } from "./support/suite.js";

/** @typedef {import("playwright-core").Page} Page */

/**
 * @param {Page} page
 * @param {string[]} names
 */
const lists = (page, names) => eventually(async () => assert.deepEqual(await listed(page), names));

/**
 * @param {Page} page
 * @param {string} pattern
 */
async function filter(page, pattern) {
  await page.getByLabel("Key pattern").fill(pattern);
  await page.keyboard.press("Enter");
}

/**
 * @param {Page} page
 * @param {string} name
 */
async function rename(page, name) {
  await page.getByLabel("New name").fill(name);
  await page.keyboard.press("Enter");
}

/**
 * @param {import("./support/server.js").Server} server
 * @param {string} key
 */
const addHash = (server, key) =>
  server.request(`add64/${encode(key)}`, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ type: "hash", members: [{ field: "name", value: "Ada" }] }),
  });

test("keys are filtered by pattern and type below the prefix", async (t) => {
  const server = await startServer(t);
  for (const key of ["user/1/name", "user/2/name", "user/2/mail", "a*[b]/1", "axb/1", "<b>é</b>"]) await server.set(key, key);
  await server.set(Buffer.from([0xff, 0x2a]), "binary", { "Kvd-TTL": "2d" });
  await addHash(server, "user/3");
  await inTab(server, {}, async (page) => {
    /** @type {[string, string[]][]} */
    const cases = [
      ["*/name", ["user/1/name", "user/2/name"]],
      ["user/[2-3]*", ["user/2/mail", "user/2/name", "user/3"]],
      ["a\\**", ["a*[b]/1"]],
      ["*é*", ["<b>é</b>"]],
      ["\\xff\\x2a", ["\\xff*"]],
    ];
    for (const [pattern, names] of cases) {
      await filter(page, pattern);
      await lists(page, names);
    }
    await sees(page.locator(".rows"), "2 d");
    await filter(page, "name");
    await sees(page, "To find a part of a key, use *name*");

    await go(page, `#keys?prefix=${encode("a*[b]/")}&match=%3F`);
    await lists(page, ["1"]);
    assert.equal(await button(page, "Delete folder").count(), 0);

    await go(page, `#keys?prefix=${encode("user/")}`);
    await lists(page, ["1/", "2/", "3"]);
    await page.getByLabel("Filter by type").selectOption("Hashes");
    await lists(page, ["3"]);
    await page.getByLabel("Filter by type").selectOption("Strings");
    await filter(page, "2*");
    await page.getByRole("link", { name: "2/name" }).click();
    await editor(page).waitFor();
    await page.reload();
    await lists(page, ["2/mail", "2/name"]);
    assert.equal(await page.getByLabel("Key pattern").inputValue(), "2*");
    await editor(page).waitFor();
    await review(page, "filter");

    await button(page, "Delete").click();
    await button(page, "Delete").click();
    await lists(page, ["2/mail"]);
    await page.getByLabel("Key pattern").fill("");
    await lists(page, ["1/name", "2/mail"]);
  });
});

test("a token filters and renames only within its prefixes", async (t) => {
  const server = await startWithTokens(t);
  for (const key of ["jobs/1", "secret/1"]) await server.set(key, "x");
  const token = await server.kvd("token", "create", "jobs", "--write=jobs/");
  await inTab(server, { token, failures: /403/ }, async (page) => {
    await filter(page, "*1");
    await sees(page, "Your token can search only its own folders");
    await filter(page, "jobs/*");
    await page.getByRole("link", { name: "jobs/1" }).click();
    await button(page, "Rename").click();
    await rename(page, "secret/2");
    await page.locator("dialog .bad").waitFor();
    assert.deepEqual(await server.keys(), ["jobs/1", "secret/1"]);
  });
});

test("a rename keeps the value and the expiry, and overwrites nothing", async (t) => {
  const server = await startServer(t);
  await server.set("old", "mine", { "Kvd-TTL": "2d", "Content-Type": "text/x-kept" });
  await server.set("taken", "theirs");
  await inTab(server, { hash: keyHash("old"), failures: /412/ }, async (page) => {
    await editor(page).fill("unsaved");
    await button(page, "Rename").click();
    await sees(page, "Save or discard your changes first.");
    await button(page, "Close").click();
    await button(page, "Discard changes").click();
    await button(page, "Reload").waitFor();

    await button(page, "Rename").click();
    const rejected = { old: "already has this name", "": "Enter the new name", "\\q": "Invalid escape", taken: "already exists" };
    for (const [name, error] of Object.entries(rejected)) {
      await rename(page, name);
      await sees(page, error);
    }
    assert.deepEqual([String(await server.get("old")), String(await server.get("taken"))], ["mine", "theirs"]);
    await review(page, "rename");

    await rename(page, "new/a+b \\xff");
    await lists(page, ["a+b \\xff"]);
    assert.equal(await editor(page).inputValue(), "mine");
    await sees(page, "text/x-kept");
    await sees(page.locator(".heading"), "2 d");
    assert.equal((await server.json("stats")).keys, 2);
  });
});

test("filters, counts and renames cover all partitions", async (t) => {
  const [first, second] = await startCluster(t, "--partitions=4");
  await first.fill(450, (index) => `dir/${index}`);
  await addHash(first, "{a}old");
  await inTab(second, { hash: "#keys?match=dir/*", failures: /409/ }, async (page) => {
    for (const shown of ["200+", "400+"]) {
      await sees(page, `${shown} shown`);
      await button(page, "Search further").click();
    }
    await sees(page, "450 shown");

    await go(page, keyHash("dir/7"));
    await button(page, "Rename").click();
    await rename(page, "moved");
    await page.getByRole("heading", { name: "moved" }).waitFor();
    assert.equal(String(await first.get("moved")), "7");

    await go(page, `#keys?prefix=${encode("dir/")}`);
    await button(page, "Delete folder").click();
    await sees(page, "The folder has 449 keys");
    await button(page, "Cancel").click();

    await go(page, keyHash("{a}old"));
    await button(page, "Rename").click();
    await rename(page, "{b}new");
    await sees(page.locator("dialog .bad"), /partition/);
    await rename(page, "{a}new");
    await lists(page, ["dir/", "moved", "{a}new"]);
  });
});
