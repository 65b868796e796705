// Builds Redis's glob patterns, as strings with one character for each byte.

import { toBinary, unescapeKey, utf8 } from "./bytes.js";

/**
 * Returns a glob that matches only `bytes`.
 * @param {Bytes} bytes
 */
export const escapeGlob = (bytes) => toBinary(bytes).replace(/[*?[\]\\]/g, "\\$&");

/**
 * A typed pattern has the escapes of keys. Any other backslash makes the next character literal, as in Redis.
 * @param {string} pattern
 */
export const parseGlob = (pattern) =>
  toBinary(utf8(pattern)).replace(/\\(x[\da-fA-F]{2}|.?)/gs, (escape) =>
    /^\\(x..|n|t)$/.test(escape) ? escapeGlob(unescapeKey(escape)) : escape,
  );
