// The console creates and edits collections without changing other bytes, and without overwriting a concurrent change.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, keyHash, region, sees } from "./support/browser.js";
import { add, clickInRow, field, fill, open, send, shows, startsWith, submit } from "./support/members.js";
import { review } from "./support/review.js";
import { startCluster, startServer } from "./support/server.js";
import { inTab } from "./support/suite.js";

/**
 * Submits the dialog, which must show `message` and stay open, and cancels it.
 * @param {import("./support/browser.js").Page} page
 * @param {string} name
 * @param {string} message
 */
async function isRefused(page, name, message) {
  await button(page, name).click();
  await sees(page.getByRole("dialog"), message);
  await button(page, "Cancel").click();
}

test("every type is created with its members and its expiry, but never over an existing key", async (t) => {
  const server = await startServer(t);
  /** @type {[string, Record<string, string>[], string[], unknown][]} */
  const cases = [
    [
      "Hash",
      [
        { Field: "a", Value: "1\n2" },
        { Field: "b", Value: "é" },
      ],
      ["HMGET", "a", "b"],
      ["1\n2", "é"],
    ],
    ["List", [{ Value: "b" }, { Value: "a" }], ["LRANGE", "0", "-1"], ["b", "a"]],
    ["Set", [{ Value: "a" }, { Value: "b" }], ["SMISMEMBER", "a", "b"], [1, 1]],
    [
      "Sorted set",
      [
        { Value: "a", Score: "-inf" },
        { Value: "b", Score: "1.5" },
      ],
      ["ZMSCORE", "a", "b"],
      ["-inf", "1.5"],
    ],
    ["Stream", [{ ID: "7-1", Field: "a", Value: "1" }, { Field: "b" }], ["XRANGE", "-", "+"], [["7-1", ["a", "1", "b", ""]]]],
  ];
  await inTab(server, {}, async (page) => {
    for (const [type, [first, second], [command, ...args], expected] of cases) {
      await button(page, "New key").click();
      await page.getByLabel("Data type").selectOption(type);
      await fill(page, { Key: type, "Expires in": "1h", ...first });
      await page.getByRole("button", { name: "Another" }).click();
      await fill(page, second);
      if (type === "Hash") await review(page, "new-hash");
      await submit(page, "Create");
      await page.getByRole("heading", { name: type, exact: true }).waitFor();
      assert.deepEqual(await send(server, command, type, ...args), expected);
      assert.ok((await send(server, "TTL", type)) > 0);
    }

    /** @type {[Record<string, string>, string][]} */
    const refusals = [
      [{ Key: "Sorted set", Score: "1" }, "This key already exists."],
      [{ Key: "new", Score: "1,5" }, "A score must be a number"],
      [{ Key: "new", Score: "1", "Expires in": "0s" }, "out of range"],
    ];
    for (const [texts, message] of refusals) {
      await button(page, "New key").click();
      await page.getByLabel("Data type").selectOption("Sorted set");
      await fill(page, texts);
      await isRefused(page, "Create", message);
    }
  });
  assert.deepEqual([await send(server, "DBSIZE"), await send(server, "ZCARD", "Sorted set")], [5, 2]);
});

test("an edit keeps binary bytes, line endings and both expiries", async (t) => {
  const server = await startServer(t);
  const expiry = Date.now() + 86_400_000;
  await add(server, "hash", "hash", [{ field_b64: "/w==", value_b64: "AP8NXA==", expires_at_ms: expiry }]);
  await add(server, "set", "set", [{ value: "\ufeffone\r\ntwo" }]);
  for (const key of ["hash", "set"]) await send(server, "PEXPIREAT", key, expiry + 1);
  await inTab(server, {}, async (page) => {
    await open(page, "hash");
    await button(page, "Edit").click();
    assert.equal(await field(page, "Value").inputValue(), "\\x00\\xff\\x0d\\\\");
    await page.getByLabel("Use escapes").click();
    await sees(page, "they need escapes");
    await fill(page, { Field: "\\xfe" });
    await submit(page, "Save");
    const renamed = { field_b64: "/g==", value_b64: "AP8NXA==" };
    assert.deepEqual((await server.json("members/hash")).members, [{ ...renamed, expires_at_ms: expiry }]);

    await clickInRow(page, "\\xfe", "Edit");
    await fill(page, { "Field expires in": "none" });
    await submit(page, "Save");
    assert.deepEqual((await server.json("members/hash")).members, [renamed]);

    await open(page, "set");
    await button(page, "Edit").click();
    await fill(page, { Value: "one\n\\three" });
    await submit(page, "Save");
    assert.deepEqual((await server.json("members/set")).members, [{ value: "\ufeffone\r\n\\three" }]);
  });
  for (const key of ["hash", "set"]) assert.equal(await send(server, "PEXPIRETIME", key), expiry + 1);
});

