// Scans the sizes of the keys under a prefix, one page at a time. The scan pauses after each step, and stops with its view.

import { requestJson } from "../lib/api.js";
import { toBase64Url } from "../lib/bytes.js";
import { useRequest } from "../lib/hooks.js";
import { useLayoutEffect, useState } from "../lib/preact.js";
import { Tally } from "./tally.js";

const PAGE_KEYS = 5000;
const STEP_PAGES = 100;

/** @typedef {{ tally: Tally, pages: number, cursor?: string, isComplete: boolean }} Progress */

/**
 * @param {Place} place
 * @param {AbortSignal} signal
 * @param {Progress} [progress]
 * @returns {Promise<Progress>}
 */
async function scanPage({ db, key }, signal, progress) {
  const tally = progress?.tally ?? new Tally(key, false);
  const sort = tally.isSorted ? "key" : undefined;
  const query = { db, prefix_b64: toBase64Url(key), sort, limit: PAGE_KEYS, cursor: progress?.cursor };
  /** @type {Api.Page} */
  const { items, cursor } = await requestJson("keys", { query, signal });
  tally.add(items);

  const pages = (progress?.pages ?? 0) + 1;
  if (cursor && tally.isOverfull) return { tally: new Tally(key, true), pages, isComplete: false };
  return { tally, pages, cursor, isComplete: !cursor };
}

/**
 * Scans once for each mounted component. `resume` is defined while the scan is paused.
 * @param {Place} place
 */
export function useScan(place) {
  const [pagesMax, setPagesMax] = useState(STEP_PAGES);
  const { data, error, reload } = useRequest(scanPage.bind(null, place), []);

  const isPaused = data !== undefined && !data.isComplete && data.pages >= pagesMax;
  useLayoutEffect(() => {
    if (data && !data.isComplete && !isPaused) reload();
  }, [data, isPaused]);

  const resume = isPaused ? () => setPagesMax(pagesMax + STEP_PAGES) : undefined;
  return { tally: data?.tally, isComplete: Boolean(data?.isComplete), error, resume };
}
