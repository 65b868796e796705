// Formats a reply as redis-cli does.

import { escapeKey } from "../lib/bytes.js";
import { count, plural } from "../lib/format.js";

/** The rest of a longer reply is not shown. */
const LINES_MAX = 1000;
const BYTES_MAX = 64 * 1024;

/** @typedef {import("../lib/redis.js").Reply} Reply */

/**
 * Yields each value that is not a filled array, with the numbers and the indentation that precede it.
 * @param {Reply} reply
 * @returns {Generator<[string, Reply]>}
 */
function* linesOf(reply, margin = "") {
  if (!Array.isArray(reply) || !reply.length) return yield [margin, reply];

  const width = String(reply.length).length;
  for (const [index, item] of reply.entries()) {
    yield* linesOf(item, `${index ? " ".repeat(margin.length) : margin}${String(index + 1).padStart(width)}) `);
  }
}

/**
 * @param {Reply} value
 * @param {number} bytesMax
 */
function formatValue(value, bytesMax) {
  if (value === null) return "(nil)";
  if (value instanceof Error) return `(error) ${value.message}`;
  if (Array.isArray(value)) return "(empty array)";
  if (!(value instanceof Uint8Array)) return `(integer) ${value}`;

  const quoted = `"${escapeKey(value.subarray(0, bytesMax)).replaceAll('"', '\\"')}"`;
  return value.length > bytesMax ? `${quoted}… (${plural(value.length, "byte")} in all)` : quoted;
}

/** @param {Reply} reply */
export function formatReply(reply) {
  const lines = [];
  let bytesLeft = BYTES_MAX;
  for (const [margin, value] of linesOf(reply)) {
    if (lines.length === LINES_MAX || bytesLeft <= 0) {
      lines.push(`… The rest is not shown. The reply has ${count(/** @type {Reply[]} */ (reply).length)} elements.`);
      break;
    }
    lines.push(margin + formatValue(value, bytesLeft));
    if (value instanceof Uint8Array) bytesLeft -= value.length;
  }

  const text = lines.join("\n");
  return text === '"OK"' ? "OK" : text;
}
