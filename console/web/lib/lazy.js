// Loads a component after the first screen, because each module delays the start by a request.

import { useRequest } from "./hooks.js";
import { html } from "./preact.js";

/** Components are loaded after this delay even if they are unused, so that they are available while the server is down. */
const PRELOAD_MS = 1000;

/**
 * Returns a component that renders the result of `load` once it is available.
 * @param {() => Promise<unknown>} load
 */
export function lazy(load) {
  /** @type {unknown} */
  let Loaded;
  const start = async () => (Loaded ??= await load());
  // Rendering the component repeats a failed load, and reports the error.
  setTimeout(() => Promise.allSettled([start()]), PRELOAD_MS);
  return (/** @type {object} */ props) => {
    const { error } = useRequest(start, []);
    if (Loaded) return html`<${Loaded} ...${props} />`;
    return error && html`<p class="centered bad" role="alert">A part of the console could not be loaded. Reload the page.</p>`;
  };
}
