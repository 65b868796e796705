// The Memory view: the prefixes and the keys that hold the most data.

import { fromBinary, toBase64Url, toBinary } from "../lib/bytes.js";
import { count, plural, size } from "../lib/format.js";
import { useShortcuts } from "../lib/hooks.js";
import { html, useState } from "../lib/preact.js";
import { PrefixChoices } from "../lib/prefix-choices.js";
import { PrefixField } from "../lib/prefix-field.js";
import { href, navigate } from "../lib/route.js";
import { Card, DatabaseSelect, KeyName, LoadError, Table } from "../lib/widgets.js";
import { useScan } from "./scan.js";
import { ROWS_MAX } from "./tally.js";

/** A longer name is cut off. */
const NAME_BYTES = 200;

/** @typedef {import("./tally.js").Usage} Usage */

/** @param {Bytes} prefix */
function parentOf(prefix) {
  const rest = toBinary(prefix.slice(0, -1));
  return prefix.slice(0, Math.max(rest.lastIndexOf(":"), rest.lastIndexOf("/")) + 1);
}

/** @param {ViewProps} props */
export function MemoryView({ route, access, restarts }) {
  const { view, db, prefix } = route;
  const canRead = access.canRead({ db, key: prefix });
  const [scans, setScans] = useState(0);
  const parent = { view, db, prefix: parentOf(prefix) };
  useShortcuts({ Escape: () => navigate(parent) });

  return html`
    <main class="cards memory">
      <h1 class="hidden">Memory</h1>
      <div class="bar full">
        <${PrefixField} route=${route} />
        <${DatabaseSelect} databases=${access.databases} db=${db}
          onChange=${(/** @type {number} */ to) => navigate({ view, db: to })} />
        ${prefix.length > 0 && html`<a class="button" href=${href(parent)}>Up</a>`}
        ${
          canRead &&
          html`
          <a class="button" href=${href({ db, prefix })}>Show keys</a>
          <button onClick=${() => setScans(scans + 1)}>Scan again</button>`
        }
      </div>
      ${
        canRead
          ? html`<${Report} key="${db}/${toBase64Url(prefix)}/${scans + restarts}" db=${db} prefix=${prefix} />`
          : html`<div class="card full"><${PrefixChoices} route=${route} access=${access} /></div>`
      }
    </main>`;
}

/**
 * @param {string} name
 * @param {string} target
 */
const nameLink = (name, target) => html`
  <a href=${target}><${KeyName} bytes=${fromBinary(name.slice(0, NAME_BYTES))} />${name.length > NAME_BYTES && "…"}</a>`;

/** @param {{ db: number, prefix: Bytes }} props */
function Report({ db, prefix }) {
  const { tally, isComplete, error, resume } = useScan({ db, key: prefix });

  const sizeCells = (/** @type {Usage} */ { bytes }) => {
    const share = (100 * bytes) / (tally?.bytes || 1);
    return [size(bytes), html`${share.toFixed(1)}%<meter max="100" value=${share} aria-hidden="true" />`];
  };
  const groupRow = (/** @type {Usage} */ group) => [
    group.name === tally?.prefix
      ? html`<span class="quiet">Keys without a ${prefix.length > 0 && "further "}separator</span>`
      : nameLink(group.name, href({ view: "memory", db, prefix: fromBinary(group.name) })),
    ...sizeCells(group),
    count(group.keys),
  ];
  const keyRow = (/** @type {Usage} */ row) => [
    nameLink(row.name, href({ db, key: fromBinary(row.name) })),
    ...sizeCells(row),
    row.type ?? "string",
  ];

  const isScanning = !isComplete && !resume && !error;
  const state = isScanning ? "Scanning…" : !isComplete && "The scan is incomplete, so other keys can be larger.";
  const empty = isComplete ? "No keys." : "No keys so far.";
  const noteFor = (rows = 0) => rows > ROWS_MAX && `the ${ROWS_MAX} largest of ${count(rows)}`;
  return html`
    <div class="bar full">
      <p role="status" aria-busy=${isScanning}>
        ${tally && html`<strong>${plural(tally.keys, "key")} with ${size(tally.bytes)}</strong> in names and values. `}${state}
      </p>
      ${resume && html`<button onClick=${resume}>Scan further</button>`}
      <${LoadError} error=${error} />
    </div>
    <${Card} title="Largest prefixes" span="sizes" note=${noteFor(tally?.groupCount)}>
      <${Table} columns=${["Prefix", "Size#", "Share#", "Keys#"]}
        rows=${tally?.largestGroups.map(groupRow) ?? []} empty=${empty} />
    <//>
    <${Card} title="Largest keys" span="sizes" note=${noteFor(tally?.keys)}>
      <${Table} columns=${["Key", "Size#", "Share#", "Type"]}
        rows=${tally?.largestKeys.map(keyRow) ?? []} empty=${empty} />
    <//>`;
}
