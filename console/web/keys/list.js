// The left side of the Keys view: search, the current path, its entries and the actions on the folder.

import { requestJson } from "../lib/api.js";
import { EMPTY, compare, escapeKey, startsWith, toBase64Url, utf8 } from "../lib/bytes.js";
import { setChosenDelimiter } from "../lib/delimiter.js";
import { compact, count, plural } from "../lib/format.js";
import { useRequest, useShortcuts } from "../lib/hooks.js";
import { lazy } from "../lib/lazy.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { PrefixField } from "../lib/prefix-field.js";
import { KEY_TYPES, folderOf, href, isFiltered, navigate } from "../lib/route.js";
import { databaseSize } from "../lib/stats.js";
import { DatabaseSelect, KeyName, LoadError, withFields } from "../lib/widgets.js";
import { useDetection } from "./detection.js";
import { useFolder } from "./folder.js";
import { Rows } from "./rows.js";

const NewKeyDialog = lazy(async () => (await import("./new-key.js")).NewKeyDialog);
const DeleteFolderDialog = lazy(async () => (await import("./dialogs.js")).DeleteFolderDialog);

/**
 * @param {{ route: Route, access: ViewProps["access"], writes: number, hasHistory: boolean, onWrite: () => void,
 *   onCreate: (key: Bytes) => void }} props
 */
export function KeyList({ route, access, writes, hasHistory, onWrite, onCreate }) {
  const { db, prefix, delimiter } = route;
  const detection = useDetection(db, access);
  const { entries, search, error, isLoadingMore, reload, loadMore } = useFolder(route, access, writes, detection.isPending);
  const stats = useRequest((signal) => requestJson("stats", { signal }), [writes], 10_000).data;
  const [dialog, setDialog] = useState("");
  // Set when the next list that appears should take the keyboard focus.
  const wantsFocus = useRef(false);
  const [, rerender] = useState({});
  const focusRows = () => {
    wantsFocus.current = true;
    rerender({});
  };

  const folder = folderOf(prefix, delimiter);
  const canWriteHere = access.canWrite({ db, key: prefix });
  // A new key starts with the current prefix, or else with a prefix that the token may write.
  const newKey = canWriteHere ? prefix : access.databases.includes(db) && access.writable.find((key) => startsWith(key, prefix));
  // A filter would hide some of the keys that deleting the folder removes.
  const showsWholeFolder = folder.length === prefix.length && !isFiltered(route);
  const canDelete = canWriteHere && access.canClear && folder.length > 0 && showsWholeFolder && Boolean(entries?.length);
  useShortcuts({ n: () => newKey && setDialog("new"), ArrowDown: focusRows });

  const keyCount = (/** @type {number} */ number) => stats && databaseSize(stats, number).keys;
  const onDelimiter = (/** @type {FieldEvent} */ { currentTarget: { value } }) => {
    setChosenDelimiter(db, value);
    navigate({ ...route, delimiter: value });
  };
  const refresh = () => {
    detection.reload();
    reload();
  };
  // Deleting a folder opens its parent, where the result is shown until the user leaves.
  const [deletion, setDeletion] = useState({ listing: "", message: "" });
  const listingOf = (/** @type {Bytes} */ bytes) => `${db}/${toBase64Url(bytes)}`;
  useLayoutEffect(() => {
    if (deletion.listing && deletion.listing !== listingOf(prefix)) setDeletion({ listing: "", message: "" });
  }, [listingOf(prefix)]);
  const onDeleted = (/** @type {number} */ keys) =>
    setDeletion({
      listing: listingOf(folderOf(prefix.slice(0, -1), delimiter)),
      message: `Deleted ${plural(keys, "key")} from ${escapeKey(prefix)}`,
    });
  const hasMore = Boolean(loadMore);
  const moreLabel = search ? "Search further" : "More";
  const onClose = () => setDialog("");
  return html`
    <section class="list" aria-label="Keys" style=${{ "--name-length": longestNameLength(entries ?? [], folder) }}>
      <${PrefixField} route=${route} onLeave=${focusRows} />
      <${Filter} route=${route} />
      <div class="bar">
        <${DatabaseSelect} databases=${access.databases} db=${db}
          onChange=${(/** @type {number} */ to) => navigate({ db: to })}
          label=${(/** @type {number} */ number) => (keyCount(number) ? ` (${compact(keyCount(number))})` : "")} />
        <select aria-label="Folder separator" value=${delimiter} onChange=${onDelimiter}>
          <option value="/">Folders by /</option><option value=":">Folders by :</option><option value="">No folders</option>
        </select>
        <button class="right" onClick=${refresh}>Refresh</button>
      </div>
      <${Path} route=${route} folder=${folder} />
      <${LoadError} error=${error ?? detection.error} />
      ${deletion.message && html`<p class="notice" role="status">${deletion.message}</p>`}
      ${
        entries?.length
          ? html`<${Rows} key="${db}/${toBase64Url(prefix)}/${delimiter}/${route.type}/${route.pattern}"
            route=${route} entries=${entries} wantsFocus=${wantsFocus} onEnd=${loadMore} />`
          : html`<div class="empty quiet">
            ${entries ? html`<${NoKeys} route=${route} canWrite=${canWriteHere} hasMore=${hasMore} />` : !error && "Loading…"}
          </div>`
      }
      ${hasHistory && entries && html`<${UnlistedKey} route=${route} entries=${entries} />`}
      ${search?.cursor && html`<p class="quiet" role="status">Searched about ${plural(search.visits, "key")} so far.</p>`}
      <div class="bar foot">
        <span class="quiet" role="status">${entries && `${count(entries.length)}${hasMore ? "+" : ""} shown`}</span>
        ${loadMore && html`<button onClick=${loadMore}>${isLoadingMore ? "Loading…" : moreLabel}</button>`}
        <span class="right" />
        ${canDelete && html`<button class="danger" onClick=${() => setDialog("delete")}>Delete folder</button>`}
        ${newKey && html`<button onClick=${() => setDialog("new")}>New key</button>`}
      </div>
      ${dialog === "new" && html`<${NewKeyDialog} db=${db} start=${newKey} onCreate=${onCreate} onClose=${onClose} />`}
      ${
        dialog === "delete" &&
        html`<${DeleteFolderDialog} route=${route} onWrite=${onWrite}
          onDeleted=${onDeleted} onClose=${onClose} />`
      }
    </section>`;
}

