// Derives figures from /v1/stats.

/**
 * The API reports totals and the databases from 1 on, so database 0 is the remainder.
 * @param {Api.Stats} stats
 * @param {number} db
 */
export function databaseSize(stats, db) {
  const others = Object.values(stats.databases ?? {});
  const get = (/** @type {keyof Api.Size} */ field) =>
    db ? (stats.databases?.[db]?.[field] ?? 0) : others.reduce((rest, other) => rest - other[field], stats[field]);
  return { keys: get("keys"), bytes: get("key_bytes") + get("value_bytes") };
}
