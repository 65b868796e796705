// The dialogs that replace, expire and delete keys.

import { requestJson } from "../lib/api.js";
import { compare, escapeKey, toBase64Url, unescapeKey } from "../lib/bytes.js";
import { html, useMemo } from "../lib/preact.js";
import { folderOf, navigate } from "../lib/route.js";
import { Dialog, KeyName } from "../lib/widgets.js";
import { explainConflict } from "./editor.js";
import { KeyCount } from "./key-count.js";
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

/** @param {{ placeholder: string, label?: string, name?: string, value?: string }} props */
export const TtlField = ({ placeholder, label = "Expires in", name = "ttl", value }) => html`
  <label>${label}
    <input name=${name} defaultValue=${value} placeholder=${placeholder}
      pattern="[0-9]+(ms|s|m|h|d)|none" onInput=${explainTtl} />
  </label>`;

/** @param {{ value?: string, placeholder?: string }} props */
export const TypeField = ({ value, placeholder }) =>
  html`<label>
    Content type<input name="type" defaultValue=${value} placeholder=${placeholder} required=${!placeholder} pattern="[ -~]*" />
  </label>`;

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
      <${KeyCount} db=${db} prefix=${prefix} />
      <label>
        <span>Type <strong><${KeyName} bytes=${prefix} /></strong> to confirm</span>
        <input name="name" required autofocus spellcheck=${false} autocapitalize="off" />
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

/**
 * A busy collection is never at the version that the user has seen, so the user can waive the check.
 * @param {{ value: Value }} props
 */
const AnyVersionField = ({ value }) =>
  value.collection &&
  html`<label class="check"><input type="checkbox" name="anyVersion" />Even if the key has changed since it was loaded</label>`;

/**
 * @param {Value} value
 * @param {Fields} fields
 */
const requiredVersion = (value, { anyVersion }) => (anyVersion ? { ...value, etag: "*" } : value);

/** @param {ValueProps} props */
export function ExpiryDialog({ place, value, editor, onWrite, onClose }) {
  const current = useMemo(() => value.expiresAt && `${Math.max(1, Math.ceil((value.expiresAt - Date.now()) / 1000))}s`, []);

  async function change(/** @type {Fields} */ fields) {
    // Writing the same duration would postpone the expiry by the time for which the dialog was open.
    if (fields.ttl === current) return;
    editor.show(await explainConflict(writeExpiry(place, requiredVersion(value, fields), fields.ttl || "none")));
    onWrite();
  }
  return html`
    <${Dialog} title="Change the expiry" submit="Set expiry" onSubmit=${change} onClose=${onClose}>
      <${TtlField} value=${current} placeholder="Never" />
      <p class="quiet">${TTL_HINT} Leave the field empty to remove the expiry.</p>
      <${AnyVersionField} value=${value} />
    <//>`;
}

/** @param {ValueProps} props */
export function DeleteDialog({ place, value, editor, hasHistory, onWrite, onClose }) {
  async function remove(/** @type {Fields} */ fields) {
    await explainConflict(deleteValue(place, requiredVersion(value, fields)));
    editor.show(null);
    onWrite();
  }
  return html`
    <${Dialog} title="Delete this key?" submit="Delete" isDangerous onSubmit=${remove} onClose=${onClose}>
      <p><strong><${KeyName} bytes=${place.key} /></strong></p>
      <p>
        ${hasHistory ? "You can restore it from its versions." : "This server keeps no history, so the value cannot be restored."}
      </p>
      <${AnyVersionField} value=${value} />
    <//>`;
}
