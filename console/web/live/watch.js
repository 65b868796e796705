// Follows the changes of keys through /v1/watch.

import { ApiError, hasStatus, request } from "../lib/api.js";
import { fromBase64, keyOf, toBase64Url, utf8 } from "../lib/bytes.js";
import { RETRY_MS } from "../lib/hooks.js";
import { describeEdit } from "../lib/members.js";
import { serverEvents } from "./events.js";

const PREVIEW_BYTES = 120;
const PREVIEW_EDITS = 5;

/** @param {Api.Patch} patch */
function summaryOf({ type, edits = [] }) {
  const shown = edits.filter(({ op }) => op !== "event");
  // The patch has no edits of members if it changed only the expiry or the groups of a stream.
  const text = shown.slice(0, PREVIEW_EDITS).map(describeEdit).join("; ") || edits.map(({ name }) => name).join(", ");
  return `${type}: ${text || "expiry changed"}${shown.length > PREVIEW_EDITS ? "; …" : ""}`;
}

/**
 * Keeps only the start of each value.
 * @param {Api.Commit} commit
 * @returns {Change[]}
 */
const changesOf = ({ revision, partition, events }) =>
  events.map((event) => ({
    time: Date.now(),
    op: event.op,
    revision,
    partition: event.partition ?? partition,
    key: event.op === "clear" ? undefined : keyOf(event),
    size: event.size,
    summary: event.edits && summaryOf(event),
    preview: event.value_b64
      ? fromBase64(event.value_b64.slice(0, PREVIEW_BYTES))
      : utf8(event.value?.slice(0, PREVIEW_BYTES) ?? ""),
  }));

/**
 * Reports changes until `signal` aborts. After an interruption it resumes at the last position, or else reports a gap.
 * @param {Place} place
 * @param {import("./feed.js").Listener<Change>} listener
 */
export async function watch({ db, key }, { signal, onRows, onStatus }) {
  let position = "";
  let store = "";
  const reportGap = () => {
    position = "";
    onRows([{ time: Date.now(), op: "gap" }]);
  };
  while (!signal.aborted) {
    try {
      const headers = position ? { "Last-Event-ID": position } : undefined;
      const response = await request("watch", { query: { db, prefix_b64: toBase64Url(key) }, headers, signal });
      if (position && store !== response.headers.get("Kvd-Store")) reportGap();
      store = response.headers.get("Kvd-Store") ?? "";
      onStatus("Watching");
      for await (const { id, event, data } of serverEvents(response)) {
        position = id ?? position;
        if (event === "commit") onRows(changesOf(JSON.parse(data)));
        if (event === "lagged") reportGap();
      }
      onStatus("Reconnecting…");
    } catch (error) {
      if (signal.aborted) return;
      if (position && hasStatus(error, 400, 410)) reportGap();
      onStatus(error instanceof ApiError && error.status ? `${error.message}. Retrying…` : "Reconnecting…");
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}
