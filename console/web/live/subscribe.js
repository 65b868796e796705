// Follows a channel or a pattern through /v1/redis/subscribe and /v1/redis/psubscribe.

import { ApiError, hasStatus, request } from "../lib/api.js";
import { escapeKey, fromBase64, fromBinary, toHex } from "../lib/bytes.js";
import { parseGlob } from "../lib/glob.js";
import { RETRY_MS } from "../lib/hooks.js";
import { serverEvents } from "./events.js";

/** A longer message is cut off. A multiple of three bytes ends at a boundary of base64. */
const PREVIEW_BYTES = 600;

/** The comment that keeps an idle stream open. Any other comment gives the reason why the stream ends. */
const KEEP_ALIVE = "quiet";

/**
 * Text with a wildcard is a pattern. Any other text names one channel, which a token can allow without allowing patterns.
 * @param {string} text
 * @returns {{ command: string, name: string }} The name has one character for each byte.
 */
function subscriptionOf(text) {
  const glob = parseGlob(text);
  if (/[*?[]/.test(glob.replace(/\\./gs, ""))) return { command: "psubscribe", name: glob };

  const name = glob.replace(/\\(.)/gs, "$1");
  // A browser removes the segments "." and ".." from a URL, even if they are percent-encoded.
  if (name === "." || name === "..") return { command: "psubscribe", name: `\\${name}` };
  return { command: "subscribe", name };
}

/**
 * Keeps only the start of the message.
 * @param {string[]} parts The fields of an event, which end with the channel and the message in base64.
 * @returns {Message}
 */
function messageOf(parts) {
  const [channel, encoded] = parts.slice(-2);
  const padding = encoded.slice(-2).split("=").length - 1;
  const size = Math.floor(((encoded.length - padding) * 3) / 4);

  const preview = escapeKey(fromBase64(encoded.slice(0, (PREVIEW_BYTES * 4) / 3)));
  return { time: Date.now(), channel: fromBase64(channel), text: size > PREVIEW_BYTES ? `${preview}…` : preview, size };
}

/**
 * Reports messages until `signal` aborts or the server refuses the subscription. Each interruption is reported as a gap.
 * @param {string} text A channel or a pattern, with escapes.
 * @param {import("./feed.js").Listener<Message>} listener
 */
export async function subscribe(text, { signal, onRows, onStatus }) {
  const { command, name } = subscriptionOf(text);
  const segment = Array.from(fromBinary(name), (byte) => `%${toHex(byte)}`).join("");

  while (!signal.aborted) {
    let isSubscribed = false;
    let reason = "";
    try {
      const response = await request(`redis/${command}/${segment}`, { method: "POST", query: { enc: "base64" }, signal });
      for await (const { data, comment } of serverEvents(response)) {
        if (comment && comment !== KEEP_ALIVE) reason = ` Reason: ${comment}.`;
        if (data === undefined) continue;

        const [kind, ...parts] = data.split(",");
        if (kind === command) {
          isSubscribed = true;
          onStatus("Following");
        } else if (kind === "message" || kind === "pmessage") {
          onRows([messageOf(parts)]);
        }
      }
      onStatus("Reconnecting…");
    } catch (error) {
      if (signal.aborted) return;
      if (hasStatus(error, 400, 401, 403, 404, 414, 422)) return onStatus(`${/** @type {Error} */ (error).message}.`);
      onStatus(error instanceof ApiError && error.status ? `${error.message}. Retrying…` : "Reconnecting…");
    }

    if (isSubscribed) onRows([{ time: Date.now(), text: `Messages may have been missed.${reason}` }]);
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}
