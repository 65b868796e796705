// Shows a collection: its members in pages with a search, and for a stream also its consumer groups.

import { hasStatus } from "../lib/api.js";
import { EMPTY, toBinary, unescapeKey } from "../lib/bytes.js";
import { count, plural } from "../lib/format.js";
import { useRequest } from "../lib/hooks.js";
import { NOUNS } from "../lib/members.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../lib/preact.js";
import { LoadError, withFields } from "../lib/widgets.js";
import { AddDialog, EditDialog, RemoveDialog, ViewDialog } from "./members/dialogs.js";
import { Groups, NewGroupDialog } from "./members/groups.js";
import { START, hasRanks, readPage, useReload } from "./members/pages.js";
import { Grid, columnsOf } from "./members/table.js";
import { EDITABLE_BYTES_MAX } from "./store.js";

const TYPING_PAUSE_MS = 250;

/** The names of the normal and the reversed order. */
const ORDERS = {
  hash: ["A to Z", "Z to A"],
  set: ["A to Z", "Z to A"],
  list: ["Front first", "End first"],
  zset: ["Lowest first", "Highest first"],
  stream: ["Oldest first", "Newest first"],
};

/**
 * @typedef {import("./members/pages.js").Page} Page
 * @typedef {import("./members/pages.js").Position} Position
 * @typedef {{ place: Place, value: Value, canWrite: boolean, onChange: () => void }} Props
 */

/** @param {Props & { children: Children }} props `children` are the buttons that act on the whole key. */
export function Members({ children, ...props }) {
  const type = /** @type {CollectionType} */ (props.value.contentType);
  const [tab, setTab] = useState("Entries");
  const [isAdding, setIsAdding] = useState(false);
  const isGroups = tab === "Groups";
  const tabButton = (/** @type {string} */ name) =>
    html`<button aria-pressed=${name === tab} onClick=${() => setTab(name)}>${name}</button>`;
  const tabs = html`<div class="segments" role="group" aria-label="Show">${["Entries", "Groups"].map(tabButton)}</div>`;
  const Adding = isGroups ? NewGroupDialog : AddDialog;
  const addLabel = isGroups ? "New group" : `Add ${NOUNS[type].one}`;
  return html`
    <div class="bar">
      ${type === "stream" && tabs}
      ${props.canWrite && html`<button class="primary" onClick=${() => setIsAdding(true)}>${addLabel}</button>`}
      <span class="right" />${children}
    </div>
    <${isGroups ? Groups : MemberPages} ...${props} type=${type} />
    ${isAdding && html`<${Adding} ...${props} type=${type} onClose=${() => setIsAdding(false)} />`}`;
}

/** @param {Api.Member} member */
const isEditable = ({ fields, field, field_b64, value, value_b64 }) =>
  !fields && [field ?? field_b64, value ?? value_b64].every((text = "") => text.length <= EDITABLE_BYTES_MAX);

/** @param {Props & { type: CollectionType }} props */
function MemberPages(props) {
  const { place, value, type, canWrite } = props;
  const [search, setSearch] = useState(EMPTY);
  const [isReversed, setIsReversed] = useState(type === "stream");
  // The start of each page that the user has visited. A new search or order starts over.
  const visited = useMemo(() => ({ trail: [START] }), [toBinary(search), isReversed]);
  const [, rerender] = useState({});
  const setTrail = (/** @type {Position[]} */ trail) => rerender({ ...Object.assign(visited, { trail }) });
  const position = visited.trail[visited.trail.length - 1];

  const scan = useMemo(() => /** @type {{ progress?: Page }} */ ({}), [visited, position]);
  const request = useRequest(
    async (signal) => {
      const listing = { type, length: value.collection?.length ?? 0, size: value.size, search, isReversed };
      const onProgress = (/** @type {Page} */ progress) => rerender({ ...Object.assign(scan, { progress }) });
      return readPage(place, listing, position, signal, onProgress).finally(() => delete scan.progress);
    },
    [scan],
  );
  useReload(request, value);
  const page = scan.progress ?? request.data;
  // Keeps the control for the order in place while another page loads.
  const isOrdered = useRef(hasRanks(type));
  isOrdered.current = page?.isOrdered ?? isOrdered.current;

  const panel = /** @type {Ref<HTMLElement>} */ (useRef(null));
  useLayoutEffect(() => panel.current?.scrollTo(0, 0), [scan]);

  const [dialog, setDialog] = useState(/** @type {{ Component: unknown, row: MemberRow } | null} */ (null));
  const actions = (/** @type {MemberRow} */ row) => {
    const canEdit = canWrite && isEditable(row.member);
    const open = () => setDialog({ Component: canEdit ? EditDialog : ViewDialog, row });
    const remove = () => setDialog({ Component: RemoveDialog, row });
    return html`
      <button class="small" onClick=${open}>${canEdit ? "Edit" : "View"}</button>
      ${canWrite && html`<button class="small danger" onClick=${remove}>Remove</button>`}`;
  };
  const table = useMemo(
    () => page?.rows.length && html`<${Grid} columns=${columnsOf(type, page.rows)} rows=${page.rows} actions=${actions} />`,
    [page, canWrite],
  );

  const goTo = (/** @type {Position} */ target) => setTrail([...visited.trail, target]);
  const onOrder = (/** @type {FieldEvent} */ event) => setIsReversed(event.currentTarget.value === "1");
  const isLoading = Boolean(scan.progress) || (!page && !request.error);
  const emptyText = search.length ? "No matches." : `No ${NOUNS[type].many} on this page.`;
  const error = hasStatus(request.error, 404) ? new Error("This key no longer exists.") : request.error;
  return html`
    <div class="bar">
      <${SearchField} noun=${NOUNS[type].many} onSearch=${setSearch} />
      ${
        isOrdered.current &&
        html`
        <select aria-label="Order" value=${Number(isReversed)} onChange=${onOrder}>
          ${ORDERS[type].map((name, index) => html`<option value=${index}>${name}</option>`)}
        </select>`
      }
    </div>
    <${LoadError} error=${error} />
    <section ref=${panel} class="panel members ${type}" aria-label="Members" aria-busy=${isLoading} tabindex="0">
      ${table || (!error && html`<p class="quiet">${isLoading ? "Loading…" : emptyText}</p>`)}
    </section>
    <div class="bar">
      <button disabled=${position === START} onClick=${() => setTrail(visited.trail.slice(0, -1))}>Previous</button>
      <button disabled=${!page?.next} onClick=${() => page?.next && setTrail([...visited.trail, page.next])}>Next</button>
      <span class="quiet" role="status">${page && describe(type, page, position, search.length > 0, isLoading)}</span>
      ${
        hasRanks(type) &&
        !search.length &&
        (page?.next || position !== START) &&
        html`<${GoTo} type=${type} length=${page?.length ?? 0} isReversed=${isReversed} onGo=${goTo} />`
      }
    </div>
    ${dialog && html`<${dialog.Component} ...${props} row=${dialog.row} onClose=${() => setDialog(null)} />`}`;
}

