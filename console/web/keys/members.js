// Shows the members of a collection in pages. Members cannot be edited.

import { count, plural } from "../lib/format.js";
import { useRequest } from "../lib/hooks.js";
import { COLUMNS, cellsOf } from "../lib/members.js";
import { html, useState } from "../lib/preact.js";
import { LoadError, Table } from "../lib/widgets.js";
import { readMembers } from "./store.js";

/** @param {{ place: Place, first: Api.MemberPage, children: Children }} props */
export function Members({ place, first, children }) {
  // The cursor of each page after the first, and the number of members before that page.
  const [trail, setTrail] = useState(/** @type {{ cursor: number, skipped: number }[]} */ ([]));
  const { cursor, skipped } = trail.at(-1) ?? { cursor: 0, skipped: 0 };
  const { data: page, error } = useRequest(
    async (signal) => (cursor ? (await readMembers(place, { cursor, signal })).json() : first),
    [cursor, first],
  );
  /** @type {Api.Member[]} */
  const members = page?.members ?? [];
  const rows = members.map((member) => cellsOf(member).map((cell) => html`<code>${cell}</code>`));
  const next = () => setTrail([...trail, { cursor: page.cursor, skipped: skipped + members.length }]);
  return html`
    <div class="bar"><span class="right" />${children}</div>
    <${LoadError} error=${error} />
    ${
      page &&
      html`
      <section class="panel members" aria-label="Members">
        <${Table} columns=${COLUMNS[page.type] ?? ["Value"]} rows=${rows} empty="This page has no members." />
      </section>`
    }
    <div class="bar">
      <button disabled=${!trail.length} onClick=${() => setTrail(trail.slice(0, -1))}>Previous</button>
      <button disabled=${!page?.cursor} onClick=${next}>Next</button>
      <span class="quiet">
        ${rows.length > 0 && `${count(skipped + 1)} to ${count(skipped + rows.length)} of ${plural(page.length, "member")}`}
        ${page && page.etag !== first.etag && " (the key has changed since its first page was read)"}
      </span>
    </div>`;
}
