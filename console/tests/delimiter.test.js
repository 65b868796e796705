// The console detects whether keys use ":" or "/", and remembers the user's choice.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, editor, go, keyHash, listed, sees } from "./support/browser.js";
import { review } from "./support/review.js";
import { eventually, startServer, startWithTokens } from "./support/server.js";
import { inTab } from "./support/suite.js";

/**
 * @param {import("playwright-core").Page} page
 * @param {string[]} names
 */
const lists = (page, names) => eventually(async () => assert.deepEqual(await listed(page), names));

test("keys with colons open as folders, and each database has its own separator", async (t) => {
  const server = await startServer(t, "--in-memory");
  await server.fill(
    27_000,
    (index) => [`user:${index}:name`, `page:https://shop.test/a/${index}`, `session:${index}`][index % 3],
  );
  await server.set("logs/12:30:00", "x", {}, 1);

  await inTab(server, {}, async (page) => {
    await lists(page, ["page:", "session:", "user:"]);
    assert.equal(await page.getByLabel("Folder separator").inputValue(), ":");
    await review(page, "colons");

    await page.getByLabel("Database").selectOption("1");
    await lists(page, ["logs/"]);
  });

  await inTab(server, { hash: keyHash("user:3:name") }, async (page) => {
    await lists(page, ["name"]);
    assert.equal(await editor(page).inputValue(), "3");
  });
});

test("Refresh detects the separator of keys that arrived later", async (t) => {
  const server = await startServer(t, "--in-memory");
  await inTab(server, {}, async (page) => {
    await sees(page, "This database is empty");
    await server.fill(10, (index) => `job:${index}`);
    await button(page, "Refresh").click();
    await lists(page, ["job:"]);
  });
});

test("the user's choice outlives the tab, and a separator in the URL overrides it", async (t) => {
  const server = await startServer(t, "--in-memory");
  for (const key of ["a:1", "a:2", "b/1"]) await server.set(key, "x");
  await server.set("c:1", "x", {}, 1);

  await inTab(server, {}, async (page) => {
    await lists(page, ["a:", "b/1"]);
    await page.getByLabel("Folder separator").selectOption("/");
    await lists(page, ["a:1", "a:2", "b/"]);

    const other = await page.context().newPage();
    await other.goto(`${server.url}/ui/`);
    await lists(other, ["a:1", "a:2", "b/"]);
    await other.getByLabel("Folder separator").selectOption("No folders");
    await other.close();

    await page.reload();
    await lists(page, ["a:1", "a:2", "b/1"]);
    await go(page, "#keys?delimiter=:");
    await lists(page, ["a:", "b/1"]);
    await go(page, "#keys?db=1");
    await lists(page, ["c:"]);
  });
});

test("a token that is limited to a prefix samples only its own keys", async (t) => {
  const server = await startWithTokens(t);
  for (const key of ["shop:cart:1", "shop:cart:2", "a/1", "a/2", "a/3", "a/4"]) await server.set(key, "x");
  const token = await server.kvd("token", "create", "shop", "--read=shop:");

  await inTab(server, { token }, async (page) => {
    await page.getByRole("link", { name: "shop:" }).click();
    await lists(page, ["cart:"]);
  });
});
