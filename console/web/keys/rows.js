// The scrolling list of a folder's entries. Only the visible rows and the keyboard's row exist in the document.

import { compare } from "../lib/bytes.js";
import { remaining, size } from "../lib/format.js";
import { useNow } from "../lib/hooks.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { folderOf, href } from "../lib/route.js";
import { KeyName } from "../lib/widgets.js";

/** The height of `.rows li` in style.css. */
const ROW_PX = 30;
const SPARE_ROWS = 5;

/** @param {{ route: Route, entries: Entry[], wantsFocus: { current: boolean }, onEnd?: () => void }} props */
export function Rows({ route, entries, wantsFocus, onEnd }) {
  const { db, prefix, delimiter, pattern, type } = route;
  const isOpen = (/** @type {Entry} */ entry) => entry.size !== undefined && route.key && !compare(entry.key, route.key);
  const scroller = /** @type {Ref<HTMLElement>} */ (useRef(null));
  const [scrollTop, setScrollTop] = useState(0);
  const [chosen, setChosen] = useState(() => Math.max(0, entries.findIndex(isOpen)));
  const active = Math.min(chosen, entries.length - 1);
  const now = useNow();

  const activeRow = () => /** @type {HTMLElement | null | undefined} */ (scroller.current?.querySelector("[tabindex='0']"));
  useLayoutEffect(() => {
    // Scrolling forces a layout, which the first row does not need.
    if (active > 0) activeRow()?.scrollIntoView({ block: "nearest" });
  }, []);
  useLayoutEffect(() => {
    if (wantsFocus.current && !document.activeElement?.matches("textarea")) activeRow()?.focus();
    wantsFocus.current = false;
  });

  const pageRows = Math.ceil(innerHeight / ROW_PX);
  /** @type {Record<string, number>} */
  const steps = { ArrowDown: 1, ArrowUp: -1, PageDown: pageRows, PageUp: -pageRows, End: Infinity, Home: -Infinity };
  const onKeyDown = (/** @type {KeyboardEvent} */ event) => {
    if (!steps[event.key]) return;
    event.preventDefault();
    if (active === entries.length - 1 && steps[event.key] > 0) onEnd?.();
    const target = Math.max(0, Math.min(entries.length - 1, active + steps[event.key]));
    wantsFocus.current = target !== active;
    setChosen(target);
  };

  const first = Math.max(0, Math.floor(scrollTop / ROW_PX) - SPARE_ROWS);
  const visible = [...entries.slice(first, first + pageRows + 2 * SPARE_ROWS).keys()].map((index) => first + index);
  const nameStart = folderOf(prefix, delimiter).length;
  const row = (/** @type {number} */ index) => {
    const entry = entries[index];
    const isFolder = entry.size === undefined;
    const link = href(isFolder ? { db, delimiter, prefix: entry.key } : { db, delimiter, prefix, pattern, type, key: entry.key });
    // Opening a folder replaces this list, so the focus has to move to the next one.
    const onClick = () => {
      if (isFolder) addEventListener("hashchange", () => (wantsFocus.current = true), { once: true });
    };
    return html`
      <li key=${index} style=${{ top: `${index * ROW_PX}px` }} aria-posinset=${index + 1} aria-setsize=${entries.length}>
        <a href=${link} tabindex=${index === active ? 0 : -1} aria-current=${isOpen(entry) ? "true" : undefined}
          onFocus=${() => setChosen(index)} onClick=${onClick}>
          <span class="quiet" aria-hidden="true">${isFolder && "▸"}</span>
          <${KeyName} bytes=${entry.key.slice(nameStart)} empty=${nameStart ? "(the folder's own key)" : undefined} />
          <small>${[entry.type, typeof entry.size === "number" && size(entry.size)].filter(Boolean).join(", ")}</small>
          <small class="escape">${entry.expiresAt && remaining(entry.expiresAt, now)}</small>
        </a>
      </li>`;
  };
  return html`
    <div class="rows" ref=${scroller} onKeyDown=${onKeyDown} onScroll=${() => setScrollTop(scroller.current?.scrollTop ?? 0)}>
      <ul style=${{ height: `${entries.length * ROW_PX}px` }}>
        ${[...new Set([...visible, active])].sort((a, b) => a - b).map(row)}
      </ul>
    </div>`;
}