test("only a change to the same field is a conflict", async (t) => {
  const server = await startServer(t);
  await send(server, "HSET", "user", "name", "Ada", "visits", "1");
  await inTab(server, { hash: keyHash("user"), failures: /412/ }, async (page) => {
    await clickInRow(page, "name", "Edit");
    await send(server, "HINCRBY", "user", "visits", 1);
    await fill(page, { Value: "Grace" });
    await submit(page, "Save");
    await shows(page, [
      ["name", "Grace"],
      ["visits", "2"],
    ]);

    await clickInRow(page, "name", "Edit");
    await fill(page, { Value: "mine" });
    for (const [theirs, name] of [
      ["first", "Save"],
      ["second", "Overwrite with mine"],
    ]) {
      await send(server, "HSET", "user", "name", theirs);
      await button(page, name).click();
      await sees(region(page, "Their value"), theirs);
      assert.equal(await send(server, "HGET", "user", "name"), theirs);
    }
    await submit(page, "Overwrite with mine");
    await startsWith(page, [["name", "mine"]]);

    await clickInRow(page, "name", "Edit");
    await fill(page, { Field: "visits" });
    await isRefused(page, "Save", "The field “visits” already exists.");
    await button(page, "Add field").click();
    await fill(page, { Field: "city" });
    await button(page, "Another field").click();
    await fill(page, { Field: "name" });
    await isRefused(page, "Add", "The field “name” already exists.");

    await clickInRow(page, "visits", "Remove");
    await send(server, "HINCRBY", "user", "visits", 1);
    await button(page, "Remove").click();
    await page.getByLabel("Continue even if it changes again").check();
    await send(server, "HINCRBY", "user", "visits", 1);
    await submit(page, "Remove anyway");
    await shows(page, [["name", "mine"]]);

    await send(server, "HSET", "user", "other", "1");
    await send(server, "HDEL", "user", "name");
    await button(page, "Edit").click();
    await isRefused(page, "Save", "This field has been removed");
    assert.deepEqual(await send(server, "HGETALL", "user"), ["other", "1"]);

    await button(page, "Delete").click();
    await button(page, "Delete").click();
    await sees(page, "Someone else has changed this key");
    await page.getByLabel("Even if the key has changed").check();
    await submit(page, "Delete");
  });
  assert.deepEqual(await server.keys(), []);
});

test("scores are compared exactly, and an expired key is not created again", async (t) => {
  const server = await startServer(t);
  await send(server, "ZADD", "scores", "0.1", "ada", "1e300", "bob", "inf", "cy");
  await send(server, "EXPIRE", "scores", 3600);
  await inTab(server, { hash: keyHash("scores") }, async (page) => {
    for (const [index, name] of ["ada", "bob"].entries()) {
      await clickInRow(page, name, "Edit");
      await fill(page, { Score: `-${index + 1}` });
      await submit(page, "Save");
      await sees(region(page, "Members"), `-${index + 1}`);
    }
    await clickInRow(page, "cy", "Remove");
    await send(server, "ZADD", "scores", "-inf", "cy");
    await button(page, "Remove").click();
    await sees(region(page, "Their score"), "-inf");
    await submit(page, "Remove anyway");
    await shows(page, [
      ["0", "bob", "-2"],
      ["1", "ada", "-1"],
    ]);

    await send(server, "DEL", "scores");
    await button(page, "Add member").click();
    await fill(page, { Score: "1" });
    await isRefused(page, "Add", "or has expired");
  });
  assert.deepEqual(await server.keys(), []);
});

test("an element of a busy list is found after it has moved, and is never mistaken for an equal one", async (t) => {
  const server = await startServer(t);
  const elements = () => send(server, "LRANGE", "queue", 0, -1);
  await send(server, "RPUSH", "queue", "a", "b", "c", "twin", "d", "twin");
  await send(server, "RPUSH", "long", ...Array.from({ length: 150 }, (_, index) => `job ${index % 140}`));
  await inTab(server, { hash: keyHash("queue") }, async (page) => {
    await clickInRow(page, "b", "Edit");
    await send(server, "LPOP", "queue");
    await fill(page, { Value: "B" });
    await submit(page, "Save");
    await startsWith(page, [["0", "B"]]);

    await clickInRow(page, "4", "Remove");
    await submit(page, "Remove");
    await sees(page, "of 4 elements");
    assert.deepEqual(await elements(), ["B", "c", "twin", "d"]);

    await button(page, "Add element").click();
    await fill(page, { Value: "twin" });
    await button(page, "Another element").click();
    await fill(page, { Value: "e" });
    await page.getByLabel("Position").selectOption("At the front");
    await submit(page, "Add");
    await startsWith(page, [
      ["0", "twin"],
      ["1", "e"],
    ]);
    await send(server, "LPOP", "queue");
    await clickInRow(page, "0", "Remove");
    await isRefused(page, "Remove", "changed, moved or removed");
    assert.deepEqual(await elements(), ["e", "B", "c", "twin", "d"]);

    await send(server, "DEL", "queue");
    await button(page, "Add element").click();
    await submit(page, "Add");
    assert.deepEqual(await elements(), [""]);

    // The second "job 5" is on another page.
    await open(page, "long");
    await send(server, "LSET", "long", 5, "theirs");
    await clickInRow(page, "job 5", "Remove");
    await isRefused(page, "Remove", "changed, moved or removed");
    await send(server, "LPOP", "long", 20);
    await clickInRow(page, "job 20", "Remove");
    await submit(page, "Remove");
    assert.deepEqual([await send(server, "LINDEX", "long", 0), await send(server, "LLEN", "long")], ["job 21", 129]);
  });
});

test("members are edited in another database of a partitioned store", async (t) => {
  const [, , node] = await startCluster(t, "--partitions", "2");
  await inTab(node, { hash: "#keys?db=3" }, async (page) => {
    await button(page, "New key").click();
    await page.getByLabel("Data type").selectOption("Hash");
    await fill(page, { Key: "user", Field: "name", Value: "Ada" });
    await submit(page, "Create");
    await clickInRow(page, "name", "Edit");
    await fill(page, { Value: "Grace" });
    await submit(page, "Save");
    await shows(page, [["name", "Grace"]]);
  });
  assert.deepEqual((await node.json("members/user?db=3")).members, [{ field: "name", value: "Grace" }]);
});
