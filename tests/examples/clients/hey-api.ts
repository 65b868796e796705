// Uses the client that hey-api creates, which encodes a space as %20. test_generated.py runs this file next to that client.

import assert from "node:assert/strict";
import { beforeEach, test } from "node:test";
import { client } from "./kvd-api/client.gen.js";
import { begin, commit, deletePrefix, list, mget, mset } from "./kvd-api/index.js";

const generatedUrl = client.getConfig().baseUrl;
client.setConfig({
  baseUrl: process.env.KVD_URL,
  headers: { Authorization: `Bearer ${process.env.KVD_TOKEN}` },
  throwOnError: true,
});

beforeEach(async () => {
  await deletePrefix({ query: { all: "true" } });
  const items = ["New York/1", "New+York/1"].map((key) => ({ key, value: key }));
  await mset({ body: { items } });
});

test("the client names no other server", () => {
  assert.ok([undefined, ".", process.env.KVD_URL].includes(generatedUrl), generatedUrl);
});

for (const [prefix, other] of [
  ["New York/", "New+York/"],
  ["New+York/", "New York/"],
]) {
  test(`only the keys under ${prefix} are deleted`, async () => {
    await deletePrefix({ query: { prefix } });
    const { data } = await list();
    assert.deepEqual(
      data?.items.map((item) => item.key),
      [`${other}1`],
    );
  });
}

test("reads work in a transaction", async () => {
  const { data: begun } = await begin({ body: { mode: "read-only" } });
  assert.ok(begun);
  await deletePrefix({ query: { all: "true" } });

  const { data } = await mget({ body: { keys: ["New York/1"] }, headers: { "Kvd-Tx": begun.id } });
  assert.equal(data?.items[0]?.value, "New York/1");
  await commit({ path: { id: begun.id } });
});
