// Detects from a sample of a database's keys whether they use ":" or "/" as their separator.

import { requestJson } from "../lib/api.js";
import { EMPTY, keyOf, toBase64Url, toBinary } from "../lib/bytes.js";
import { chosenDelimiter, knownDelimiter, setDetectedDelimiter } from "../lib/delimiter.js";
import { useRequest } from "../lib/hooks.js";

const SAMPLE_KEYS = 200;

/** A page can be short or empty, so a sample can need several requests. */
const REQUESTS_MAX = 4;

/**
 * Returns keys from unsorted listings, whose order is unrelated to the names of the keys.
 * @param {number} db
 * @param {Bytes[]} prefixes
 * @param {AbortSignal} signal
 */
async function sampleKeys(db, prefixes, signal) {
  /** @type {Bytes[]} */
  const keys = [];
  /** @type {{ prefix: Bytes, cursor?: string }[]} */
  const listings = prefixes.map((prefix) => ({ prefix }));

  for (let requests = 0; requests < REQUESTS_MAX && keys.length < SAMPLE_KEYS / 2; requests++) {
    const listing = listings.shift();
    if (!listing) break;

    const query = { db, prefix_b64: toBase64Url(listing.prefix), values: "none", limit: SAMPLE_KEYS, cursor: listing.cursor };
    /** @type {Api.Page} */
    const { items, cursor } = await requestJson("keys", { query, signal });
    keys.push(...items.map(keyOf));
    if (cursor) listings.push({ ...listing, cursor });
  }
  return keys;
}

/**
 * Only the first separator of each key counts, because the rest can be a URL or a time, as in `page:https://a/b`.
 * @param {Bytes[]} keys
 */
function commonDelimiter(keys) {
  const firsts = keys.map((key) => toBinary(key).match(/[:/]/)?.[0]);
  const uses = (/** @type {string} */ delimiter) => firsts.filter((first) => first === delimiter).length;
  return uses(":") > uses("/") ? ":" : "/";
}

/**
 * Detects the separator when a database is opened and on `reload`, unless the user has chosen one.
 * @param {number} db
 * @param {ViewProps["access"]} access
 */
export function useDetection(db, access) {
  const { error, reload } = useRequest(
    async (signal) => {
      if (chosenDelimiter(db) !== undefined) return;

      const prefixes = access.canRead({ db, key: EMPTY })
        ? [EMPTY]
        : access.readable.filter((key) => access.canRead({ db, key }));
      const keys = await sampleKeys(db, prefixes, signal);
      setDetectedDelimiter(db, commonDelimiter([...prefixes, ...keys]));
    },
    [db, access],
  );
  return { isPending: knownDelimiter(db) === undefined && !error, error, reload };
}