/**
 * @param {CollectionType} type
 * @param {Page} page
 * @param {Position} position
 * @param {boolean} isSearch
 * @param {boolean} isLoading
 */
function describe(type, { rows, length, searched, next }, { listed }, isSearch, isLoading) {
  const total = plural(length, NOUNS[type].one, NOUNS[type].many);
  const range = `${count(listed + 1)} to ${count(listed + rows.length)}`;
  if (!isSearch && type === "stream") return `${count(rows.length)} of ${total}`;
  if (!isSearch) return rows.length ? `${range} of ${total}` : total;

  const extent = `${count(Math.min(searched, length))} of ${total}`;
  if (isLoading) return `Searching… ${extent}`;
  if (!next && !listed) return `${plural(rows.length, "match", "matches")} in ${total}`;
  return `${rows.length ? `Matches ${range}. ` : ""}Searched ${extent}${next ? "; Next continues" : ""}.`;
}

/** @param {{ noun: string, onSearch: (search: Bytes) => void }} props */
function SearchField({ noun, onSearch }) {
  const timer = useRef(0);
  const [error, setError] = useState("");
  useLayoutEffect(() => () => clearTimeout(timer.current), []);

  function search(/** @type {string} */ text) {
    try {
      onSearch(unescapeKey(text));
      setError("");
    } catch (invalid) {
      setError(/** @type {Error} */ (invalid).message);
    }
  }
  function onInput(/** @type {FieldEvent} */ { currentTarget: { value } }) {
    clearTimeout(timer.current);
    timer.current = window.setTimeout(() => search(value), TYPING_PAUSE_MS);
  }
  return html`
    <input class="member-search" type="search" aria-label="Search ${noun}" placeholder="Search ${noun}…" spellcheck=${false}
      autocapitalize="off" onInput=${onInput} />
    ${error && html`<p class="bad search-error" role="alert">${error}</p>`}`;
}

/**
 * Jumps to an index of a list, a rank of a sorted set, or a time in a stream.
 * @param {{ type: CollectionType, length: number, isReversed: boolean, onGo: (position: Position) => void }} props
 */
function GoTo({ type, length, isReversed, onGo }) {
  function go(/** @type {Record<string, string>} */ { rank, time }) {
    // In reverse, the page starts with the last entry of the chosen second.
    if (time) return onGo({ ...START, startId: String(Math.max(0, new Date(time).getTime() + (isReversed ? 999 : 0))) });
    const cursor = isReversed ? length - 1 - Number(rank) : Number(rank);
    onGo({ ...START, cursor, listed: cursor });
  }

  const label = type === "list" ? "Index" : "Rank";
  return html`
    <form class="go-to trailing" onSubmit=${withFields(go)}>
      ${
        type === "stream"
          ? html`<input name="time" type="datetime-local" step="1" aria-label="Time" required />`
          : html`<input name="rank" type="number" min="0" max=${length - 1} aria-label=${label} placeholder=${label} required />`
      }
      <button>Go</button>
    </form>`;
}
