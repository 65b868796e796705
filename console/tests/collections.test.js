// The console shows collections as text, in pages, and never edits them as strings.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, editor, keyHash, region, sees } from "./support/browser.js";
import { add, clickInRow, open, rows, send, shows, startsWith } from "./support/members.js";
import { review } from "./support/review.js";
import { eventually, startServer, startWithTokens } from "./support/server.js";
import { inTab } from "./support/suite.js";

test("every type is listed and shown as text", async (t) => {
  const server = await startServer(t);
  const markup = "<img src=x onerror=alert(1)>";
  /** @type {[string, Api.Member, string[]][]} */
  const cases = [
    ["hash", { field: markup, value_b64: "/wA=" }, [markup, "\\xff\\x00"]],
    ["list", { value: markup }, ["0", markup]],
    ["set", { value: "a\nb" }, ["a\\nb"]],
    ["stream", { id: "5-1", fields: [{ field: markup, value: markup }] }, ["5-1", markup]],
    ["zset", { value: "ada", score: "-inf" }, ["0", "ada", "-inf"]],
  ];
  for (const [type, member] of cases) await add(server, `my-${type}`, type, [member]);
  await inTab(server, {}, async (page) => {
    for (const [type, , cells] of cases) {
      await open(page, `my-${type}`);
      await shows(page, [cells]);
      await sees(page.locator(".rows"), new RegExp(`^${type}, `));
      await clickInRow(page, cells[0], type === "stream" ? "View" : "Edit");
      await page.getByRole("dialog").waitFor();
      const controls = [editor(page), button(page, "Replace"), page.locator(".value img")];
      assert.deepEqual(await Promise.all(controls.map((control) => control.count())), [0, 0, 0]);
      await page.keyboard.press("Escape");
    }
  });
});

