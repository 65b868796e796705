// Keeps the view and the selection in the URL's fragment, as in #keys/BASE64URL?db=1, so that links and Back work.

import { EMPTY, compare, fromBase64, toBase64Url } from "./bytes.js";
import { DELIMITERS, defaultDelimiter, delimiterEvents } from "./delimiter.js";
import { useListener } from "./hooks.js";
import { useMemo, useState } from "./preact.js";

const BASE64URL = /^([\w-]{4})*([\w-]{2,3})?$/;

/** The types that the key list can be filtered by, with their labels. */
export const KEY_TYPES = {
  string: "Strings",
  hash: "Hashes",
  list: "Lists",
  set: "Sets",
  zset: "Sorted sets",
  stream: "Streams",
};

/** @param {Route} route */
export const isFiltered = ({ pattern, type }) => Boolean(pattern || type);

/**
 * Returns `key` up to and including its last delimiter.
 * @param {Bytes} key
 * @param {string} delimiter
 */
export const folderOf = (key, delimiter) => (delimiter ? key.slice(0, key.lastIndexOf(delimiter.charCodeAt(0)) + 1) : EMPTY);

/**
 * Like the REST API, the URL uses "-" for the empty key.
 * @param {Bytes} key
 */
export const encodeKey = (key) => toBase64Url(key) || "-";

/** @param {string | null | undefined} text */
const decodeKey = (text) => (text === "-" ? EMPTY : text && BASE64URL.test(text) ? fromBase64(text) : undefined);

/**
 * Invalid parts get their defaults.
 * @param {string} hash
 * @param {number} defaultDb
 * @returns {Route}
 */
function parse(hash, defaultDb) {
  const [path, search] = hash.slice(1).split("?");
  const [view, encodedKey] = path.split("/");
  const query = new URLSearchParams(search);
  const key = decodeKey(encodedKey);
  const db = /^(\d|1[0-5])$/.test(query.get("db") ?? "") ? Number(query.get("db")) : key ? 0 : defaultDb;
  const delimiter = DELIMITERS.find((known) => known === query.get("delimiter")) ?? defaultDelimiter(db);
  const prefix = decodeKey(query.get("prefix")) ?? folderOf(key ?? EMPTY, delimiter);
  const pattern = query.get("match") ?? undefined;
  const type = Object.keys(KEY_TYPES).find((known) => known === query.get("type"));
  const revision = Number(query.get("compare")) || undefined;
  const channel = query.get("channel") ?? undefined;
  return { view, db, key, prefix, delimiter, pattern, type, revision, channel };
}

/** @param {Partial<Route>} route */
export function href({ view = "keys", db = 0, key, prefix, delimiter = defaultDelimiter(db), pattern, type, revision, channel }) {
  const query = new URLSearchParams();
  if (db) query.set("db", String(db));
  if (prefix && compare(prefix, folderOf(key ?? EMPTY, delimiter))) query.set("prefix", encodeKey(prefix));
  if (delimiter !== defaultDelimiter(db)) query.set("delimiter", delimiter);
  if (pattern) query.set("match", pattern);
  if (type) query.set("type", type);
  if (revision) query.set("compare", String(revision));
  if (channel !== undefined) query.set("channel", channel);
  return `#${view}${key ? `/${encodeKey(key)}` : ""}${query.size ? `?${query}` : ""}`;
}

/**
 * @param {Partial<Route>} route
 * @param {"assign" | "replace"} how
 */
export const navigate = (route, how = "assign") => location[how](href(route));

/** @param {number} defaultDb The database for a URL that names neither a database nor a key. */
export function useRoute(defaultDb) {
  const [hash, setHash] = useState(location.hash);
  useListener(window, "hashchange", () => setHash(location.hash));

  const [delimiterChanges, setDelimiterChanges] = useState(0);
  useListener(delimiterEvents, "change", () => setDelimiterChanges((count) => count + 1));

  return useMemo(() => parse(hash, defaultDb), [hash, defaultDb, delimiterChanges]);
}
