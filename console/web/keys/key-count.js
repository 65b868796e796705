// Counts the keys under a prefix, before they are deleted.

import { requestJson } from "../lib/api.js";
import { toBase64Url } from "../lib/bytes.js";
import { plural } from "../lib/format.js";
import { useRequest } from "../lib/hooks.js";
import { html, useLayoutEffect, useState } from "../lib/preact.js";

const PAGE_KEYS = 10_000;

/** Counting pauses after this many pages, until the user asks for more. */
const STEP_PAGES = 100;

/** @typedef {{ keys: number, pages: number, cursor?: string }} Count */

/** @param {{ db: number, prefix: Bytes }} props */
export function KeyCount({ db, prefix }) {
  const [pagesMax, setPagesMax] = useState(STEP_PAGES);
  const { data, error, reload } = useRequest(
    /**
     * @param {AbortSignal} signal
     * @param {Count} previous
     * @returns {Promise<Count>}
     */
    async (signal, { keys, pages, cursor } = { keys: 0, pages: 0 }) => {
      const query = { db, prefix_b64: toBase64Url(prefix), values: "none", limit: PAGE_KEYS, cursor };
      /** @type {Api.Page} */
      const page = await requestJson("keys", { query, signal });
      return { keys: keys + page.items.length, pages: pages + 1, cursor: page.cursor };
    },
    [],
  );
  const continues = Boolean(data?.cursor) && (data?.pages ?? 0) < pagesMax;
  useLayoutEffect(() => {
    if (continues) reload();
  }, [data, continues]);

  if (error) return html`<p class="bad" role="alert">The keys could not be counted. ${error.message}</p>`;
  const total = data && html`<strong>${data.cursor && "at least "}${plural(data.keys, "key")}</strong>`;
  return html`
    <p class="notice" role="status" aria-busy=${!data || continues}>
      ${total && html`The folder has ${total}, including its subfolders. `}
      ${
        !data || continues
          ? "Counting…"
          : data.cursor &&
            html`
        <button type="button" class="small" onClick=${() => setPagesMax(pagesMax + STEP_PAGES)}>Count further</button>`
      }
    </p>`;
}
