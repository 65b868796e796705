// Compares two sequences with Myers' algorithm, which is fast if there are few differences, however far apart they are.

/** Bounds the time and memory of a comparison. Beyond it, only the common start and the common end are matched. */
const EDITS_MAX = 2000;

/**
 * Returns a longest common subsequence, as a map from indexes of `b` to indexes of `a`.
 * @param {string[]} a
 * @param {string[]} b
 */
export function matchItems(a, b) {
  /** @type {Map<number, number>} */
  const matches = new Map();
  let [start, endA, endB] = [0, a.length, b.length];
  for (; start < Math.min(endA, endB) && a[start] === b[start]; start++) matches.set(start, start);
  while (start < Math.min(endA, endB) && a[endA - 1] === b[endB - 1]) matches.set(--endB, --endA);

  for (let path = shortestPath(a.slice(start, endA), b.slice(start, endB)); path; path = path.previous) {
    for (let x = path.from; x < path.to; x++) matches.set(start + x - path.diagonal, start + x);
  }
  return matches;
}

/**
 * A path ends with a run of equal items: each `a[x]` from `from` up to `to` equals `b[x - diagonal]`.
 * @typedef {{ from: number, to: number, diagonal: number, previous?: Path }} Path
 */

/**
 * Returns the path with the fewest insertions and deletions, unless it has too many.
 * @param {string[]} a
 * @param {string[]} b
 * @returns {Path | undefined}
 */
function shortestPath(a, b) {
  if (!a.length || !b.length) return undefined;

  /** @type {(Path | undefined)[]} The path that reaches furthest on each diagonal, offset by `middle`. */
  const furthest = Array(2 * EDITS_MAX + 3);
  const middle = EDITS_MAX + 1;
  for (let edits = 0; edits <= EDITS_MAX; edits++) {
    for (let diagonal = -edits; diagonal <= edits; diagonal += 2) {
      const beforeDeletion = furthest[middle + diagonal - 1];
      const beforeInsertion = furthest[middle + diagonal + 1];
      const deletes = beforeDeletion && (!beforeInsertion || beforeDeletion.to >= beforeInsertion.to);
      const from = deletes ? beforeDeletion.to + 1 : (beforeInsertion?.to ?? 0);
      let to = from;
      while (to < a.length && a[to] === b[to - diagonal]) to++;

      // Empty runs are unlinked, so that they can be freed.
      const last = deletes ? beforeDeletion : beforeInsertion;
      const path = { from, to, diagonal, previous: last && last.from === last.to ? last.previous : last };
      if (to >= a.length && to - diagonal >= b.length) return path;
      furthest[middle + diagonal] = path;
    }
  }
  return undefined;
}
