// The dialog that renames a key.

import { nullFor } from "../lib/api.js";
import { compare, escapeKey, unescapeKey } from "../lib/bytes.js";
import { html } from "../lib/preact.js";
import { navigate } from "../lib/route.js";
import { Dialog } from "../lib/widgets.js";
import { renameKey } from "./store.js";

/** @param {import("./dialogs.js").ValueProps & { route: Route }} props */
export function RenameDialog({ place, route, editor, hasHistory, onWrite, onClose }) {
  async function rename(/** @type {Record<string, string>} */ { name }) {
    const key = unescapeKey(name);
    if (!key.length) throw new Error("Enter the new name.");
    if (!compare(key, place.key)) throw new Error("The key already has this name.");

    const isRenamed = await renameKey(place, key).catch(nullFor(412));
    if (!isRenamed) throw new Error("A key with this name already exists, so nothing was renamed.");

    onWrite();
    navigate({ db: route.db, delimiter: route.delimiter, key }, "replace");
  }

  if (editor.isDirty) {
    return html`<${Dialog} title="Rename this key" onClose=${onClose}><p>Save or discard your changes first.</p><//>`;
  }
  return html`
    <${Dialog} title="Rename this key" submit="Rename" onSubmit=${rename} onClose=${onClose}>
      <label>
        New name<input name="name" defaultValue=${escapeKey(place.key)} spellcheck=${false} autocapitalize="off" />
      </label>
      <p class="quiet">
        The key keeps its value and its expiry.${hasHistory && " Its earlier versions stay under the old name."}
      </p>
    <//>`;
}
