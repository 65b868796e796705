// Hooks for requests, events and the keyboard.

import { ApiError, hasStatus, requestJson } from "./api.js";
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "./preact.js";

export const RETRY_MS = 2000;

/**
 * Calls `load` now, whenever `inputs` change, and `everyMs` after each response while the tab is visible. A new call aborts the
 * previous one. If the server is unavailable, the last data is kept and the call is retried. If the cursor in that data is
 * stale, the call is retried without the data.
 * @template T
 * @param {(signal: AbortSignal, previous?: T) => Promise<T | undefined>} load
 * @param {unknown[]} inputs
 * @param {number} [everyMs]
 * @returns {{ data?: T, error?: Error, reload: () => void }}
 */
export function useRequest(load, inputs, everyMs) {
  // New inputs get a new result, so data for other inputs is never shown.
  const result = useMemo(() => /** @type {{ data?: T, error?: Error }} */ ({}), inputs);
  const [, rerender] = useState({});
  const [reloads, setReloads] = useState(0);
  useLayoutEffect(() => {
    const controller = new AbortController();
    let timer = 0;
    const run = async () => {
      const outcome = await load(controller.signal, result.data).then(
        (data) => ({ data, error: undefined }),
        (error) => ({ error }),
      );
      if (controller.signal.aborted) return;
      const isStale = outcome.error instanceof ApiError && outcome.error.code === "stale-cursor";
      rerender({ ...Object.assign(result, isStale ? { data: undefined, error: undefined } : outcome) });
      if (everyMs || isStale || hasStatus(outcome.error, 0, 502, 503, 504)) schedule();
    };
    const schedule = () => {
      timer = window.setTimeout(() => (document.hidden ? schedule() : run()), result.error || !everyMs ? RETRY_MS : everyMs);
    };
    run();
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [result, reloads]);
  return { ...result, reload: () => setReloads((count) => count + 1) };
}

/**
 * Polls a route of the API.
 * @param {string} path
 * @param {number} [everyMs]
 */
export const usePoll = (path, everyMs) => useRequest((signal) => requestJson(path, { signal }), [path], everyMs);

/** @typedef {{ isBusy?: boolean, message?: string | void, error?: Error }} ActionState */

/** Dispatches "result" for an action that ends after the user has left its component. The detail is a `LateResult`. */
export const actionEvents = new EventTarget();

/** @typedef {{ text: string, isError: boolean, hash: string }} LateResult `hash` is where the action started. */

/** Runs a user's actions one at a time, and keeps the last error or the message that the last action returned. */
export function useAction() {
  const [state, setState] = useState(/** @type {ActionState} */ ({}));
  const own = useRef({ isRunning: false, isShown: true }).current;
  useLayoutEffect(() => () => void (own.isShown = false), []);

  /** @param {() => Promise<string | void>} action */
  const run = async (action) => {
    if (own.isRunning) return;
    const { hash } = location;
    own.isRunning = true;
    setState({ isBusy: true });

    /** @type {ActionState} */
    const result = await action().then(
      (message) => ({ message }),
      (error) => ({ error }),
    );
    own.isRunning = false;

    const text = result.error?.message ?? result.message;
    if (own.isShown) setState(result);
    else if (text) actionEvents.dispatchEvent(new CustomEvent("result", { detail: { text, isError: "error" in result, hash } }));
  };
  return { ...state, run };
}

/**
 * @template {Event} E
 * @param {EventTarget} target
 * @param {string} type
 * @param {(event: E) => void} listener
 */
export function useListener(target, type, listener) {
  useLayoutEffect(() => {
    target.addEventListener(type, /** @type {EventListener} */ (listener));
    return () => target.removeEventListener(type, /** @type {EventListener} */ (listener));
  });
}

/**
 * Handles shortcuts such as "e" and "Ctrl s", unless a dialog is open. Only those with Ctrl work in a field.
 * @param {Record<string, () => void>} handlers
 */
export function useShortcuts(handlers) {
  useListener(document, "keydown", (/** @type {KeyboardEvent} */ event) => {
    const hasCtrl = event.ctrlKey || event.metaKey;
    const handler = handlers[hasCtrl ? `Ctrl ${event.key}` : event.key];
    const isInField = /** @type {Element} */ (event.target).matches("input, textarea, select");
    if (!handler || event.altKey || event.defaultPrevented || document.querySelector("dialog[open]")) return;
    if (isInField && !hasCtrl) return;
    event.preventDefault();
    handler();
  });
}

/**
 * Ignores a repeated press that would act on something that the user has not seen: the second click of a double-click on a
 * dangerous button or on a button that has just appeared, and Enter while it is held down.
 */
export function ignoreRepeatedPresses() {
  /** @type {Element | null} */
  let clicked = null;
  const onClick = (/** @type {MouseEvent} */ event) => {
    const button = /** @type {Element} */ (event.target).closest("button");
    if (event.detail < 2) clicked = button;
    else if (button && (button !== clicked || button.matches(".danger"))) {
      event.preventDefault();
      event.stopPropagation();
    }
  };
  addEventListener("click", onClick, { capture: true });
  addEventListener("keydown", (event) => {
    const isInText = /** @type {Element} */ (event.target).matches("textarea");
    if (event.key === "Enter" && event.repeat && !isInText) event.preventDefault();
  });
}

/** Returns the current time, and renders again every second. */
export function useNow() {
  const [, rerender] = useState({});
  useEffect(() => {
    const timer = setInterval(() => rerender({}), 1000);
    return () => clearInterval(timer);
  }, []);
  return Date.now();
}
