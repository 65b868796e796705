// The dialogs that create, replace, expire and delete keys.

import { nullFor, requestJson } from "../lib/api.js";
import { compare, escapeKey, toBase64Url, unescapeKey, utf8 } from "../lib/bytes.js";
import { html } from "../lib/preact.js";
import { folderOf, navigate } from "../lib/route.js";
import { Dialog, KeyName } from "../lib/widgets.js";
import { explainConflict } from "./editor.js";
import { deleteValue, writeExpiry, writeValue } from "./store.js";

/**
 * @typedef {Record<string, any>} Fields
 * @typedef {{ place: Place, value: Value, editor: ReturnType<typeof import("./editor.js").useEditor>, hasHistory: boolean,
 *   onWrite: () => void, onClose: () => void }} ValueProps
 */

const TTL_HINT = "Enter a whole number with one of the units ms, s, m, h or d, such as 30s or 7d.";

/** Replaces the browser's message, which does not explain the format. */
const explainTtl = (/** @type {FieldEvent} */ { currentTarget: field }) =>
  field.setCustomValidity(field.validity.patternMismatch ? TTL_HINT : "");

/** @param {{ placeholder: string }} props */
const TtlField = ({ placeholder }) => html`
  <label>Expires in
    <input name="ttl" placeholder=${placeholder} pattern="[0-9]+(ms|s|m|h|d)|none" onInput=${explainTtl} />
  </label>`;

/** @param {{ value?: string, placeholder?: string }} props */
const TypeField = ({ value, placeholder }) =>
  html`<label>
    Content type<input name="type" defaultValue=${value} placeholder=${placeholder} required=${!placeholder} pattern="[ -~]*" />
  </label>`;

/** @param {{ db: number, start: Bytes, onCreate: (key: Bytes) => void, onClose: () => void }} props */
export function NewKeyDialog({ db, start, onCreate, onClose }) {
  async function create(/** @type {Fields} */ { name, text, file, type, ttl }) {
    const key = unescapeKey(name);
    if (file.name && text) throw new Error("Enter a value or choose a file, but not both.");
    const contentType = type || (file.name ? file.type || "application/octet-stream" : "text/plain; charset=utf-8");
    const content = { body: file.name ? file : utf8(text), contentType, ttl: ttl || undefined };
    if (!(await writeValue({ db, key }, null, content).catch(nullFor(412)))) throw new Error("This key already exists.");
    onCreate(key);
  }
  const moveToEnd = (/** @type {FieldEvent} */ { currentTarget: field }) =>
    field.setSelectionRange(field.value.length, field.value.length);
  return html`
    <${Dialog} title="New key" submit="Create" onSubmit=${create} onClose=${onClose}>
      <label>
        Key<input name="name" defaultValue=${escapeKey(start)} spellcheck=${false} autocapitalize="off" onFocus=${moveToEnd} />
      </label>
      <label>Value<textarea name="text" rows="5" spellcheck=${false} /></label>
      <label>Or a file<input name="file" type="file" /></label>
      <${TypeField} placeholder="Optional, such as text/csv" />
      <${TtlField} placeholder="Optional, such as 30s" />
    <//>`;
}

/** @param {{ route: Route, onWrite: () => void, onDeleted: (keys: number) => void, onClose: () => void }} props */
export function DeleteFolderDialog({ route: { db, prefix, delimiter }, onWrite, onDeleted, onClose }) {
  async function remove(/** @type {Fields} */ { name }) {
    if (compare(unescapeKey(name), prefix))
      throw new Error(`The text does not match ${escapeKey(prefix)}, so nothing was deleted.`);
    // A failed request may have deleted some of the keys.
    const { deleted } = await requestJson("keys", { method: "DELETE", query: { db, prefix_b64: toBase64Url(prefix) } }).finally(
      onWrite,
    );
    onDeleted(deleted);
    navigate({ db, delimiter, prefix: folderOf(prefix.slice(0, -1), delimiter) });
  }
  return html`
    <${Dialog} title="Delete folder" submit="Delete all keys" isDangerous onSubmit=${remove} onClose=${onClose}>
      <p>This deletes every key in database ${db} that starts with <strong><${KeyName} bytes=${prefix} /></strong></p>
      <label>
        <span>Type <strong><${KeyName} bytes=${prefix} /></strong> to confirm</span>
        <input name="name" required spellcheck=${false} autocapitalize="off" />
      </label>
    <//>`;
}

/** @param {ValueProps} props */
export function ReplaceDialog({ place, value, editor, onWrite, onClose }) {
  async function replace(/** @type {Fields} */ { file, type }) {
    await explainConflict(writeValue(place, value, { body: file, contentType: type }));
    onWrite();
    await editor.reload();
  }
  return html`
    <${Dialog} title="Replace with a file" submit="Replace" onSubmit=${replace} onClose=${onClose}>
      <p>The key keeps its expiry.${editor.isDirty && " Your unsaved changes will be lost."}</p>
      <label>File<input name="file" type="file" required /></label>
      <${TypeField} value=${value.contentType} />
    <//>`;
}

/** @param {ValueProps} props */
export function ExpiryDialog({ place, value, editor, onWrite, onClose }) {
  async function change(/** @type {Fields} */ { ttl }) {
    editor.show(await explainConflict(writeExpiry(place, value, ttl || "none")));
    onWrite();
  }
  return html`
    <${Dialog} title="Change the expiry" submit="Set expiry" onSubmit=${change} onClose=${onClose}>
      <${TtlField} placeholder="Never" />
      <p class="quiet">${TTL_HINT} Leave the field empty to remove the expiry.</p>
    <//>`;
}

/** @param {ValueProps} props */
export function DeleteDialog({ place, value, editor, hasHistory, onWrite, onClose }) {
  async function remove() {
    await explainConflict(deleteValue(place, value));
    editor.show(null);
    onWrite();
  }
  return html`
    <${Dialog} title="Delete this key?" submit="Delete" isDangerous onSubmit=${remove} onClose=${onClose}>
      <p><strong><${KeyName} bytes=${place.key} /></strong></p>
      <p>
        ${hasHistory ? "You can restore it from its versions." : "This server keeps no history, so the value cannot be restored."}
      </p>
    <//>`;
}
