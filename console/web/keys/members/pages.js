// Reads a collection in pages. A search reads batches of members and filters them in the browser, so that it covers names and
// values in every type, and no request is large.

import { compare, decodeUtf8, toBase64Url, toBinary, utf8 } from "../../lib/bytes.js";
import { fieldOf, valueOf } from "../../lib/members.js";
import { useLayoutEffect, useRef } from "../../lib/preact.js";
import { pipeline, redis } from "../../lib/redis.js";
import { PAGE_MEMBERS, readMembers } from "../store.js";

/** A page of a stream has about this size if its entries have the average size. */
const PAGE_BYTES = 2 ** 20;

/** The server also ends a batch at about 1 MiB. */
const SEARCH_BATCH_MEMBERS = 10_000;

/** A search pauses after this many batches, so that it never downloads a huge collection unasked. */
const SEARCH_BATCHES_MAX = 150;

/** The server returns hashes and sets in no order. The console sorts those that have at most this many members. */
const SORTED_MEMBERS_MAX = 1000;

/**
 * @typedef {object} Position The start of a page.
 * @property {number} cursor The server's cursor for the first batch.
 * @property {number} skip The number of rows in that batch that belong to earlier pages.
 * @property {number} listed The number of rows before the page.
 * @property {number} searched The number of members before the batch.
 * @property {string} [startId] The first ID of a stream's page, or a time in milliseconds.
 * @property {string} [lastId] The last match in a stream. New entries can shift it into a later batch.
 */

/**
 * @typedef {{ type: CollectionType, length: number, size: number, search: Bytes, isReversed: boolean }} Listing
 * @typedef {{ rows: MemberRow[], length: number, searched: number, isOrdered: boolean, next?: Position }} Page
 */

/** @type {Position} */
export const START = { cursor: 0, skip: 0, listed: 0, searched: 0 };

/** @param {CollectionType} type */
export const hasRanks = (type) => type !== "hash" && type !== "set";

/**
 * Repeats a request when the key has been reloaded. The old data stays visible in the meantime.
 * @param {{ reload: () => void }} request
 * @param {Value} value
 */
export function useReload({ reload }, value) {
  const loaded = useRef(value);
  useLayoutEffect(() => {
    if (loaded.current !== value) reload();
    loaded.current = value;
  }, [value]);
}

/**
 * @param {Place} place
 * @param {import("../../lib/api.js").Options["query"]} query
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.MemberPage>}
 */
const readBatch = async (place, query, signal) => (await readMembers(place, { query, signal })).json();

/**
 * @param {Place} place
 * @param {string} id
 */
export const readEntry = async (place, id) => (await readBatch(place, { name: id })).members.at(0);

/**
 * Reads a stream by ID instead of by rank, so that its pages stay in place while entries are added and trimmed.
 * @param {Place} place
 * @param {Listing} listing
 * @param {Position} position
 * @param {AbortSignal} signal
 * @returns {Promise<Page>}
 */
async function readEntries({ db, key }, { length, size, isReversed }, { startId }, signal) {
  const limit = Math.min(PAGE_MEMBERS, Math.ceil((PAGE_BYTES * (length + 1)) / (size + 1)));
  const range = isReversed ? ["XREVRANGE", key, startId ?? "+", "-"] : ["XRANGE", key, startId ?? "-", "+"];
  const commands = [
    [...range, "COUNT", limit + 1],
    ["XLEN", key],
  ];
  const [entries, total] = /** @type {[[Bytes, Bytes[]][], number]} */ (await pipeline(db, commands, signal));

  const rows = entries.slice(0, limit).map(([id, parts]) => {
    const fields = parts.flatMap((name, at) =>
      at % 2 ? [] : { field_b64: toBase64Url(name), value_b64: toBase64Url(parts[at + 1]) },
    );
    return { member: { id: toBinary(id), fields } };
  });
  const next = entries.length > limit ? { ...START, startId: toBinary(entries[limit][0]) } : undefined;
  return { rows, length: total, searched: 0, isOrdered: true, next };
}

/**
 * Returns whether an entry of a stream comes after the entry `lastId` in a listing.
 * @param {string} id
 * @param {string} lastId
 * @param {boolean} isReversed
 */
function follows(id, lastId, isReversed) {
  const padded = (/** @type {string} */ text) => text.replace(/\d+/g, (digits) => digits.padStart(20, "0"));
  return isReversed ? padded(id) < padded(lastId) : padded(id) > padded(lastId);
}

/**
 * Returns whether `text` contains all parts in their order.
 * @param {string} text
 * @param {string[]} parts
 */
function containsInOrder(text, parts) {
  let from = 0;
  for (const part of parts) {
    const at = text.indexOf(part, from);
    if (at < 0) return false;
    from = at + part.length;
  }
  return true;
}

/**
 * Returns a test for whether a member's name or value contains `search`. An asterisk matches anything, and text ignores case.
 * @param {Bytes} search
 */