/**
 * Estimates the width of the longest name in characters. Counting bytes leaves enough space for wide characters.
 * @param {Entry[]} entries
 * @param {Bytes} folder
 */
function longestNameLength(entries, folder) {
  const longest = entries.reduce((found, { key }) => (key.length > found.length ? key : found), folder);
  return utf8(escapeKey(longest.subarray(folder.length))).length;
}

/**
 * Edits the route's pattern and type. A search can be expensive, so a pattern applies only after Enter, or when it is emptied.
 * @param {{ route: Route }} props
 */
function Filter({ route }) {
  const input = /** @type {Ref<HTMLInputElement>} */ (useRef(null));
  useLayoutEffect(() => {
    if (input.current) input.current.value = route.pattern ?? "";
  }, [route.pattern]);
  useShortcuts({ f: () => input.current?.focus() });

  const apply = (type = route.type) => navigate({ ...route, pattern: input.current?.value, type });
  return html`
    <form class="filter" autocomplete="off" onSubmit=${withFields(() => apply())}>
      <input ref=${input} aria-label="Key pattern" spellcheck=${false} autocapitalize="off"
        placeholder="Pattern, such as *name"
        onInput=${() => route.pattern && !input.current?.value && apply()} />
      <select aria-label="Filter by type" value=${route.type ?? ""}
        onChange=${(/** @type {FieldEvent} */ event) => apply(event.currentTarget.value)}>
        <option value="">All types</option>
        ${Object.entries(KEY_TYPES).map(([type, label]) => html`<option value=${type}>${label}</option>`)}
      </select>
    </form>`;
}

/**
 * Links to each folder on the way to `folder`.
 * @param {{ route: Route, folder: Bytes }} props
 */
function Path({ route: { db, delimiter }, folder }) {
  const ends = [...folder.keys()].filter((index) => folder[index] === delimiter.charCodeAt(0)).map((index) => index + 1);
  return html`
    <nav class="path" aria-label="Folder path">
      <a href=${href({ db, delimiter, prefix: EMPTY })}>All keys</a>
      ${ends.map(
        (end, index) => html`
        <span aria-hidden="true">›</span>
        <a href=${href({ db, delimiter, prefix: folder.slice(0, end) })}>
          <${KeyName} bytes=${folder.slice(ends[index - 1], end)} />
        </a>`,
      )}
    </nav>`;
}

/**
 * A deleted key is not listed, so this links to the key whose whole name is the search text.
 * @param {{ route: Route, entries: Entry[] }} props
 */
function UnlistedKey({ route, entries }) {
  const { prefix, delimiter, pattern = "" } = route;
  const key = new Uint8Array([...prefix, ...utf8(pattern)]);
  const isOpenFolder = entries.length > 0 && folderOf(key, delimiter).length === key.length;
  if (!key.length || isOpenFolder || /[*?[\\]/.test(pattern) || entries.some((entry) => !compare(entry.key, key))) return null;

  const link = href({ ...route, key, revision: undefined });
  return html`<p class="wrap"><a href=${link}>Versions of <${KeyName} bytes=${key} /></a></p>`;
}

/** @param {{ route: Route, canWrite: boolean, hasMore: boolean }} props */
function NoKeys({ route, canWrite, hasMore }) {
  const { db, prefix, pattern } = route;
  if (isFiltered(route)) {
    const hint = pattern && !pattern.includes("*") && html` To find a part of a key, use <code class="wrap">*${pattern}*</code>`;
    return html`<p>${hasMore ? "No key has matched so far." : "No keys match this filter."}${hint}</p>`;
  }
  if (escapeKey(prefix).includes("*")) {
    return html`<p>No keys start with this prefix. A prefix has no wildcards, so use the pattern field for <code>*</code>.</p>`;
  }
  if (prefix.length || !canWrite) return html`<p>No keys${prefix.length ? " start with this prefix" : " to show"}.</p>`;
  return html`
    <p>This database is empty. Create the first key with New key, or run:</p>
    <pre>kvcli set greeting=hello${db ? ` --db ${db}` : ""}</pre>`;
}
