// Checks an export file before an import. The server writes keys as they arrive, so it would find a truncated file too late.

import { toBinary } from "../lib/bytes.js";
import { plural } from "../lib/format.js";

/** The header and the trailer are each within this many bytes of the file's start and end. */
const EDGE_BYTES = 4096;

const NEWLINE = 0x0a;
const SPACE = 0x20;

/** Matches the CBOR map `{"end":true,"items":N}` at the end of a string with one character for each byte. */
// eslint-disable-next-line no-control-regex -- The control characters are CBOR's integer types.
const CBOR_TRAILER = /\xa2cend\xf5eitems([\0-\x17]|\x18.|\x19.{2}|\x1a.{4}|\x1b.{8})$/s;

/** @param {Blob} blob */
const readBinary = async (blob) => toBinary(new Uint8Array(await blob.arrayBuffer()));

/**
 * Returns the number of keys that the last line of an NDJSON export declares, or null if that line is not a trailer.
 * @param {Blob} file
 * @returns {Promise<number | null>}
 */
export async function declaredKeys(file) {
  const line = (await file.slice(-EDGE_BYTES).text()).trimEnd().split("\n").at(-1) ?? "";
  try {
    const { end, items } = JSON.parse(line);
    return end === true && Number.isInteger(items) ? items : null;
  } catch {
    return null;
  }
}

/**
 * Counts the lines that are not blank, without holding the file in memory.
 * @param {Blob} file
 */
async function countLines(file) {
  const reader = file.stream().getReader();
  let [lines, isInLine] = [0, false];
  for (let chunk; (chunk = (await reader.read()).value);) {
    for (let at = 0; at < chunk.length; at++) {
      if (chunk[at] === NEWLINE) isInLine = false;
      else if (!isInLine && chunk[at] > SPACE) [lines, isInLine] = [lines + 1, true];
    }
  }
  return lines;
}

/**
 * Returns the body and the content type to upload. Throws if the file is not a complete export.
 * @param {Blob} file
 * @param {boolean} isIntoOneDatabase
 */
export async function checkExport(file, isIntoOneDatabase) {
  const rejection = (/** @type {string} */ reason) => new Error(`${reason} Nothing was imported.`);
  // Some editors add a UTF-8 byte order mark.
  const body = (await readBinary(file.slice(0, 3))) === "\xef\xbb\xbf" ? file.slice(3) : file;
  const head = (await readBinary(body.slice(0, EDGE_BYTES))).replace(/^[ \t\r\n]+/, "");
  if (!head) throw rejection("The file is empty.");
  if (head.startsWith("\x1f\x8b")) throw rejection("The file is compressed with gzip. Decompress it first.");
  if (/^(\xff\xfe|\xfe\xff|\0?\{\0)/.test(head)) throw rejection("The file is encoded as UTF-16. Convert it to UTF-8 first.");

  const isCbor = /^[\xa0-\xbf\xd9]/.test(head);
  const header = isCbor ? head.slice(0, 64) : head.split("\n")[0];
  if (!(isCbor ? header.includes("kvd_export") : /^\{.*"kvd_export"/.test(header))) {
    throw rejection("The file is not a kvd export. Use kvcli import, which also reads CSV, .env and other formats.");
  }
  if (isIntoOneDatabase && /all_databases(\xf5|"\s*:\s*true)/.test(header)) {
    throw rejection('The file is an export of all databases, which cannot be merged into one. Choose "As in the file".');
  }

  const truncated = rejection("The file is truncated: it does not end with an export's last record. Export or copy it again.");
  if (isCbor) {
    if (!CBOR_TRAILER.test(await readBinary(body.slice(-EDGE_BYTES)))) throw truncated;
    return { body, contentType: "application/cbor-seq" };
  }
  const declared = await declaredKeys(body);
  if (declared === null) throw truncated;
  // The header and the trailer are not keys.
  const found = (await countLines(body)) - 2;
  // A large collection has several lines.
  if (/"kvd_export"\s*:\s*1/.test(header) ? found !== declared : found < declared) {
    throw rejection(`The file's last line declares ${plural(declared, "key")}, but the file has ${plural(found, "key")}.`);
  }
  return { body, contentType: "application/x-ndjson" };
}
