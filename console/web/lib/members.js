// Converts the members of collections to bytes and to escaped text.

import { escapeKey, fromBase64, utf8 } from "./bytes.js";

/** A longer name or value is cut off. */
const CELL_BYTES = 1000;

/** What each type and one of its members are called. */
export const NOUNS = {
  hash: { type: "Hash", one: "field", many: "fields" },
  list: { type: "List", one: "element", many: "elements" },
  set: { type: "Set", one: "member", many: "members" },
  zset: { type: "Sorted set", one: "member", many: "members" },
  stream: { type: "Stream", one: "entry", many: "entries" },
};

/**
 * Decodes one of the API's pairs of fields, such as `value` and `value_b64`.
 * @param {string} [text]
 * @param {string} [encoded]
 */
const bytesOf = (text, encoded) => (encoded === undefined ? utf8(text ?? "") : fromBase64(encoded));

/** @param {Api.Member} member */
export const fieldOf = ({ field, field_b64 }) => bytesOf(field, field_b64);

/** @param {Api.Member} member */
export const valueOf = ({ value, value_b64 }) => bytesOf(value, value_b64);

/** @param {Bytes} bytes */
export const abbreviate = (bytes) => escapeKey(bytes.subarray(0, CELL_BYTES)) + (bytes.length > CELL_BYTES ? "…" : "");

/**
 * Escapes the start of one of the API's pairs of fields, without decoding the rest of a long value.
 * @param {string} [text]
 * @param {string} [encoded]
 */
export const textOf = (text, encoded) => abbreviate(bytesOf(text?.slice(0, 2 * CELL_BYTES), encoded?.slice(0, 4 * CELL_BYTES)));

/**
 * Formats a time in the browser's time zone. Returns an empty string for a time beyond the range of dates.
 * @param {number} timeMs
 */
export function dateTime(timeMs) {
  const local = new Date(timeMs - new Date(timeMs).getTimezoneOffset() * 60_000);
  return local.getUTCFullYear() <= 9999 ? local.toISOString().replace("T", " ").replace("Z", "") : "";
}

/**
 * Returns the time in the ID of a stream's entry. An application can choose IDs such as `5-1`, which are not times.
 * @param {string} id
 */
export const timeOfId = (id) => (parseInt(id) >= Date.UTC(2000, 0) ? dateTime(parseInt(id)) : "");

/**
 * Returns the parts of a member as text.
 * @param {Api.Member} member
 * @returns {string[]}
 */
export function cellsOf({ id = "", fields, field, field_b64, value, value_b64, score, expires_at_ms }) {
  if (fields) return [id, fields.map((pair) => cellsOf(pair).slice(0, 2).join("=")).join(" ")];
  const text = textOf(value, value_b64);
  if (score !== undefined) return [text, String(score)];
  if ((field ?? field_b64) === undefined) return [text];
  return [textOf(field, field_b64), text, expires_at_ms ? new Date(expires_at_ms).toLocaleString("en-GB") : ""];
}

/** @param {Api.Edit} edit */
export const describeEdit = ({ op, member, name, name_b64, rank, count }) =>
  [op, ...(member ? cellsOf(member) : [textOf(name, name_b64)]), count, rank !== undefined && `at ${rank}`]
    .filter(Boolean)
    .join(" ");
