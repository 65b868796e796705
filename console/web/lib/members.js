// Converts the members of collections to escaped text.

import { escapeKey, fromBase64, utf8 } from "./bytes.js";

/** A longer name or value is cut off. */
const CELL_BYTES = 1000;

/** @type {Record<string, string[]>} */
export const COLUMNS = { hash: ["Field", "Value", "Expires"], zset: ["Value", "Score#"], stream: ["ID", "Fields"] };

/**
 * Escapes one of the API's pairs of fields, such as `value` and `value_b64`.
 * @param {string} [text]
 * @param {string} [encoded]
 */
export function textOf(text, encoded) {
  const bytes = encoded === undefined ? utf8(text ?? "") : fromBase64(encoded);
  return escapeKey(bytes.subarray(0, CELL_BYTES)) + (bytes.length > CELL_BYTES ? "…" : "");
}

/**
 * Returns the text for each of a type's columns.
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
