// Shows two versions of a value side by side, and marks the lines that differ.

import { matchItems } from "../lib/diff.js";
import { size } from "../lib/format.js";
import { html, useMemo } from "../lib/preact.js";
import { looksBinary, toHexLines, toText } from "./formats.js";
import { isComplete } from "./store.js";

/**
 * Returns the indexes of each side's lines that are not in a longest common subsequence.
 * @param {string[]} a
 * @param {string[]} b
 */
function changedLines(a, b) {
  const changed = [new Set(a.keys()), new Set(b.keys())];
  for (const [indexB, indexA] of matchItems(a, b)) {
    changed[0].delete(indexA);
    changed[1].delete(indexB);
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
