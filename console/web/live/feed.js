// Keeps the newest rows of a stream of events, and shows the controls that pause it.

import { plural } from "../lib/format.js";
import { useShortcuts } from "../lib/hooks.js";
import { html, useLayoutEffect, useState } from "../lib/preact.js";

const ROWS_MAX = 200;
const RENDER_MS = 200;

/**
 * @template Row
 * @typedef {{ signal: AbortSignal, onRows: (rows: Row[]) => void, onStatus: (status: string) => void }} Listener
 */

/**
 * Calls `follow` now and whenever `inputs` change. A pause freezes the rows, but the stream continues.
 * @template Row
 * @param {((listener: Listener<Row>) => unknown) | undefined} follow Undefined if there is nothing to follow.
 * @param {unknown[]} inputs
 */
export function useFeed(follow, inputs) {
  const [feed, setFeed] = useState({ rows: /** @type {Row[]} */ ([]), total: 0 });
  const [status, setStatus] = useState("");
  const [paused, setPaused] = useState(/** @type {typeof feed | null} */ (null));
  const togglePause = () => setPaused(paused ? null : feed);
  useShortcuts({ p: togglePause });

  useLayoutEffect(() => {
    const controller = new AbortController();
    let latest = { rows: /** @type {Row[]} */ ([]), total: 0 };
    const onRows = (/** @type {Row[]} */ added) => {
      latest = { rows: [...added.toReversed(), ...latest.rows].slice(0, ROWS_MAX), total: latest.total + added.length };
    };

    setFeed(latest);
    setPaused(null);
    setStatus(follow ? "Connecting…" : "");

    follow?.({ signal: controller.signal, onRows, onStatus: setStatus });
    const timer = setInterval(() => setFeed(latest), RENDER_MS);
    return () => {
      controller.abort();
      clearInterval(timer);
    };
  }, inputs);

  return { rows: (paused ?? feed).rows, total: feed.total, pausedAt: paused?.total, status, togglePause };
}

/** @param {{ feed: ReturnType<typeof useFeed>, noun: string }} props */
export function FeedControls({ feed: { total, pausedAt, status, togglePause }, noun }) {
  const isPaused = pausedAt !== undefined;
  return html`
    <button onClick=${togglePause}>${isPaused ? "Resume" : "Pause"}</button>
    <span role="status">${isPaused ? "Paused" : status}</span>
    <span class="quiet">
      ${isPaused ? `${plural(total - pausedAt, noun)} since the pause` : plural(total, noun)}
      ${!isPaused && total > ROWS_MAX && `, the last ${ROWS_MAX} are shown`}
    </span>`;
}
