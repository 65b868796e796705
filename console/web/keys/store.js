// Reads and writes values. Every write of a key is conditional, so it cannot overwrite a change that the user has not seen.

import { URL_PART_MAX, hasStatus, nullFor, request } from "../lib/api.js";
import { utf8 } from "../lib/bytes.js";
import { cellsOf } from "../lib/members.js";
import { encodeKey } from "../lib/route.js";

/** A value is read in parts of this size. */
export const PART_BYTES = 64 * 1024;

/** A larger value cannot be edited. */
export const EDITABLE_BYTES_MAX = 256 * 1024;

export const PAGE_MEMBERS = 100;

/**
 * Returns whether no further bytes can be read.
 * @param {Value} value
 */
export const isComplete = (value) => Boolean(value.collection) || value.bytes.length === value.size;

/**
 * @param {string} route
 * @param {Place} place
 * @param {import("../lib/api.js").Options} options
 */
function requestKey(route, { db, key }, { query, headers, ...init } = {}) {
  const encoded = encodeKey(key);
  const isLong = encoded.length > URL_PART_MAX;
  const keyHeader = isLong ? { "Kvd-Key": encoded } : undefined;
  return request(`${route}/${isLong ? "" : encoded}`, {
    ...init,
    query: { db, ...query },
    headers: { ...headers, ...keyHeader },
  });
}

/**
 * Requires that the key is still at `seen`, or still absent.
 * @param {Value | null} seen
 * @returns {Record<string, string>}
 */
const unchanged = (seen) => (seen ? { "If-Match": seen.etag } : { "If-None-Match": "*" });

/** @type {Record<string, number>} */
const UNIT_MS = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };

/** @param {string} ttl A duration such as "30s". */
export const millisecondsOf = (ttl) => parseInt(ttl) * UNIT_MS[ttl.replace(/\d+/, "")];

/** @param {string} ttl A duration, or "none". */
const expiryOf = (ttl) => (ttl === "none" ? undefined : Date.now() + millisecondsOf(ttl));

/** @param {Response} response */
const versionOf = ({ headers }) => ({ etag: headers.get("ETag") ?? "", revision: Number(headers.get("Kvd-Revision")) });

/**
 * @param {Response} response
 * @returns {Promise<Value>}
 */
async function valueOf(response) {
  const bytes = new Uint8Array(await response.arrayBuffer());
  const [, offset = 0, size = bytes.length] = response.headers.get("Content-Range")?.match(/(\d+)-\d+\/(\d+)/) ?? [];
  const contentType = response.headers.get("Content-Type") ?? "";
  const expiresAt = expiryOf(response.headers.get("Kvd-TTL") ?? "none");
  return { bytes, offset: Number(offset), size: Number(size), contentType, expiresAt, ...versionOf(response) };
}

/**
 * @param {Place} place
 * @param {{ query?: import("../lib/api.js").Options["query"], revision?: number, signal?: AbortSignal }} options
 */
export const readMembers = (place, { query, revision, signal }) =>
  requestKey("members64", place, { query: { limit: PAGE_MEMBERS, rev: revision, ...query }, signal });

/**
 * @param {Response} response
 * @returns {Promise<Value>}
 */
async function collectionOf(response) {
  /** @type {Api.MemberPage} */
  const collection = await response.json();
  const bytes = utf8(collection.members.map((member) => cellsOf(member).join("\t")).join("\n"));
  const expiresAt = collection.ttl_ms && Date.now() + collection.ttl_ms;
  return { bytes, offset: 0, size: collection.size, contentType: collection.type, collection, expiresAt, ...versionOf(response) };
}

/** @typedef {{ length?: number, revision?: number, signal?: AbortSignal }} ReadOptions */

/**
 * Asks for the type and size first, because the server counts an error if a collection is read as a string, or if a range of an
 * empty value is read.
 * @param {Place} place
 * @param {ReadOptions} options
 */
async function readByType(place, { length = PART_BYTES, revision, signal }) {
  const options = { query: { rev: revision }, signal };
  const { headers, status } = await requestKey("k64", place, { ...options, method: "HEAD" }).catch((error) => {
    if (hasStatus(error, 404)) throw error;
    // A response to HEAD has no body, so only the failure of the following GET can give the reason.
    return { headers: new Headers(), status: error.status };
  });
  // Caches such as nginx and Varnish forward HEAD as GET, which fails with 409 for a collection.
  if (headers.has("Kvd-Type") || status === 409) return readMembers(place, { revision, signal }).then(collectionOf);

  const range = headers.get("Content-Length") === "0" ? undefined : { Range: `bytes=0-${length - 1}` };
  // The value can have become empty, and a proxy can have removed the length.
  const response = await requestKey("k64", place, { ...options, headers: range }).catch(nullFor(416));
  return valueOf(response ?? (await requestKey("k64", place, options)));
}

/**
 * Reads the start of a string, or the first page of a collection. Returns null if the key does not exist.
 * @param {Place} place
 * @param {ReadOptions} options
 */
export function readValue(place, options = {}) {
  return readByType(place, options)
    .catch((error) => {
      // The status is 409 if a value of another type has just replaced the key.
      if (!hasStatus(error, 409)) throw error;
      return readByType(place, options);
    })
    .catch(nullFor(404));
}

/**
 * Reads another part of the same version.
 * @param {Place} place
 * @param {Value} seen
 * @param {number} offset
 * @param {number} length
 */
export const readPart = (place, seen, offset, length) =>
  requestKey("k64", place, { headers: { ...unchanged(seen), Range: `bytes=${offset}-${offset + length - 1}` } }).then(valueOf);

/**
 * @param {Place} place
 * @param {Value | null} seen
 * @param {{ body: Bytes | File, contentType: string, ttl?: string }} content
 */
export function writeValue(place, seen, { body, contentType, ttl = "keep" }) {
  const headers = { ...unchanged(seen), "Content-Type": contentType };
  return requestKey("k64", place, { method: "PUT", headers: { ...headers, "Kvd-TTL": ttl }, body }).then(versionOf);
}

/**
 * Changing the expiry creates a new version, which is returned.
 * @param {Place} place
 * @param {Value} seen
 * @param {string} ttl
 */
export async function writeExpiry(place, seen, ttl) {
  const response = await requestKey("ttl64", place, { method: "PUT", headers: { ...unchanged(seen), "Kvd-TTL": ttl } });
  return { ...seen, ...versionOf(response), expiresAt: expiryOf(ttl) };
}

/**
 * @param {Place} place
 * @param {Value} seen
 */
export const deleteValue = (place, seen) => requestKey("k64", place, { method: "DELETE", headers: unchanged(seen) });

/**
 * Moves the current version, so no change is lost. Fails with status 412 if the key `to` exists.
 * @param {Place} place
 * @param {Bytes} to
 */
export const renameKey = (place, to) => requestKey("rename64", place, { method: "POST", query: { to_b64: encodeKey(to) } });

/**
 * Returns the versions, newest first.
 * @param {Place} place
 * @param {AbortSignal} signal
 * @returns {Promise<Api.Version[]>}
 */
export async function readVersions(place, signal) {
  const response = await requestKey("history64", place, { signal }).catch(nullFor(404));
  return response ? (await response.json()).items : [];
}

/**
 * @param {Place} place
 * @param {Value | null} seen
 * @param {number} revision
 */
export function restoreVersion(place, seen, revision) {
  const headers = { ...unchanged(seen), "Content-Type": "application/json" };
  return requestKey("rollback64", place, { method: "POST", headers, body: JSON.stringify({ to_revision: revision }) });
}