test("a long list is shown in pages, and can be compared and deleted", async (t) => {
  const server = await startServer(t, "--history", "3");
  const jobs = Array.from({ length: 250 }, (_, index) => ({ value: `job ${index}` }));
  const { revision } = await (await add(server, "jobs", "list", jobs)).json();
  await server.request("pop/jobs", { method: "POST" });
  await inTab(server, { hash: keyHash("jobs") }, async (page) => {
    await sees(page, "1 to 100 of 249 elements");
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

test("members can be searched and reversed", async (t) => {
  const server = await startServer(t);
  const numbers = [...Array(250).keys()];
  await add(
    server,
    "jobs",
    "list",
    numbers.map((number) => ({ value: `Job ${number}` })),
  );
  await send(server, "ZADD", "scores", 1, "ada", 3, "cy", 2, "adam");
  await send(server, "HSET", "user", "name", "Ada", "city", "Zürich", "age", "36");
  await add(server, "user", "hash", [{ field: "photo", value_b64: "Af8C" }]);
  await inTab(server, {}, async (page) => {
    const search = page.getByRole("searchbox");
    await open(page, "jobs");
    await page.getByLabel("Order").selectOption("End first");
    await startsWith(page, [
      ["249", "Job 249"],
      ["248", "Job 248"],
    ]);
    await page.getByLabel("Index").fill("7");
    await button(page, "Go").click();
    await sees(page, "243 to 250 of 250 elements");
    await startsWith(page, [["7", "Job 7"]]);
    await search.fill("job");
    await sees(page, "Matches 1 to 100.");
    await button(page, "Next").click();
    await startsWith(page, [["149", "Job 149"]]);
    await search.fill("b 1*99");
    await shows(page, [["199", "Job 199"]]);

    await open(page, "scores");
    await page.getByLabel("Order").selectOption("Highest first");
    await shows(page, [
      ["2", "cy", "3"],
      ["1", "adam", "2"],
      ["0", "ada", "1"],
    ]);
    await search.fill("ada");
    await sees(page, "2 matches in 3 members");
    await shows(page, [
      ["0", "ada", "1"],
      ["1", "adam", "2"],
    ]);

    await open(page, "user");
    await startsWith(page, [
      ["age", "36"],
      ["city", "Zürich"],
    ]);
    await page.getByLabel("Order").selectOption("Z to A");
    await startsWith(page, [
      ["photo", "\\x01\\xff\\x02"],
      ["name", "Ada"],
    ]);
    await search.fill("ZÜR");
    await shows(page, [["city", "Zürich"]]);
    await search.fill("\\xff");
    await shows(page, [["photo", "\\x01\\xff\\x02"]]);
    await search.fill("\\q");
    await sees(page, "Invalid escape");
    await search.fill("absent");
    await sees(page, "No matches.");
  });
});

test("the table fills its panel, and a long value leaves the other columns alone", async (t) => {
  const server = await startServer(t, "--history", "3");
  const fields = Array.from({ length: 60 }, (_, index) => ({ field: `preference:${index}`, value: `choice ${index}` }));
  const biography = JSON.stringify({ text: "Lorem ipsum dolor sit amet. ".repeat(75) });
  const session = { field: "active_session", value: "7f3a", expires_at_ms: Date.now() + 86_400_000 };
  await add(server, "user", "hash", [...fields, { field: "biography", value: biography }, session]);
  await add(
    server,
    "scores",
    "zset",
    [...fields, { value: biography }].map(({ value }, index) => ({ value, score: 5000 - index * 7.5 })),
  );
  await inTab(server, { context: { viewport: { width: 1280, height: 1000 } } }, async (page) => {
    await open(page, "user");
    const panel = await region(page, "Members").evaluate((element) => ({
      height: element.clientHeight,
      overflow: element.scrollWidth - element.clientWidth,
      rowHeights: new Set(Array.from(element.querySelectorAll("tbody tr"), (row) => row.clientHeight)).size,
      cutNames: Array.from(element.querySelectorAll("td:first-child code")).filter((name) => name.scrollWidth > name.clientWidth)
        .length,
    }));
    assert.ok(panel.height > 650, `the table is ${panel.height} pixels high`);
    assert.deepEqual(panel, { height: panel.height, overflow: 0, rowHeights: 1, cutNames: 0 });

    await review(page, "hash");
    await clickInRow(page, "biography", "Edit");
    await send(server, "HSET", "user", "biography", "Mathematician");
    await button(page, "Save").click();
    await region(page, "Their value").waitFor();
    await review(page, "hash-conflict");
    await button(page, "Cancel").click();
    await open(page, "scores");
    await review(page, "sorted-set");
  });
});

test("a token that can only read sees everything, but no controls that write", async (t) => {
  const server = await startWithTokens(t);
  const long = "x".repeat(5000);
  await send(server, "HSET", "app:hash", "long", long);
  await send(server, "SADD", "app:set", "a");
  await send(server, "RPUSH", "app:list", "a");
  await send(server, "ZADD", "app:zset", 1, "a");
  await send(server, "XADD", "app:stream", "1-1", "a", "b");
  await send(server, "XGROUP", "CREATE", "app:stream", "mail", 0);
  await send(server, "XREADGROUP", "GROUP", "mail", "worker", "STREAMS", "app:stream", ">");
  const token = await server.kvd("token", "create", "reader", "--read=app:");
  await inTab(server, { token }, async (page) => {
    const buttons = async () => (await page.locator(".content button").allTextContents()).join();
    for (const type of ["set", "list", "zset", "hash"]) {
      await open(page, `app:${type}`);
      assert.equal(await buttons(), "Reload,View,Previous,Next");
    }
    await button(page, "View").click();
    assert.equal(await page.getByRole("dialog").getByRole("region", { name: "Value" }).textContent(), long);
    await button(page, "Close").click();

    await open(page, "app:stream");
    assert.equal(await buttons(), "Entries,Groups,Reload,View,Previous,Next");
    await button(page, "Groups").click();
    await eventually(async () => assert.equal((await rows(page, "Groups")).length, 3));
    assert.equal(await buttons(), "Entries,Groups,Reload,View");
  });
});
