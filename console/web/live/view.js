// The Live view: changes as they are committed.

import { escapeKey, toBase64Url } from "../lib/bytes.js";
import { clock, plural, size } from "../lib/format.js";
import { useShortcuts } from "../lib/hooks.js";
import { html, useLayoutEffect, useMemo, useState } from "../lib/preact.js";
import { PrefixField } from "../lib/prefix-field.js";
import { href, navigate } from "../lib/route.js";
import { DatabaseSelect, KeyLink, KeyName, Table } from "../lib/widgets.js";
import { watch } from "./watch.js";

const ROWS_MAX = 200;
const RENDER_MS = 200;

/** @param {ViewProps} props */
export function LiveView({ route, info, access }) {
  const { db, prefix } = route;
  const canWatch = access.canRead({ db, key: prefix });
  const [feed, setFeed] = useState({ changes: /** @type {Change[]} */ ([]), total: 0 });
  const [status, setStatus] = useState("");
  // A pause freezes the table, but the watch continues.
  const [paused, setPaused] = useState(/** @type {typeof feed | null} */ (null));
  const togglePause = () => setPaused(paused ? null : feed);
  useShortcuts({ p: togglePause });

  useLayoutEffect(() => {
    const controller = new AbortController();
    let latest = { changes: /** @type {Change[]} */ ([]), total: 0 };
    const onChanges = (/** @type {Change[]} */ added) => {
      latest = { changes: [...added.toReversed(), ...latest.changes].slice(0, ROWS_MAX), total: latest.total + added.length };
    };
    setFeed(latest);
    setPaused(null);
    setStatus(canWatch ? "Connecting…" : "");
    if (canWatch) watch({ db, key: prefix }, { signal: controller.signal, onChanges, onStatus: setStatus });
    const timer = setInterval(() => setFeed(latest), RENDER_MS);
    return () => {
      controller.abort();
      clearInterval(timer);
    };
  }, [db, toBase64Url(prefix), canWatch]);

  const { changes } = paused ?? feed;
  const rows = useMemo(() => changes.map((change) => row(db, change)), [changes]);
  const columns = [
    "Received",
    "Change",
    "Key",
    "Value",
    "Size#",
    info.features.includes("partitions") ? "Partition: revision#" : "Revision#",
  ];
  return html`
    <main class="live">
      <h1 class="hidden">Live</h1>
      <div class="bar">
        <${PrefixField} route=${route} />
        <${DatabaseSelect} databases=${access.databases} db=${db}
          onChange=${(/** @type {number} */ to) => navigate({ ...route, db: to })} />
        ${canWatch && html`<button onClick=${togglePause}>${paused ? "Resume" : "Pause"}</button>`}
        <span role="status">${paused ? "Paused" : status}</span>
        ${
          canWatch &&
          html`
          <span class="quiet">
            ${paused ? `${plural(feed.total - paused.total, "change")} since the pause` : plural(feed.total, "change")}
            ${!paused && feed.total > ROWS_MAX && `, the last ${ROWS_MAX} are shown`}
          </span>`
        }
      </div>
      <section class="card" aria-label="Changes">
        ${
          canWatch
            ? html`<${Table} columns=${columns} rows=${rows}
              empty="No changes yet. Writes, deletes and expiries appear here as they happen." />`
            : html`
            <p>Choose a prefix that your token may read:</p>
            ${access.readable.map(
              (key) =>
                html`<p><a href=${href({ view: "live", db, prefix: key })}><${KeyName} bytes=${key} empty="All keys" /></a></p>`,
            )}`
        }
      </section>
    </main>`;
}

/**
 * @param {number} db
 * @param {Change} change
 */
function row(db, { time, op, key, preview, summary, size: bytes, revision, partition }) {
  const subject = key ? KeyLink({ db, key }) : op === "gap" ? "Some changes were missed." : "All keys were deleted.";
  return [
    clock(time),
    html`<span class=${op === "set" || op === "patch" ? "tag" : "tag warn"}>${op}</span>`,
    subject,
    html`<code class="preview quiet">${summary ?? (preview && escapeKey(preview))}</code>`,
    bytes === undefined ? "" : size(bytes),
    partition === undefined ? revision : `${partition}: ${revision}`,
  ];
}
