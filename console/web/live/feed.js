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
 * The only feed that is being followed.
 * @type {{ inputs: unknown[], controller: AbortController, rows: any[], total: number, status: string } | undefined}
 */
let current;

/**
 * Returns the current feed if it has these inputs, and otherwise replaces it.
 * @param {((listener: Listener<any>) => unknown) | undefined} follow
 * @param {unknown[]} inputs
 */
function open(follow, inputs) {
  if (current && !current.controller.signal.aborted && current.inputs.every((input, at) => input === inputs[at])) return current;
  current?.controller.abort();

  /** @type {NonNullable<typeof current>} */
  const feed = { inputs, controller: new AbortController(), rows: [], total: 0, status: follow ? "Connecting…" : "" };
  const onRows = (/** @type {unknown[]} */ added) => {
    feed.rows = [...added.toReversed(), ...feed.rows].slice(0, ROWS_MAX);
    feed.total += added.length;
  };
  follow?.({ signal: feed.controller.signal, onRows, onStatus: (status) => (feed.status = status) });
  return (current = feed);
}

/**
 * Calls `follow` now and whenever `inputs` change. A pause freezes the rows, but the stream continues.
 * @template Row
 * @param {((listener: Listener<Row>) => unknown) | undefined} follow Undefined if there is nothing to follow.
 * @param {unknown[]} inputs
 * @param {{ outlivesView?: boolean }} options A feed that outlives its view continues until another feed replaces it.
 */
export function useFeed(follow, inputs, { outlivesView } = {}) {
  const [feed, setFeed] = useState({ rows: /** @type {Row[]} */ ([]), total: 0 });
  const [status, setStatus] = useState("");
  const [paused, setPaused] = useState(/** @type {typeof feed | null} */ (null));
  const togglePause = () => setPaused(paused ? null : feed);
  useShortcuts({ p: togglePause });

  useLayoutEffect(() => {
    const source = open(follow, inputs);
    const update = () => {
      setFeed((shown) => (shown.rows === source.rows ? shown : { rows: source.rows, total: source.total }));
      setStatus(source.status);
    };

    update();
    setPaused(null);
    const timer = setInterval(update, RENDER_MS);
    return () => {
      if (!outlivesView) source.controller.abort();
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
