// The data of a small web shop, for screenshots.

const JSON_TYPE = { "Content-Type": "application/json" };

/**
 * @param {number} id
 * @param {string} state
 */
export const order = (id, state) => `{
  "order": ${id},
  "customer": "c-55812",
  "state": "${state}",
  "lines": [
    { "sku": "KB-87-ISO", "count": 1, "price": 8900 },
    { "sku": "CAP-PBT-GR", "count": 2, "price": 2450 }
  ],
  "shipping": { "carrier": "DHL", "city": "Zürich" }
}
`;

/** @param {import("./server.js").Server} server */
export async function fillShop(server) {
  await server.fill(2400, (index) => `${index % 3 ? "sessions" : "users"}/${(index * 7919 + 4096).toString(16)}`);
  await server.set("config/flags", '{"checkout":"v2","search":true}', JSON_TYPE);
  for (const folder of ["archive", "returns"]) await server.set(`orders/2026-12/${folder}/981`, order(981, "shipped"), JSON_TYPE);
  for (let id = 1001; id <= 1012; id++) {
    await server.set(`orders/2026-12/${id}`, order(id, "new") + " ".repeat(id === 1009 ? 0 : (id * 37) % 200), JSON_TYPE);
  }
  await server.set("orders/2026-12/1009", order(1009, "paid"), JSON_TYPE);
  await server.set("orders/2026-12/1009", order(1009, "packed"), { ...JSON_TYPE, "Kvd-TTL": "28m" });
  await server.set("orders/2026-12/lock", "worker-3", { "Kvd-TTL": "10m" });
  await server.set(LABEL_KEY, Buffer.from(Array.from({ length: 100_000 }, (_, index) => (index * index) % 251)));
}

export const LABEL_KEY = Buffer.from("orders/2026-12/label-\x00\xff.bin", "latin1");
