// The part of the Live view that shows the changes of keys as they are committed.

import { escapeKey, toBase64Url } from "../lib/bytes.js";
import { clock, size } from "../lib/format.js";
import { html, useMemo } from "../lib/preact.js";
import { PrefixChoices } from "../lib/prefix-choices.js";
import { PrefixField } from "../lib/prefix-field.js";
import { navigate } from "../lib/route.js";
import { DatabaseSelect, KeyLink, Table } from "../lib/widgets.js";
import { FeedControls, useFeed } from "./feed.js";
import { watch } from "./watch.js";

/** @param {ViewProps} props */
export function Changes({ route, info, access }) {
  const { db, prefix } = route;
  const canWatch = access.canRead({ db, key: prefix });
  const feed = useFeed(canWatch ? watch.bind(null, { db, key: prefix }) : undefined, [db, toBase64Url(prefix), canWatch]);

  const rows = useMemo(() => feed.rows.map((change) => row(db, change)), [feed.rows]);
  const revision = info.features.includes("partitions") ? "Partition: revision#" : "Revision#";
  const columns = ["Received", "Change", "Key", "Value", "Size#", revision];
  return html`
    <div class="bar">
      <${PrefixField} route=${route} />
      <${DatabaseSelect} databases=${access.databases} db=${db}
        onChange=${(/** @type {number} */ to) => navigate({ view: "live", db: to, prefix })} />
      ${canWatch && html`<${FeedControls} feed=${feed} noun="change" />`}
    </div>
    <section class="card changes" aria-label="Changes">
      ${
        canWatch
          ? html`<${Table} columns=${columns} rows=${rows}
            empty="No changes yet. Writes, deletes and expiries appear here as they happen." />`
          : html`<${PrefixChoices} route=${route} access=${access} />`
      }
    </section>`;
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
