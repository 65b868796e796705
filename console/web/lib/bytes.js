// Converts keys and values, which are always bytes, to and from base64 and kvcli's backslash escapes.

export const EMPTY = new Uint8Array();

/** @param {string} text */
export const utf8 = (text) => new TextEncoder().encode(text);

/**
 * Returns a string with one character for each byte.
 * @param {Bytes} bytes
 */
export function toBinary(bytes) {
  // The number of arguments in a call is limited.
  let binary = "";
  for (let at = 0; at < bytes.length; at += 8192) binary += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return binary;
}

/** @param {string} binary */
export const fromBinary = (binary) => new Uint8Array(binary.length).map((_, at) => binary.charCodeAt(at));

/**
 * Decodes either base64 alphabet.
 * @param {string} text
 */
export const fromBase64 = (text) => fromBinary(atob(text.replaceAll("-", "+").replaceAll("_", "/")));

/** @param {Bytes} bytes */
export const toBase64Url = (bytes) => btoa(toBinary(bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");

/** @param {number} byte */
export const toHex = (byte) => byte.toString(16).padStart(2, "0");

/** @param {Api.Key} item */
export const keyOf = (item) => (item.key_b64 === undefined ? utf8(item.key ?? "") : fromBase64(item.key_b64));

/**
 * Joins a pair of API lists, such as `prefixes` and `prefixes_b64`.
 * @param {string[]} texts
 * @param {string[]} encoded
 */
export const joinLists = (texts = [], encoded = []) => [...texts.map(utf8), ...encoded.map(fromBase64)];

/**
 * @param {Bytes} bytes
 * @param {Bytes} prefix
 */
export const startsWith = (bytes, prefix) => prefix.every((byte, index) => bytes[index] === byte);

/**
 * Compares in byte order, as the server sorts keys.
 * @param {Bytes} a
 * @param {Bytes} b
 */
export function compare(a, b) {
  const index = a.findIndex((byte, at) => byte !== b[at]);
  return index < 0 || index >= b.length ? a.length - b.length : a[index] - b[index];
}

/**
 * Returns null for invalid UTF-8, and keeps a byte order mark.
 * @param {Bytes} bytes
 */
export function decodeUtf8(bytes) {
  const text = new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes);
  return compare(utf8(text), bytes) === 0 ? text : null;
}

/** @type {Record<string, string>} */
const ESCAPES = { "\\": "\\\\", "\n": "\\n", "\t": "\\t", ",": "\\,", "=": "\\=" };

/**
 * Escapes invalid UTF-8, invisible characters and a trailing space, so that different keys look different.
 * @param {Bytes} key
 * @param {boolean} asArgument Whether to also escape the separators of kvcli's arguments.
 */
export function escapeKey(key, asArgument = false) {
  let text = "";
  for (let at = 0; at < key.length;) {
    const length = key[at] < 0xc0 ? 1 : key[at] < 0xe0 ? 2 : key[at] < 0xf0 ? 3 : 4;
    const char = key[at] < 0x80 ? String.fromCharCode(key[at]) : decodeUtf8(key.subarray(at, at + length));
    const bytes = key.subarray(at, (at += char === null ? 1 : length));
    if (char && ESCAPES[char] && (asArgument || !",=".includes(char))) text += ESCAPES[char];
    else if ((char === " " && at < key.length) || (char && !/[\p{C}\p{Z}]/u.test(char))) text += char;
    else text += Array.from(bytes, (byte) => `\\x${toHex(byte)}`).join("");
  }
  return text;
}

/**
 * Reverses `escapeKey`. Throws for an unknown escape.
 * @param {string} text
 */
export function unescapeKey(text) {
  const binary = toBinary(utf8(text)).replace(/\\(x[\da-fA-F]{2}|.?)/gs, (escape) => {
    if (escape.length === 4) return String.fromCharCode(parseInt(escape.slice(2), 16));
    const char = Object.keys(ESCAPES).find((known) => ESCAPES[known] === escape);
    if (!char) throw new Error("Invalid escape. Use \\xHH, \\n or \\t, and \\\\ for a backslash.");
    return char;
  });
  return fromBinary(binary);
}
