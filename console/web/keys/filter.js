// Finds the keys that match a pattern and a type with SCAN. The user starts each step, which does bounded work.

import { compare, fromBinary, toBinary } from "../lib/bytes.js";
import { escapeGlob, parseGlob } from "../lib/glob.js";
import { pipeline, redis } from "../lib/redis.js";

/** A step ends when it has found this many keys, or when the server has visited about `STEP_VISITS` keys. */
const STEP_MATCHES = 200;
const STEP_VISITS = 500_000;

/** SCAN's COUNT starts low in case most keys match, and doubles up to the server's limit. */
const COUNT_MIN = 250;
const COUNT_MAX = 10_000;

const DESCRIBED_KEYS_MAX = 500;

/**
 * Returns the glob for the route's prefix followed by its pattern, with one character for each byte.
 * @param {Route} route
 */
const globOf = ({ prefix, pattern }) => escapeGlob(prefix) + parseGlob(pattern || "*");

/**
 * Adds the type and the expiry to each key, and drops the keys that are gone or no longer have the wanted type.
 * @param {Route} route
 * @param {Bytes[]} keys
 * @param {AbortSignal} signal
 */
async function describe(route, keys, signal) {
  /** @type {Entry[]} */
  const entries = [];
  for (let first = 0; first < keys.length; first += DESCRIBED_KEYS_MAX) {
    const batch = keys.slice(first, first + DESCRIBED_KEYS_MAX);
    const commands = batch.flatMap((key) => ["TYPE", "PTTL"].map((name) => [name, key]));
    const replies = await pipeline(route.db, commands, signal);

    for (const [index, key] of batch.entries()) {
      const type = toBinary(/** @type {Bytes} */ (replies[2 * index]));
      const ttlMs = Number(replies[2 * index + 1]);
      if (route.type ? type !== route.type : type === "none") continue;
      entries.push({ key, size: null, type, expiresAt: ttlMs >= 0 ? Date.now() + ttlMs : undefined });
    }
  }
  return entries;
}

/**
 * Runs the next step of a search.
 * @param {Route} route
 * @param {Bytes} glob
 * @param {Required<Pick<Listing, "entries" | "search">>} listing
 * @param {AbortSignal} signal
 * @returns {Promise<Listing>}
 */
async function step(route, glob, { entries, search }, signal) {
  const options = ["MATCH", glob, ...(route.type ? ["TYPE", route.type] : [])];
  let { cursor, visits } = search;
  // SCAN can return a key more than once.
  const listed = new Set(entries.map(({ key }) => toBinary(key)));
  const found = new Map(search.unlisted.map((key) => [toBinary(key), key]));

  let count = COUNT_MIN;
  while (cursor !== null && found.size < STEP_MATCHES && visits < search.visits + STEP_VISITS) {
    /** @type {[Bytes, Bytes[]]} */
    const [next, keys] = await redis(route.db, ["SCAN", cursor, "COUNT", count, ...options], signal);
    for (const key of keys) if (!listed.has(toBinary(key))) found.set(toBinary(key), key);
    cursor = toBinary(next) === "0" ? null : toBinary(next);
    visits += count;
    count = Math.min(2 * count, COUNT_MAX);
  }

  const unlisted = [...found.values()].sort(compare);
  const added = await describe(route, unlisted.splice(0, STEP_MATCHES), signal);
  return {
    entries: entries.concat(added),
    cursor: cursor ?? (unlisted.length ? "0" : undefined),
    search: { cursor, visits, unlisted, steps: search.steps + 1 },
  };
}

/**
 * Starts, continues or updates a search.
 * @param {Route} route
 * @param {ViewProps["access"]} access
 * @param {ListingUpdate} update
 * @param {Listing | undefined} previous
 * @param {AbortSignal} signal
 * @returns {Promise<Listing>}
 */
export async function filterKeys(route, access, update, previous, signal) {
  const glob = globOf(route);
  if (!access.canRead({ db: route.db, key: fromBinary(glob.split(/[*?[\\]/)[0]) })) {
    throw new Error(
      "Your token can search only its own folders. Clear the filter and open one, or start the pattern with its name.",
    );
  }

  if (previous?.search && update === "more") {
    return step(route, fromBinary(glob), { entries: previous.entries, search: previous.search }, signal);
  }
  // A write must not repeat a long search, so only the listed keys are checked again.
  if (previous?.search && previous.search.steps > 1 && update === "write") {
    const keys = previous.entries.map(({ key }) => key);
    return { ...previous, entries: await describe(route, keys, signal) };
  }
  return step(route, fromBinary(glob), { entries: [], search: { cursor: "0", visits: 0, unlisted: [], steps: 0 } }, signal);
}
