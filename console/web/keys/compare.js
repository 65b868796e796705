// Shows two versions of a value side by side, and marks the lines that differ.

import { size } from "../lib/format.js";
import { html, useMemo } from "../lib/preact.js";
import { looksBinary, toHexLines, toText } from "./formats.js";
import { isComplete } from "./store.js";

/** Bounds the time and memory of a comparison. Beyond it, all lines between the first and last difference are marked. */
const TABLE_CELLS_MAX = 4_000_000;

/**
 * Returns the indexes of each side's lines that are not in a longest common subsequence.
 * @param {string[]} a
 * @param {string[]} b
 */
function changedLines(a, b) {
  let [start, endA, endB] = [0, a.length, b.length];
  while (start < Math.min(endA, endB) && a[start] === b[start]) start++;
  while (start < Math.min(endA, endB) && a[endA - 1] === b[endB - 1]) [endA, endB] = [endA - 1, endB - 1];
  const [rows, columns] = [endA - start, endB - start];
  const changed = [rows, columns].map((length) => new Set(Array.from({ length }, (_, index) => start + index)));
  if (rows * columns > TABLE_CELLS_MAX) return changed;

  const common = Array.from({ length: rows + 1 }, () => new Uint16Array(columns + 1));
  for (let i = rows - 1; i >= 0; i--) {
    for (let j = columns - 1; j >= 0; j--) {
      common[i][j] = a[start + i] === b[start + j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  for (let i = 0, j = 0; i < rows && j < columns;) {
    if (a[start + i] === b[start + j]) {
      changed[0].delete(start + i++);
      changed[1].delete(start + j++);
    } else if (common[i + 1][j] >= common[i][j + 1]) i++;
    else j++;
  }
  return changed;
}

/**
 * A side is null if the key does not exist.
 * @param {{ left: Value | null, leftTitle: string, right: Value | null, rightTitle: string }} props
 */
export function Comparison({ left, leftTitle, right, rightTitle }) {
  const sides = [left, right];
  const columns = useMemo(() => {
    const texts = sides.map((side) => (side ? toText(side) : ""));
    const isText = texts.every((text) => text !== null && !looksBinary(text));
    const lines = sides.map((side, at) => (!side ? [] : isText ? (texts[at] ?? "").split("\n") : toHexLines(side, 8)));
    return changedLines(lines[0], lines[1]).map((changed, at) => {
      const Mark = at ? "ins" : "del";
      return lines[at].map((line, index) =>
        changed.has(index) ? html`<${Mark}>${line.replaceAll("\r", "␍")}<//>` : `${line}\n`,
      );
    });
  }, sides);
  return html`
    <div class="comparison">
      ${[leftTitle, rightTitle].map((title, at) => {
        const side = sides[at];
        const note = side?.collection
          ? `${side.collection.type}${side.collection.cursor ? ", only the first page is compared" : ""}`
          : side && `${size(side.size)}${isComplete(side) ? "" : `, the first ${size(side.bytes.length)} are compared`}`;
        return html`
          <section aria-label=${title}>
            <div class="bar"><h2>${title}</h2><span class="quiet">${note ?? "does not exist"}</span></div>
            <pre class="panel wrap" tabindex="0">${columns[at]}</pre>
          </section>`;
      })}
    </div>`;
}
