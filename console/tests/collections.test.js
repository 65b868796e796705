// The console shows collections as text, in pages, and never edits them as strings.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, editor, go, keyHash, region, sees } from "./support/browser.js";
import { startServer } from "./support/server.js";
import { inTab } from "./support/suite.js";

/**
 * @param {import("./support/server.js").Server} server
 * @param {string} key
 * @param {string} type
 * @param {Api.Member[]} members
 */
const add = (server, key, type, members) =>
  server.request(`add/${key}`, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ type, members }),
  });

/** The console learns that a key holds a collection from the 409 response to reading it as a string. */
const failures = /409/;

test("every type is listed and shown as text", async (t) => {
  const server = await startServer(t);
  const markup = "<img src=x onerror=alert(1)>";
  /** @type {[string, Api.Member, string[]][]} */
  const cases = [
    ["hash", { field: markup, value_b64: "/wA=" }, [markup, "\\xff\\x00", ""]],
    ["list", { value: markup }, [markup]],
    ["set", { value: "a\nb" }, ["a\\nb"]],
    ["stream", { id: "5-1", fields: [{ field: "f", value: markup }] }, ["5-1", `f=${markup}`]],
    ["zset", { value: "ada", score: "-inf" }, ["ada", "-inf"]],
  ];
  for (const [type, member] of cases) await add(server, `my-${type}`, type, [member]);
  await inTab(server, { failures }, async (page) => {
    for (const [type, , cells] of cases) {
      await go(page, keyHash(`my-${type}`));
      await sees(region(page, "Members"), cells[0]);
      assert.deepEqual(await region(page, "Members").getByRole("cell").allTextContents(), cells);
      await sees(page.locator(".rows"), new RegExp(`^${type}, `));
      const controls = [editor(page), button(page, "Replace"), button(page, "Save"), page.locator(".value img")];
      assert.deepEqual(await Promise.all(controls.map((control) => control.count())), [0, 0, 0, 0]);
    }
  });
});

test("a long list is shown in pages, and can be compared and deleted", async (t) => {
  const server = await startServer(t, "--history", "3");
  const jobs = Array.from({ length: 250 }, (_, index) => ({ value: `job ${index}` }));
  const { revision } = await (await add(server, "jobs", "list", jobs)).json();
  await server.request("pop/jobs", { method: "POST" });
  await inTab(server, { hash: keyHash("jobs"), failures }, async (page) => {
    await sees(page, "1 to 100 of 249 members");
    await button(page, "Next").click();
    await sees(page, "101 to 200 of");
    await button(page, "Next").click();
    await sees(region(page, "Members"), "job 249");
    assert.ok(await button(page, "Next").isDisabled());
    await button(page, "Previous").click();
    await sees(region(page, "Members"), "job 101");

    await page.getByRole("link", { name: `Compare revision ${revision}` }).click();
    await sees(page.locator("del"), "job 0");
    await page.getByRole("link", { name: "Close" }).click();
    await button(page, "Delete").click();
    await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
    await sees(page, "This key does not exist.");
  });
  assert.deepEqual(await server.keys(), []);
});

test("the live view shows the edits of collections", async (t) => {
  const server = await startServer(t);
  await inTab(server, { hash: "#live" }, async (page) => {
    await sees(page, "Watching");
    await add(server, "user", "hash", [{ field: "name", value: "<b>Ada</b>" }]);
    await sees(region(page, "Changes"), "hash: put name <b>Ada</b>");
  });
});
