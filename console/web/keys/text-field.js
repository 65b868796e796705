// The fields that show and edit a value's text, with syntax highlighting for JSON.

import { html, useMemo, useRef, useState } from "../lib/preact.js";
import { indentJson, isJson } from "./formats.js";
import { applyEdits, kindOf, splitJson } from "./json.js";

/** Longer text is not highlighted, because typing would become slow. */
const HIGHLIGHTED_CHARS_MAX = 100_000;

/**
 * @typedef {object} FieldProps
 * @property {string} text
 * @property {((text: string) => void) | false} onEdit
 * @property {Ref<HTMLTextAreaElement>} field
 */

/** @param {string} text */
export function highlightJson(text) {
  if (text.length > HIGHLIGHTED_CHARS_MAX) return text;

  const pieces = splitJson(text);
  const children = [];
  let plain = "";
  for (const [index, piece] of pieces.entries()) {
    const kind = kindOf(pieces, index);
    if (kind) children.push(plain, html`<span class="json-${kind}">${piece}</span>`);
    plain = kind ? "" : plain + piece;
  }
  return [...children, plain];
}

/**
 * A textarea cannot color its text. To highlight it, the text becomes transparent, and a colored copy lies behind it.
 * @param {FieldProps & { label: string, highlights: boolean }} props
 */
export function TextField({ text, label, highlights, onEdit, field }) {
  const hasCopy = highlights && text.length <= HIGHLIGHTED_CHARS_MAX;
  // The final line break gives an empty last line the height that it has in the textarea.
  const copy = useMemo(() => hasCopy && html`<pre aria-hidden="true">${highlightJson(text)}${"\n"}</pre>`, [text, hasCopy]);
  const onInput = (/** @type {FieldEvent} */ event) => onEdit && onEdit(event.currentTarget.value);
  return html`
    <div class="panel text-field">
      ${copy}
      <textarea ref=${field} aria-label=${label} spellcheck=${false} autocapitalize="off" readonly=${!onEdit} value=${text}
        onInput=${onInput} />
    </div>`;
}

/** @param {string} text */
function startEditing(text) {
  const indented = isJson(text) ? indentJson(text) : text;
  return { stored: text, indented, shown: indented, result: text };
}

/**
 * Shows `text` indented, but reports each edit in the layout of `text`.
 * @param {FieldProps} props
 */
export function IndentedJsonField({ text, onEdit, field }) {
  const state = /** @type {Ref<ReturnType<typeof startEditing>>} */ (useRef(null));
  const [, rerender] = useState({});
  // Text that this field did not produce is another version, as after Reload or Discard changes.
  if (state.current?.result !== text) state.current = startEditing(text);
  const editing = state.current;

  function edit(/** @type {string} */ shown) {
    editing.shown = shown;
    editing.result = applyEdits(editing.stored, editing.indented, shown);
    if (onEdit) onEdit(editing.result);
    rerender({});
  }
  return html`<${TextField} text=${editing.shown} label="JSON" highlights onEdit=${onEdit && edit} field=${field} />`;
}
