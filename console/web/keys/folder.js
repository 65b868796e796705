// Loads the entries of a folder or the matches of a filter, page by page.

import { requestJson } from "../lib/api.js";
import { compare, joinLists, keyOf, startsWith, toBase64Url } from "../lib/bytes.js";
import { useRequest } from "../lib/hooks.js";
import { useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { isFiltered } from "../lib/route.js";

const PAGE_ENTRIES = 200;

/** @param {Entry[]} entries */
const sorted = (entries) => entries.sort((a, b) => compare(a.key, b.key));

/**
 * Appends pages to `listing` until it has `wanted` entries or is complete.
 * @param {Route} route
 * @param {Listing} listing
 * @param {number} wanted
 * @param {AbortSignal} signal
 * @returns {Promise<Listing>}
 */
async function extend({ db, prefix, delimiter }, { entries, cursor }, wanted, signal) {
  do {
    const query = { db, prefix_b64: toBase64Url(prefix), delimiter, sort: "key", limit: PAGE_ENTRIES, cursor };
    /** @type {Api.Page} */
    const page = await requestJson("keys", { query, signal });
    const folders = joinLists(page.prefixes, page.prefixes_b64).map((key) => ({ key }));
    const keys = page.items.map((item) => ({
      key: keyOf(item),
      size: item.size,
      type: item.type,
      expiresAt: item.ttl_ms && Date.now() + item.ttl_ms,
    }));
    entries = entries.concat(sorted([...folders, ...keys]));
    cursor = page.cursor;
  } while (cursor && entries.length < wanted);
  return { entries, cursor };
}

/**
 * A token that may not list the prefix sees its permitted prefixes as folders.
 * @param {Route} route
 * @param {Bytes[]} readable
 */
function permittedFolders({ prefix }, readable) {
  const inside = sorted(readable.filter((key) => startsWith(key, prefix)).map((key) => ({ key })));
  return inside.filter(({ key }, index) => !inside.slice(0, index).some((outer) => startsWith(key, outer.key)));
}

/**
 * Sends one request at a time, and reloads when `writes` changes.
 * @param {Route} route
 * @param {ViewProps["access"]} access
 * @param {number} writes
 * @param {boolean} awaitsDelimiter Hides the listing, which may have the wrong folders. It is loaded meanwhile, because the
 *   detection often confirms the default separator.
 */
export function useFolder(route, access, writes, awaitsDelimiter) {
  const nextUpdate = useRef(/** @type {ListingUpdate} */ ("refresh"));
  const [isLoadingMore, setIsLoadingMore] = useState(false);
  const { data, error, reload } = useRequest(
    /**
     * @param {AbortSignal} signal
     * @param {Listing} [previous]
     * @returns {Promise<Listing>}
     */
    async (signal, previous) => {
      const update = nextUpdate.current;
      nextUpdate.current = "refresh";
      if (isFiltered(route)) return (await import("./filter.js")).filterKeys(route, access, update, previous, signal);

      if (!access.canRead({ db: route.db, key: route.prefix })) {
        return { entries: access.databases.includes(route.db) ? permittedFolders(route, access.readable) : [] };
      }
      if (update === "more" && previous?.cursor) return extend(route, previous, previous.entries.length + 1, signal);
      // A reload fetches as many entries as before, so that the list keeps its scroll position.
      return extend(route, { entries: [] }, previous?.entries.length || 1, signal);
    },
    [route.db, toBase64Url(route.prefix), route.delimiter, route.pattern, route.type, access],
  );
  const load = (/** @type {ListingUpdate} */ update) => {
    nextUpdate.current = update;
    setIsLoadingMore(update === "more");
    reload();
  };
  useLayoutEffect(() => setIsLoadingMore(false), [data, error]);

  const seenWrites = useRef(writes);
  useLayoutEffect(() => {
    if (seenWrites.current !== writes) load("write");
    seenWrites.current = writes;
  }, [writes]);

  const listing = awaitsDelimiter ? undefined : data;
  const loadMore = listing?.cursor ? () => load("more") : undefined;
  return { entries: listing?.entries, search: listing?.search, error, isLoadingMore, reload: () => load("refresh"), loadMore };
}
