// The dialog that creates a string or a collection. It never replaces an existing key.

import { nullFor } from "../lib/api.js";
import { escapeKey, unescapeKey, utf8 } from "../lib/bytes.js";
import { NOUNS } from "../lib/members.js";
import { html, useState } from "../lib/preact.js";
import { Dialog } from "../lib/widgets.js";
import { TtlField, TypeField } from "./dialogs.js";
import { NewMembers, pairsOf } from "./members/form.js";
import { createCollection } from "./members/writes.js";
import { writeValue } from "./store.js";

/** @typedef {import("./dialogs.js").Fields} Fields */

/**
 * @param {Place} place
 * @param {Fields} fields
 */
async function createString(place, { text, file, type, ttl }) {
  if (file.name && text) throw new Error("Enter a value or choose a file, but not both.");
  const contentType = type || (file.name ? file.type || "application/octet-stream" : "text/plain; charset=utf-8");
  const content = { body: file.name ? file : utf8(text), contentType, ttl: ttl || undefined };
  if (!(await writeValue(place, null, content).catch(nullFor(412)))) throw new Error("This key already exists.");
}

const StringFields = () => html`
  <label>Value<textarea name="text" rows="5" spellcheck=${false} /></label>
  <label>Or a file<input name="file" type="file" /></label>
  <${TypeField} placeholder="Optional, such as text/csv" />`;

/** @param {{ db: number, start: Bytes, onCreate: (key: Bytes) => void, onClose: () => void }} props */
export function NewKeyDialog({ db, start, onCreate, onClose }) {
  const [type, setType] = useState("string");
  const collectionType = type !== "string" && /** @type {CollectionType} */ (type);

  async function create(/** @type {Fields} */ fields) {
    const place = { db, key: unescapeKey(fields.name) };
    if (collectionType) await createCollection(place, collectionType, pairsOf(collectionType, fields), fields);
    else await createString(place, fields);
    onCreate(place.key);
  }

  const moveToEnd = (/** @type {FieldEvent} */ { currentTarget: field }) =>
    field.setSelectionRange(field.value.length, field.value.length);
  return html`
    <${Dialog} title="New key" submit="Create" onSubmit=${create} onClose=${onClose}>
      <label>Data type
        <select value=${type} onChange=${(/** @type {FieldEvent} */ event) => setType(event.currentTarget.value)}>
          <option value="string">String</option>
          ${Object.entries(NOUNS).map(([name, nouns]) => html`<option value=${name}>${nouns.type}</option>`)}
        </select>
      </label>
      <label>Key
        <input name="name" defaultValue=${escapeKey(start)} autofocus spellcheck=${false} autocapitalize="off"
          onFocus=${moveToEnd} />
      </label>
      ${collectionType ? html`<${NewMembers} key=${type} type=${type} />` : html`<${StringFields} />`}
      <${TtlField} placeholder="Optional, such as 30s" />
    <//>`;
}
