// Splits JSON into tokens, and applies edits of the indented text to the stored text. Nothing here parses a value, so numbers,
// escapes, duplicate names and the order of names stay as they are.

import { matchItems } from "../lib/diff.js";

/** A string, which an edit may have left open, a punctuation mark, or any other word. */
const TOKEN = /("(?:[^"\\\n]|\\.)*"?|[[\]{},:]|[^ \t\r\n"[\]{},:]+)/;
const CLOSED_STRING = /^"(?:[^"\\]|\\.)*"$/s;
const PUNCTUATION = /^[[\]{},:]$/;
const LITERAL = /^(true|false|null|-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?)$/;

/**
 * Splits any text. The odd pieces are tokens, and the even pieces are the gaps of white space around them, which may be empty.
 * @param {string} text
 */
export const splitJson = (text) => text.split(TOKEN);

/**
 * Returns the kind of a token, or nothing for punctuation and gaps.
 * @param {string[]} pieces
 * @param {number} index
 */
export function kindOf(pieces, index) {
  const piece = pieces[index];
  if (index % 2 === 0 || PUNCTUATION.test(piece)) return undefined;
  if (CLOSED_STRING.test(piece)) return pieces[index + 2] === ":" ? "name" : "string";
  return LITERAL.test(piece) ? "literal" : "invalid";
}

/**
 * Returns `stored` with the changes that lead from `indented` to `edited`. Unchanged gaps keep their stored white space. If the
 * stored text is on one line, new gaps follow its style.
 * @param {string} stored
 * @param {string} indented The same tokens as `stored`, with other white space.
 * @param {string} edited
 */
export function applyEdits(stored, indented, edited) {
  const storedPieces = splitJson(stored);
  const pieces = splitJson(edited);
  const matches = matchItems(splitJson(indented), pieces);

  const isOneLine = !stored.trim().includes("\n");
  const gapAfter = (/** @type {string} */ mark) =>
    storedPieces.includes(mark) ? storedPieces[storedPieces.indexOf(mark) + 1] : "";
  const style = new Map([",", ":"].map((mark) => [mark, gapAfter(mark)]));

  const merged = pieces.map((piece, index) => {
    if (index % 2 === 1 || isSignificant(pieces, index)) return piece;
    const match = matches.get(index);
    if (match !== undefined) return storedPieces[match];
    const isInside = index > 0 && index < pieces.length - 1;
    return isOneLine && isInside ? (style.get(pieces[index - 1]) ?? "") : piece;
  });
  return merged.join("");
}

/**
 * Returns whether replacing a gap could change the tokens, as in `1 2`. Such a gap occurs only in invalid JSON.
 * @param {string[]} pieces
 * @param {number} index
 */
function isSignificant(pieces, index) {
  const before = pieces[index - 1] ?? ",";
  const after = pieces[index + 1] ?? ",";
  const isOpenString = before.startsWith('"') && !CLOSED_STRING.test(before);
  return isOpenString || !(PUNCTUATION.test(before) || PUNCTUATION.test(after));
}
