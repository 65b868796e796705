// The search field of the Keys, Live and Memory views.

import { compare, escapeKey, toBase64Url, unescapeKey } from "./bytes.js";
import { useShortcuts } from "./hooks.js";
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { navigate } from "./route.js";

const TYPING_PAUSE_MS = 150;

/**
 * Edits the route's prefix. `onLeave` is called for Enter and the down arrow.
 * @param {{ route: Route, onLeave?: () => void }} props
 */
export function PrefixField({ route, onLeave }) {
  const input = /** @type {Ref<HTMLInputElement>} */ (useRef(null));
  const typed = useRef({ prefix: /** @type {Bytes | null} */ (null), timer: 0, route, isLeaving: false }).current;
  const [error, setError] = useState("");
  typed.route = route;

  // Show a prefix that came from a link, but leave the user's own spelling alone.
  useLayoutEffect(() => {
    if (!input.current || (typed.prefix && !compare(typed.prefix, route.prefix))) return;
    clearTimeout(typed.timer);
    typed.prefix = null;
    input.current.value = escapeKey(route.prefix);
    setError("");
  }, [toBase64Url(route.prefix)]);
  // The route follows the URL in a later task. Leaving before that would focus a list that is about to be replaced.
  const leaveIfCurrent = () => {
    if (!typed.isLeaving || (typed.prefix && compare(typed.prefix, typed.route.prefix))) return;
    typed.isLeaving = false;
    onLeave?.();
  };
  useLayoutEffect(leaveIfCurrent, [toBase64Url(route.prefix)]);
  useLayoutEffect(() => () => clearTimeout(typed.timer), []);
  useShortcuts({
    "/"() {
      input.current?.focus();
      input.current?.select();
    },
  });

  const search = () => {
    clearTimeout(typed.timer);
    try {
      typed.prefix = unescapeKey(input.current?.value ?? "");
      setError("");
      navigate({ ...typed.route, prefix: typed.prefix }, "replace");
    } catch (invalid) {
      setError(/** @type {Error} */ (invalid).message);
    }
  };
  const onInput = () => {
    clearTimeout(typed.timer);
    typed.timer = window.setTimeout(search, TYPING_PAUSE_MS);
  };
  const onKeyDown = (/** @type {KeyboardEvent} */ event) => {
    if (event.key !== "Enter" && event.key !== "ArrowDown") return;
    event.preventDefault();
    search();
    typed.isLeaving = true;
    leaveIfCurrent();
  };
  return html`
    <div class="search">
      <label>
        <input ref=${input} aria-label="Key prefix" placeholder="Keys that start with…" spellcheck=${false} autocapitalize="off"
          onInput=${onInput} onKeyDown=${onKeyDown} />
        <kbd aria-hidden="true">/</kbd>
      </label>
      ${error && html`<p class="bad" role="alert">${error}</p>`}
    </div>`;
}
