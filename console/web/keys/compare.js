// Shows two versions of a value side by side, and marks the lines that differ.

import { matchItems } from "../lib/diff.js";
import { size } from "../lib/format.js";
import { html, useMemo } from "../lib/preact.js";
import { indentJson, isJson, looksBinary, toHexLines, toText } from "./formats.js";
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
 * Returns the lines of both sides. If JSON is stored on one line, both sides are indented, so that each field has its own line.
 * @param {(Value | null)[]} sides
 */
function toLines(sides) {
  const texts = sides.map((side) => (side ? toText(side) : ""));
  if (!texts.every((text) => text !== null) || texts.some(looksBinary)) {
    return { lines: sides.map((side) => (side ? toHexLines(side, 8) : [])), isIndented: false };
  }

  const areJson = sides.every((side, at) => !side || (!side.collection && isJson(texts[at].trim())));
  const hasOneLine = texts.some((text) => text && !text.trim().includes("\n"));
  const indented = areJson && hasOneLine ? texts.map(indentJson) : [];
  // If only the white space differs, indenting would hide the difference.
  const isIndented = indented[0] !== indented[1];
  return { lines: (isIndented ? indented : texts).map((text, at) => (sides[at] ? text.split("\n") : [])), isIndented };
}

/**
 * A side is null if the key does not exist.
 * @param {{ left: Value | null, leftTitle: string, right: Value | null, rightTitle: string }} props
 */
export function Comparison({ left, leftTitle, right, rightTitle }) {
  const sides = [left, right];
  const { lines, isIndented } = useMemo(() => toLines(sides), sides);
  const columns = useMemo(() => {
    // A field has not changed if it only gains or loses the comma after it.
    const compared = isIndented ? lines.map((side) => side.map((line) => line.replace(/,$/, ""))) : lines;
    // A member's line is abbreviated, so the whole members are compared.
    const members = sides.map((side) => side?.collection?.members.map((member) => JSON.stringify(member)));
    return changedLines(members[0] ?? compared[0], members[1] ?? compared[1]).map((changed, at) => {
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
            <div class="bar">
              <h2>${title}</h2><span class="quiet">${note ?? "does not exist"}${side && isIndented && ", shown indented"}</span>
            </div>
            <pre class="panel wrap" tabindex="0">${columns[at]}</pre>
          </section>`;
      })}
    </div>`;
}