function matcher(search) {
  const textParts = decodeUtf8(search)?.toLowerCase().split("*");
  const binaryParts = toBinary(search).split("*");
  /** @type {(text?: string, encoded?: string) => boolean} */
  const contains = (text, encoded) => {
    if (encoded !== undefined) return containsInOrder(atob(encoded), binaryParts);
    return text !== undefined && textParts !== undefined && containsInOrder(text.toLowerCase(), textParts);
  };
  /** @type {(member: Api.Member) => boolean} */
  const matches = ({ id, field, field_b64, value, value_b64, fields = [] }) =>
    contains(value, value_b64) || contains(field, field_b64) || contains(id) || fields.some(matches);
  return matches;
}

/**
 * @param {CollectionType} type
 * @param {Api.Member} member
 */
const nameOf = (type, member) => (type === "hash" ? fieldOf(member) : member.id ? utf8(member.id) : valueOf(member));

/**
 * Returns the member whose whole name is the search text. That takes no scan, so a search shows it first.
 * @param {Place} place
 * @param {Listing} listing
 * @param {AbortSignal} signal
 */
async function findByName(place, { type, search }, signal) {
  const isName = type === "stream" ? /^\d{1,19}-\d{1,19}$/.test(toBinary(search)) : type !== "list";
  const member = isName && (await readBatch(place, { name_b64: toBase64Url(search) }, signal)).members.at(0);
  if (!member) return undefined;
  const rank = type === "zset" ? await redis(place.db, ["ZRANK", place.key, search], signal) : null;
  return { member, rank: typeof rank === "number" ? rank : undefined };
}

/**
 * @param {Api.MemberPage} batch
 * @param {number} index
 * @param {number} cursor
 * @param {boolean} isReversed
 * @returns {MemberRow}
 */
function rowOf({ type, members, length }, index, cursor, isReversed) {
  const member = members[index];
  if (!hasRanks(type)) return { member };
  const rank = isReversed ? length - 1 - cursor - index : cursor + index;
  if (type !== "list") return { member, rank };

  const hasEqual = members.some(
    (other) => other !== member && other.value === member.value && other.value_b64 === member.value_b64,
  );
  const step = isReversed ? -1 : 1;
  const landmarks = { isUnique: members.length === length, before: members[index - step], after: members[index + step] };
  return { member, rank, landmarks: hasEqual ? undefined : landmarks };
}

/**
 * Sorts a batch that contains a whole hash or set.
 * @param {Api.MemberPage} batch
 * @param {boolean} isReversed
 */
function sortByName(batch, isReversed) {
  const named = batch.members.map((member) => ({ member, name: nameOf(batch.type, member) }));
  named.sort((a, b) => (isReversed ? compare(b.name, a.name) : compare(a.name, b.name)));
  batch.members = named.map(({ member }) => member);
}

/**
 * @param {Place} place
 * @param {Listing} listing
 * @param {Position} position
 * @param {AbortSignal} signal
 * @param {(page: Page) => void} onProgress Receives the rows that a search has found so far.
 * @returns {Promise<Page>}
 */
export async function readPage(place, listing, position, signal, onProgress) {
  const { type, search, isReversed } = listing;
  const isSearch = search.length > 0;
  if (type === "stream" && !isSearch) return readEntries(place, listing, position, signal);

  const isSortable = !hasRanks(type) && listing.length <= SORTED_MEMBERS_MAX;
  const limit = isSearch || isSortable ? SEARCH_BATCH_MEMBERS : PAGE_MEMBERS;
  const reverse = isReversed && hasRanks(type) ? "true" : undefined;

  const contains = matcher(search);
  const exact = isSearch ? await findByName(place, listing, signal) : undefined;
  let { cursor, skip, searched, lastId } = position;
  function isWanted(/** @type {Api.Member} */ member) {
    if (!isSearch) return true;
    if (!contains(member) || (exact && !compare(nameOf(type, member), search))) return false;
    return !member.id || !lastId || follows(member.id, lastId, isReversed);
  }

  /** @type {MemberRow[]} */
  const rows = exact && position === START ? [exact] : [];
  for (let batches = 1; ; batches++) {
    const batch = await readBatch(place, { cursor, limit, reverse }, signal);
    if (batch.type !== type) throw new Error("A value of another type has replaced this key. Reload it.");
    const isSorted = isSortable && !cursor && !batch.cursor;
    if (isSorted) sortByName(batch, isReversed);

    // A batch of one page's size is never split, although the server can make it somewhat longer.
    const wanted = [...batch.members.keys()].filter((index) => isWanted(batch.members[index]));
    const end = limit === PAGE_MEMBERS ? wanted.length : skip + PAGE_MEMBERS - rows.length;
    rows.push(...wanted.slice(skip, end).map((index) => rowOf(batch, index, cursor, isReversed)));
    if (wanted.length) lastId = rows.at(-1)?.member.id;

    const listed = position.listed + rows.length;
    const page = { rows, length: batch.length, searched: searched + batch.members.length, isOrdered: hasRanks(type) || isSorted };
    if (end < wanted.length) return { ...page, next: { cursor, skip: lastId ? 0 : end, listed, searched, lastId } };
    if (!batch.cursor) return page;

    cursor = batch.cursor;
    skip = 0;
    searched = page.searched;
    const isDone = isSearch ? rows.length === PAGE_MEMBERS : rows.length > 0;
    if (isDone || batches === SEARCH_BATCHES_MAX) return { ...page, next: { cursor, skip, listed, searched, lastId } };
    onProgress({ ...page, rows: [...rows] });
  }
}
