// Lists a key's versions, and compares an old version with the current one.

import { milliseconds, size } from "../lib/format.js";
import { useNow, useRequest } from "../lib/hooks.js";
import { html } from "../lib/preact.js";
import { href } from "../lib/route.js";
import { LoadError } from "../lib/widgets.js";
import { Comparison } from "./compare.js";
import { explainConflict } from "./editor.js";
import { EDITABLE_BYTES_MAX, isComplete, readPart, readValue } from "./store.js";

/** @type {Record<string, string>} */
const REMOVALS = { delete: "Deleted", expire: "Expired", evict: "Evicted" };

/** @param {{ data?: Api.Version[], error?: Error, route: Route, current?: Value | null }} props */
export function Versions({ data, error, route, current }) {
  const now = useNow();
  const item = (/** @type {Api.Version} */ { revision, op, size: bytes, time_ms }) => {
    const age = time_ms === null ? "" : `${milliseconds(Math.max(1000, now - time_ms))} ago`;
    const link = html`<a href=${href({ ...route, revision })} aria-label="Compare revision ${revision}">Compare</a>`;
    return html`
      <li aria-current=${revision === (route.revision ?? current?.revision) ? "true" : undefined}>
        <code>${revision}</code>
        <span>${REMOVALS[op] ?? (revision === current?.revision ? "Current" : link)}</span>
        <small>${[age, op === "set" && size(bytes)].filter(Boolean).join(", ")}</small>
      </li>`;
  };
  return html`
    <section class="versions panel" aria-label="Versions" tabindex="0">
      <h2>Versions</h2>
      <${LoadError} error=${error} />
      ${data && (data.length ? html`<ol>${data.map(item)}</ol>` : html`<p class="quiet">No versions are kept.</p>`)}
    </section>`;
}

/** @param {{ place: Place, route: Route, current: Value | null, onRestore: ((revision: number) => void) | false }} props */
export function OldVersion({ place, route, current, onRestore }) {
  const { revision = 0 } = route;
  const { data, error } = useRequest(
    (signal) =>
      Promise.all([
        readValue(place, { revision, length: EDITABLE_BYTES_MAX, signal }),
        current && !isComplete(current) ? explainConflict(readPart(place, current, 0, EDITABLE_BYTES_MAX)) : current,
      ]),
    [revision, current?.etag],
  );
  return html`
    <${LoadError} error=${error} />
    ${data && html`<${Comparison} left=${data[0]} leftTitle="Revision ${revision}" right=${data[1]} rightTitle="Current" />`}
    <div class="bar">
      <a class="button" href=${href({ ...route, revision: undefined })}>Close</a>
      ${
        onRestore &&
        data?.[0] &&
        html`<button class="primary" onClick=${() => onRestore(revision)}>Restore revision ${revision}</button>`
      }
    </div>`;
}
