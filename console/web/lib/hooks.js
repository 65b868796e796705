// Hooks for requests, events and the keyboard.

import { hasStatus, requestJson } from "./api.js";
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "./preact.js";

export const RETRY_MS = 2000;

/**
 * Calls `load` now, whenever `inputs` change, and `everyMs` after each response while the tab is visible. A new call aborts the
 * previous one. If the server is unavailable, the last data is kept and the call is retried.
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
      rerender({ ...Object.assign(result, outcome) });
      if (everyMs || hasStatus(outcome.error, 0, 502, 503, 504)) schedule();
    };
    const schedule = () => {
      timer = window.setTimeout(() => (document.hidden ? schedule() : run()), result.error ? RETRY_MS : everyMs);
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

/** Runs a user's actions one at a time, and keeps the last error or the message that the last action returned. */
export function useAction() {
  const [state, setState] = useState(/** @type {{ isBusy?: boolean, message?: string | void, error?: Error }} */ ({}));
  const isRunning = useRef(false);
  /** @param {() => Promise<string | void>} action */
  const run = async (action) => {
    if (isRunning.current) return;
    isRunning.current = true;
    setState({ isBusy: true });
    setState(
      await action().then(
        (message) => ({ message }),
        (error) => ({ error }),
      ),
    );
    isRunning.current = false;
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

/** Returns the current time, and renders again every second. */
export function useNow() {
  const [, rerender] = useState({});
  useEffect(() => {
    const timer = setInterval(() => rerender({}), 1000);
    return () => clearInterval(timer);
  }, []);
  return Date.now();
}
