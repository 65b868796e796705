// Shows a value as text, indented JSON, hex or an image. The text and the JSON can be edited.

import { count, size } from "../lib/format.js";
import { useListener, useShortcuts } from "../lib/hooks.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../lib/preact.js";
import { imageType, indentJson, isJson, looksBinary, promisesJson, toHexLines, toText } from "./formats.js";
import { EDITABLE_BYTES_MAX, PART_BYTES, isComplete } from "./store.js";
import { IndentedJsonField, TextField, highlightJson } from "./text-field.js";

const narrowScreen = matchMedia("(max-width: 700px)");

/**
 * @param {object} props
 * @param {Value} props.value
 * @param {string} [props.text] The text for the editor, if the value can be edited without changing other bytes.
 * @param {((text: string) => void) | false} props.onEdit
 * @param {(offset: number, length: number) => void} props.onLoad
 * @param {Children} props.children The buttons next to the choice of formats.
 */
export function Content({ value, text, onEdit, onLoad, children }) {
  const stored = useMemo(() => toText(value), [value.bytes]);
  const shown = text ?? stored;
  const image = imageType(value);
  const wasJson = useMemo(() => isComplete(value) && stored !== null && isJson(stored.trimStart()), [stored]);
  const isJsonNow = useMemo(() => isComplete(value) && shown !== null && isJson(shown), [shown]);
  const [chosen, setChosen] = useState("");
  // JSON is invalid for a while during most edits, which must not switch the format.
  const hasJson = wasJson || isJsonNow || (chosen === "JSON" && text !== undefined);
  const formats = [image && "Image", shown !== null && "Text", hasJson && "JSON", "Hex"].filter(Boolean);
  const isUneditable = text === undefined && isComplete(value) && value.size <= EDITABLE_BYTES_MAX;
  const preferred = image ? "Image" : stored === null || isUneditable || looksBinary(stored) ? "Hex" : "Text";
  const format = formats.includes(chosen) ? chosen : preferred;

  const textarea = /** @type {Ref<HTMLTextAreaElement>} */ (useRef(null));
  const [editRequests, setEditRequests] = useState(0);
  useLayoutEffect(() => {
    if (editRequests) textarea.current?.focus();
  }, [editRequests]);
  useShortcuts({
    e() {
      if (format !== "JSON") setChosen("Text");
      setEditRequests(editRequests + 1);
    },
  });

  const [isNarrow, setIsNarrow] = useState(narrowScreen.matches);
  useListener(narrowScreen, "change", () => setIsNarrow(narrowScreen.matches));
  const hex = useMemo(() => format === "Hex" && toHexLines(value, isNarrow ? 8 : 16).join("\n"), [value.bytes, format, isNarrow]);
  function body() {
    if (format === "Image") return html`<${Image} value=${value} type=${image} />`;
    if (format === "Text" && text !== undefined) {
      const highlights = hasJson || promisesJson(value.contentType);
      return html`<${TextField} text=${text} label="Text" highlights=${highlights} onEdit=${onEdit} field=${textarea} />`;
    }
    if (format === "JSON" && text !== undefined) {
      return html`<${IndentedJsonField} text=${text} onEdit=${onEdit} field=${textarea} />`;
    }
    const lines = format === "JSON" ? highlightJson(indentJson(shown ?? "")) : format === "Text" ? shown : hex;
    return html`<pre class=${format === "Hex" ? "panel" : "panel wrap"} tabindex="0" role="region"
      aria-label=${format}>${lines}</pre>`;
  }

  const reason =
    value.size > EDITABLE_BYTES_MAX
      ? `is larger than ${size(EDITABLE_BYTES_MAX)}`
      : isUneditable && (stored === null ? "is not UTF-8" : "has mixed line endings");
  return html`
    <div class="bar">
      <div class="segments" role="group" aria-label="Show as">
        ${formats.map(
          (name) => html`<button aria-pressed=${name === format} onClick=${() => setChosen(name || "")}>${name}</button>`,
        )}
      </div>
      <span class="right" />${children}
    </div>
    ${body()}
    ${
      !isComplete(value) &&
      html`<${Parts} value=${value} loadsAll=${value.size <= EDITABLE_BYTES_MAX || format === "Image"} onLoad=${onLoad} />`
    }
    ${
      onEdit &&
      reason &&
      !image &&
      html`<p class="quiet">This value ${reason}, so it cannot be edited here. You can replace it with a file.</p>`
    }`;
}

/** @param {{ value: Value, loadsAll: boolean, onLoad: (offset: number, length: number) => void }} props */
function Parts({ value, loadsAll, onLoad }) {
  const end = value.offset + value.bytes.length;
  return html`
    <div class="bar">
      ${
        loadsAll
          ? html`<button onClick=${() => onLoad(0, value.size)}>Load all</button>`
          : html`
          <button disabled=${!value.offset} onClick=${() => onLoad(value.offset - PART_BYTES, PART_BYTES)}>Previous</button>
          <button disabled=${end === value.size} onClick=${() => onLoad(end, PART_BYTES)}>Next</button>`
      }
      <span class="quiet">Bytes ${count(value.offset + 1)} to ${count(end)} of ${count(value.size)}</span>
    </div>`;
}

/** @param {{ value: Value, type: string }} props */
function Image({ value, type }) {
  const url = useMemo(() => URL.createObjectURL(new Blob([value.bytes], { type })), [value.bytes]);
  useLayoutEffect(() => () => URL.revokeObjectURL(url), [url]);
  const [damaged, setDamaged] = useState("");
  return html`
    <div class="panel centered">
      ${
        !isComplete(value) || damaged === url
          ? html`<p class="quiet">${isComplete(value) ? "This image is damaged." : "Load the whole value to see the image."}</p>`
          : html`<img src=${url} alt="The stored image" onError=${() => setDamaged(url)} />`
      }
    </div>`;
}
