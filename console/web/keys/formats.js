// Turns a value's bytes into editable text, indented JSON or a hex dump, and recognizes images.

import { compare, decodeUtf8, toBinary, toHex, utf8 } from "../lib/bytes.js";

const BOM = "\ufeff";

/**
 * Returns the text for a textarea, and the function that turns edited text back into bytes. A textarea converts CR LF and CR to
 * LF, so the result is null unless the unedited text would be saved as exactly the same bytes.
 * @param {Bytes} bytes
 */
export function toEditable(bytes) {
  const stored = decodeUtf8(bytes);
  if (stored === null) return null;
  const bom = stored.startsWith(BOM) ? BOM : "";
  const newline = stored.includes("\r\n") ? "\r\n" : "\n";
  const text = stored.slice(bom.length).replace(/\r\n?/g, "\n");
  const encode = (/** @type {string} */ edited) => utf8(bom + edited.replaceAll("\n", newline));
  return compare(encode(text), bytes) ? null : { text, encode };
}

/**
 * Decodes a part of a value, ignoring a character that is cut off at either end. Returns null for binary data.
 * @param {Value} value
 */
export function toText({ bytes, offset, size }) {
  if (bytes.length === size) return decodeUtf8(bytes);
  const text = new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes);
  const inner = text.replace(offset ? /^\ufffd{1,3}|\ufffd$/g : /\ufffd$/, "");
  return inner.includes("\ufffd") ? null : inner;
}

/**
 * Returns whether text has control characters other than tabs and line breaks.
 * @param {string} text
 */
export const looksBinary = (text) => /[^\P{Cc}\t\r\n]/u.test(text);

/**
 * Returns whether text is a JSON object or array. The parsed value is not used, because parsing rounds numbers.
 * @param {string} text
 */
export function isJson(text) {
  try {
    return Boolean(/^\s*[[{]/.test(text) && JSON.parse(text));
  } catch {
    return false;
  }
}

const INDENT_MAX = 40;

/** @param {string} contentType */
export const promisesJson = (contentType) => /^[^;]*[/+]json\s*(;|$)/i.test(contentType);

/**
 * Returns whether a content type promises JSON that the text is not.
 * @param {string} contentType
 * @param {string} text
 */
export function isInvalidJson(contentType, text) {
  if (!promisesJson(contentType)) return false;
  try {
    JSON.parse(text);
    return false;
  } catch {
    return true;
  }
}

/**
 * Indents valid JSON, and changes only the white space between its tokens.
 * @param {string} text
 */
export function indentJson(text) {
  let depth = 0;
  const newline = (/** @type {number} */ level) => `\n${"  ".repeat(Math.min(level, INDENT_MAX))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\[\s*\]|\{\s*\}|[[\]{},:]|\s+/g, (token) => {
    if (token[0] === '"') return token;
    if (token === ":") return ": ";
    if (token === ",") return token + newline(depth);
    if (token === "{" || token === "[") return token + newline(++depth);
    if (token === "}" || token === "]") return newline(--depth) + token;
    return token.replace(/\s/g, "");
  });
}

/**
 * @param {Value} value
 * @param {number} width The number of bytes on a line.
 */
export function toHexLines({ bytes, offset }, width) {
  return Array.from({ length: Math.ceil(bytes.length / width) }, (_, line) => {
    const row = bytes.subarray(line * width, (line + 1) * width);
    const address = (offset + line * width).toString(16).padStart(8, "0");
    return `${address}  ${Array.from(row, toHex)
      .join(" ")
      .padEnd(width * 3)} ${toBinary(row).replace(/[^ -~]/g, ".")}`;
  });
}

/** SVG is not listed, because it can contain scripts. */
const IMAGE_SIGNATURES = { png: /^\x89PNG\r\n/, jpeg: /^\xff\xd8\xff/, gif: /^GIF8[79]a/, webp: /^RIFF.{4}WEBP/s };

/**
 * Returns the media type of an image from its first bytes, regardless of the stored type.
 * @param {Value} value
 */
export function imageType({ bytes, offset }) {
  const found = Object.entries(IMAGE_SIGNATURES).find(([, signature]) => signature.test(toBinary(bytes.subarray(0, 12))));
  return found && !offset ? `image/${found[0]}` : null;
}
