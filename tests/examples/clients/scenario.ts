// Uses openapi-fetch with the types that openapi-typescript creates. test_generated.py runs this file next to those types.

import assert from "node:assert/strict";
import { beforeEach, test } from "node:test";
import createClient from "openapi-fetch";
import type { paths } from "./kvd-api.js";

const BINARY = Buffer.from(Array.from({ length: 256 }, (_, byte) => byte));
const VALUES = { text: Buffer.from("Zürich"), json: Buffer.from('{"a": 1}'), binary: BINARY, empty: Buffer.alloc(0) };

const client = createClient<paths>({
  baseUrl: process.env.KVD_URL,
  headers: { Authorization: `Bearer ${process.env.KVD_TOKEN}` },
});

function put(key: string, value: string | Buffer, header: { "If-Match"?: string; "If-None-Match"?: string } = {}) {
  return client.PUT("/v1/keys/{key}", {
    params: { path: { key }, header },
    headers: { "Content-Type": "application/octet-stream" },
    body: value,
    bodySerializer: (body) => body,
  });
}

async function get(key: string) {
  const { data, error, response } = await client.GET("/v1/keys/{key}", { params: { path: { key } }, parseAs: "arrayBuffer" });
  assert.equal(error, undefined);
  return { value: Buffer.from(data ?? new ArrayBuffer(0)), etag: response.headers.get("ETag")! };
}

beforeEach(async () => {
  const { error } = await client.DELETE("/v1/keys", { params: { query: { all: "true" } } });
  assert.equal(error, undefined);
});

for (const [name, value] of Object.entries(VALUES)) {
  test(`a value is set, compared and deleted: ${name}`, async () => {
    const key = `New York/${name}+1?`;
    assert.equal((await put(key, value, { "If-None-Match": "*" })).response.status, 201);
    const first = await get(key);
    assert.deepEqual(first.value, value);

    const changed = Buffer.concat([value, Buffer.from("!")]);
    assert.equal((await put(key, changed, { "If-Match": first.etag })).response.status, 204);
    assert.equal((await put(key, "stale", { "If-Match": first.etag })).error?.code, "precondition-failed");
    const second = await get(key);
    assert.deepEqual(second.value, changed);

    const path = { key };
    const deleted = await client.DELETE("/v1/keys/{key}", { params: { path, header: { "If-Match": second.etag } } });
    assert.equal(deleted.response.status, 204);
    assert.equal((await client.GET("/v1/keys/{key}", { params: { path } })).error?.code, "not-found");
  });
}

test("keys are listed and deleted by prefix", async () => {
  await put("New York/binary", BINARY);
  await put("New York/text", "Zürich");
  await put("New+York/other", "another prefix");

  const query = { prefix: "New York/", sort: "key", values: "full" } as const;
  const first = await client.GET("/v1/keys", { params: { query: { ...query, limit: 1 } } });
  assert.equal(first.data?.items[0]?.value_b64, BINARY.toString("base64"));
  const second = await client.GET("/v1/keys", { params: { query: { ...query, cursor: first.data.cursor } } });
  assert.deepEqual(
    second.data?.items.map((item) => item.value),
    ["Zürich"],
  );

  const deleted = await client.DELETE("/v1/keys", { params: { query: { prefix: "New York/" } } });
  assert.equal(deleted.data?.deleted, 2);
  const remaining = await client.GET("/v1/keys");
  assert.deepEqual(
    remaining.data?.items.map((item) => item.key),
    ["New+York/other"],
  );
});

test("batches and transactions", async () => {
  const written = await client.POST("/v1/mset", { body: { items: [{ key: "a", value: "1", ttl: "1h", if: { absent: true } }] } });
  assert.equal(written.data?.created, 1);

  const checks = [{ key: "a", etag: written.data.items[0]?.etag }];
  const transaction = await client.POST("/v1/txn", { body: { checks, ops: [{ op: "incr", key: "a" }] } });
  assert.equal(transaction.data?.committed, true);

  const found = await client.POST("/v1/mget", { body: { keys: ["a", "b"] } });
  assert.deepEqual(
    found.data?.items.map((item) => item.value),
    ["2", undefined],
  );
});

test("collections", async () => {
  const path = { key: "user" };
  await client.POST("/v1/add/{key}", { params: { path }, body: { type: "hash", members: [{ field: "name", value: "Ada" }] } });

  const page = await client.GET("/v1/members/{key}", { params: { path, query: { name: "name" } } });
  assert.deepEqual(page.data?.members, [{ field: "name", value: "Ada" }]);
});
