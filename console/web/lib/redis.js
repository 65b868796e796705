// Sends Redis commands through the REST API. Strings in replies are bytes, so binary data survives.

import { ApiError, request } from "./api.js";
import { fromBase64, toBinary, utf8 } from "./bytes.js";

/** @typedef {(string | number | Bytes)[]} Command */

/**
 * A reply has the shape that it has in RESP2. An integer is a bigint only if a number would round it.
 * @typedef {null | number | bigint | Bytes | ApiError | Replies} Reply
 * @typedef {Reply[]} Replies
 */

/** @param {Command} command */
const encodeCommand = (command) =>
  command.map((argument) => (argument instanceof Uint8Array ? { base64: btoa(toBinary(argument)) } : String(argument)));

/**
 * @param {any} result
 * @returns {Reply}
 */
function decodeResult(result) {
  if (Array.isArray(result)) return result.map(decodeResult);
  // The status OK is the only string that the server does not encode.
  if (typeof result === "string") return result === "OK" ? utf8(result) : fromBase64(result);
  return result?.error === undefined ? result : new ApiError(400, result.error);
}

/**
 * Keeps all digits of a 64-bit integer, if the browser provides the source text.
 * @param {string} _name
 * @param {unknown} value
 * @param {{ source?: string }} [context]
 */
const keepDigits = (_name, value, context) =>
  Number.isInteger(value) && !Number.isSafeInteger(value) && context?.source ? BigInt(context.source) : value;

/**
 * @param {string} path
 * @param {number} db
 * @param {unknown} body
 * @param {AbortSignal} [signal]
 */
async function post(path, db, body, signal) {
  const headers = { "Content-Type": "application/json", "Upstash-Encoding": "base64" };
  const response = await request(path, { method: "POST", query: { db }, headers, body: JSON.stringify(body), signal });
  return JSON.parse(await response.text(), keepDigits);
}

/**
 * Returns the reply to one command. An error reply is thrown as an ApiError with the status 400.
 * @template {Reply} [T=Reply] The shape of the reply, which is not checked.
 * @param {number} db
 * @param {Command} command
 * @param {AbortSignal} [signal]
 * @returns {Promise<T>}
 */
export async function redis(db, command, signal) {
  const { result } = await post("redis", db, encodeCommand(command), signal);
  return /** @type {T} */ (decodeResult(result));
}

/**
 * Sends several commands in one request, and throws the first error reply. The commands are not atomic.
 * @template {Replies} [T=Replies] The shapes of the replies, which are not checked.
 * @param {number} db
 * @param {Command[]} commands
 * @param {AbortSignal} [signal]
 * @returns {Promise<T>}
 */
export async function pipeline(db, commands, signal) {
  /** @type {{ result?: unknown, error?: string }[]} */
  const outcomes = await post("redis/pipeline", db, commands.map(encodeCommand), signal);
  const error = outcomes.find((outcome) => outcome.error !== undefined)?.error;
  if (error !== undefined) throw new ApiError(400, error);
  return /** @type {T} */ (outcomes.map(({ result }) => decodeResult(result)));
}
