// Splits a command line into arguments, with the quoting rules of redis-cli.

import { fromBinary, toBinary, utf8 } from "../lib/bytes.js";

/** An argument is plain text, which may end in one quoted part. White space or the end of the line must follow it. */
const ARGUMENT = /([^ \t"']*)(?:"((?:[^"\\]|\\.)*)"|'((?:\\'|\\(?!')|[^'\\])*)')?(?:[ \t]+|$)/sy;

/** @type {Record<string, string>} */
const ESCAPES = { n: "\n", r: "\r", t: "\t", b: "\b", a: "\x07" };

/** @param {string} quoted */
const unescapeQuoted = (quoted) =>
  quoted.replace(/\\(x[\da-fA-F]{2}|.)/gs, (_, code) =>
    code.length === 3 ? String.fromCharCode(parseInt(code.slice(1), 16)) : (ESCAPES[code] ?? code),
  );

/**
 * Throws if a quote is not closed, or is followed by more text.
 * @param {string} line
 */
export function splitArguments(line) {
  const binary = toBinary(utf8(line)).replace(/^[ \t]+/, "");
  /** @type {Bytes[]} */
  const parts = [];
  for (ARGUMENT.lastIndex = 0; ARGUMENT.lastIndex < binary.length;) {
    const match = ARGUMENT.exec(binary);
    if (!match) {
      throw new Error(`A quote must be closed, and followed by a space. Put JSON in single quotes, as in '{"a":1}'.`);
    }
    const [, plain, doubleQuoted = "", singleQuoted = ""] = match;
    parts.push(fromBinary(plain + unescapeQuoted(doubleQuoted) + singleQuoted.replaceAll("\\'", "'")));
  }
  return parts;
}
