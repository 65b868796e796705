// The dialogs that add, show, edit and remove members.

import { saveFile } from "../../lib/api.js";
import { escapeKey } from "../../lib/bytes.js";
import { size } from "../../lib/format.js";
import { NOUNS, abbreviate, cellsOf, dateTime, fieldOf, timeOfId, valueOf } from "../../lib/members.js";
import { html, useMemo, useState } from "../../lib/preact.js";
import { ConflictNotice, Dialog, Facts } from "../../lib/widgets.js";
import { indentJson, isJson } from "../formats.js";
import { EDITABLE_BYTES_MAX } from "../store.js";
import { MemberFields, NewMembers, pairsOf, toPlainText } from "./form.js";
import { MemberConflict, addMembers, changeElement, changeMember, removeEntry, seenOf } from "./writes.js";

/**
 * @typedef {import("../dialogs.js").Fields} Fields
 * @typedef {{ place: Place, value: Value, type: CollectionType, row: MemberRow, onChange: () => void,
 *   onClose: () => void }} Props
 */

/**
 * Shows bytes as plain text if that hides nothing, and otherwise with escapes.
 * @param {{ label: string, bytes: Bytes }} props
 */
function Readout({ label, bytes }) {
  const [isIndented, setIsIndented] = useState(false);
  const isCut = bytes.length > EDITABLE_BYTES_MAX;
  const { text, isEscaped } = useMemo(() => {
    const plain = toPlainText(bytes);
    const shown = plain?.text.slice(0, EDITABLE_BYTES_MAX) ?? escapeKey(bytes.subarray(0, EDITABLE_BYTES_MAX));
    return { text: shown, isEscaped: !plain };
  }, [bytes]);
  const hasJson = !isEscaped && isJson(text);
  const notes = [size(bytes.length), isEscaped && "shown with escapes", isCut && "only the start is shown"];
  const indent = () => setIsIndented(!isIndented);
  return html`
    <div class="readout">
      <div class="bar">
        <span class="key">${label}</span><small>${notes.filter(Boolean).join(", ")}</small><span class="trailing" />
        ${hasJson && html`<button type="button" class="small" onClick=${indent}>${isIndented ? "As stored" : "Indent"}</button>`}
        <button type="button" class="small" onClick=${() => saveFile([bytes], "value")}>Download</button>
      </div>
      <pre class="panel wrap" tabindex="0" role="region" aria-label=${label || "Value"}>
        ${hasJson && isIndented ? indentJson(text) : text}
      </pre>
    </div>`;
}

/** @param {{ type: CollectionType, row: MemberRow, onClose: () => void }} props */
export function ViewDialog({ type, row: { member, rank }, onClose }) {
  const parts = useMemo(() => {
    if (member.fields) return member.fields.map((pair) => ({ label: abbreviate(fieldOf(pair)), bytes: valueOf(pair) }));
    const value = { label: "Value", bytes: valueOf(member) };
    return type === "hash" ? [{ label: "Field", bytes: fieldOf(member) }, value] : [value];
  }, [member]);
  const facts = {
    ID: member.id,
    Time: (member.id && timeOfId(member.id)) || undefined,
    Index: type === "list" && rank,
    Score: member.score,
    Expires: member.expires_at_ms && dateTime(member.expires_at_ms),
  };
  return html`
    <${Dialog} title="View ${NOUNS[type].one}" onClose=${onClose}>
      ${type !== "set" && html`<${Facts} facts=${facts} />`}
      ${parts.map((part) => html`<${Readout} ...${part} />`)}
    <//>`;
}

/** @param {Props} props */
export function AddDialog({ place, value, type, onChange, onClose }) {
  async function add(/** @type {Fields} */ fields) {
    await addMembers(place, value, pairsOf(type, fields), fields.position);
    onChange();
  }
  return html`
    <${Dialog} title="Add ${NOUNS[type].one}" submit="Add" onSubmit=${add} onClose=${onClose}>
      <${NewMembers} type=${type} />
      ${
        type === "list" &&
        html`
        <label>Position
          <select name="position"><option value="back">At the end</option><option value="front">At the front</option></select>
        </label>`
      }
    <//>`;
}

/**
 * Changes one member. After a conflict, `notice` shows the other writer's version, and the next change replaces that version.
 * @param {Props} props
 */
function useChange({ place, type, row, onChange }) {
  const original = useMemo(() => seenOf(type, row.member), [row]);
  const [theirs, setTheirs] = useState(/** @type {import("./writes.js").Seen | null} */ (null));

  /**
   * @param {MemberPair | null} pair The replacement, or null to remove the member.
   * @param {Fields} fields
   */
  async function change(pair, { isForced }) {
    try {
      if (type === "stream") await removeEntry(place, row.member.id ?? "");
      else if (type === "list") await changeElement(place, row, pair);
      else await changeMember(place, type, theirs ?? original, pair, Boolean(isForced));
    } catch (error) {
      if (error instanceof MemberConflict) setTheirs(error.theirs);
      throw error;
    }
    onChange();
  }

  const hasNewExpiry = theirs && theirs.expiresAtMs !== original.expiresAtMs;
  const expiry = theirs && dateTime(theirs.expiresAtMs);
  const notice =
    theirs &&
    html`
    <${ConflictNotice} theirs=${theirs}>
      Someone else has changed this ${NOUNS[type].one}.
      ${hasNewExpiry && (theirs.expiresAtMs > 0 ? ` It now expires at ${expiry}.` : " It no longer expires.")}
    <//>
    <${Readout} label=${type === "zset" ? "Their score" : "Their value"} bytes=${theirs.value} />
    <label class="check"><input type="checkbox" name="isForced" />Continue even if it changes again</label>`;
  return { original, notice, change };
}

/** @param {Props} props */
export function EditDialog(props) {
  const { type, row, onClose } = props;
  const { original, notice, change } = useChange(props);
  const save = async (/** @type {Fields} */ fields) => change(pairsOf(type, fields, original)[0], fields);
  return html`
    <${Dialog} title="Edit ${NOUNS[type].one}" submit=${notice ? "Overwrite with mine" : "Save"} isDangerous=${Boolean(notice)}
      subject=${type === "list" ? `#${row.rank}` : `:${escapeKey(original.name)}`} onSubmit=${save} onClose=${onClose}>
      <${MemberFields} type=${type} original=${original} />
      ${original.expiresAtMs > 0 && html`<p class="quiet">To remove the field's expiry, enter <code>none</code>.</p>`}
      ${notice}
    <//>`;
}

/** @param {Props} props */
export function RemoveDialog(props) {
  const { value, type, row, onClose } = props;
  const { notice, change } = useChange(props);
  const isLast = value.collection?.length === 1 && type !== "stream";
  return html`
    <${Dialog} title="Remove this ${NOUNS[type].one}?" submit=${notice ? "Remove anyway" : "Remove"} isDangerous
      onSubmit=${(/** @type {Fields} */ fields) => change(null, fields)} onClose=${onClose}>
      <p><strong class="key">${cellsOf(row.member)[0]}</strong></p>
      ${isLast && html`<p>Removing the last ${NOUNS[type].one} deletes the key.</p>`}
      ${notice}
    <//>`;
}
