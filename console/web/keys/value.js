// The right side of the Keys view: one key with its content, versions and actions.

import { saveFile } from "../lib/api.js";
import { escapeKey } from "../lib/bytes.js";
import { plural, remaining, size } from "../lib/format.js";
import { useAction, useNow, useRequest, useShortcuts } from "../lib/hooks.js";
import { html, useMemo, useRef, useState } from "../lib/preact.js";
import { folderOf, href, navigate } from "../lib/route.js";
import { ConflictNotice, Facts, KeyName, LoadError, Outcome } from "../lib/widgets.js";
import { Comparison } from "./compare.js";
import { Content } from "./content.js";
import { DeleteDialog, ExpiryDialog, ReplaceDialog } from "./dialogs.js";
import { explainConflict, useEditor } from "./editor.js";
import { isInvalidJson } from "./formats.js";
import { Members } from "./members.js";
import { RenameDialog } from "./rename.js";
import { isComplete, readPart, readVersions, restoreVersion } from "./store.js";
import { OldVersion, Versions } from "./versions.js";

const DIALOGS = { Replace: ReplaceDialog, Rename: RenameDialog, Expiry: ExpiryDialog, Delete: DeleteDialog };

/** @param {{ place: Place, route: Route, canWrite: boolean, hasHistory: boolean, onWrite: () => void }} props */
export function ValuePanel({ place, route, canWrite, hasHistory, onWrite }) {
  const editor = useEditor(place, onWrite);
  const { value, conflict, isDirty } = editor;
  const action = useAction();
  const [dialog, setDialog] = useState(/** @type {keyof typeof DIALOGS | null} */ (null));
  const versions = useRequest(
    async (signal) => (hasHistory && value !== undefined ? readVersions(place, signal) : undefined),
    [value === null ? (editor.latest ?? null) : value?.etag],
  );

  const reload = () => action.run(editor.reload);
  const onMembersChange = () => {
    onWrite();
    reload();
  };
  const save = () => isDirty && canSave && overwrite();
  const overwrite = () =>
    action.run(async () => ((await editor.save()) ? "Saved." : "Nothing was saved, because the key has changed."));
  useShortcuts({ "Ctrl s": save });

  /**
   * @param {number} offset
   * @param {number} length
   */
  const load = (offset, length) =>
    value && action.run(() => explainConflict(readPart(place, value, offset, length)).then(editor.show));
  const download = () =>
    value &&
    action.run(async () => {
      const { bytes } = isComplete(value) ? value : await explainConflict(readPart(place, value, 0, value.size));
      saveFile([bytes], escapeKey(place.key.slice(folderOf(place.key, "/").length)) || "value");
    });
  /** @param {number} revision */
  const restore = (revision) =>
    action.run(async () => {
      await explainConflict(restoreVersion(place, value ?? null, revision));
      await editor.reload();
      onWrite();
      navigate({ ...route, revision: undefined }, "replace");
      return `Restored revision ${revision}.`;
    });

  function body() {
    if (value === undefined) return html`<${LoadError} error=${editor.error} />`;
    const change = value ? "Someone else has changed this key." : "This key was deleted or has expired.";
    if (conflict) {
      return html`
        <${ConflictNotice} theirs=${value ?? editor.latest}>
          ${change} Nothing was saved.${!value && " If you overwrite it, it will not have its old expiry."}
        <//>
        <${Comparison} left=${value} leftTitle="Their version" right=${conflict} rightTitle="Your version" />
        <div class="bar">
          <button onClick=${reload}>${value ? "Use their version" : "Discard my changes"}</button>
          <button onClick=${editor.merge}>Back to the editor</button>
          <button class="primary danger" onClick=${overwrite}>Overwrite with mine</button>
        </div>`;
    }
    if (route.revision) {
      return html`<${OldVersion} place=${place} route=${route} current=${value} onRestore=${canWrite && !isDirty && restore} />`;
    }
    if (editor.isStale) {
      return html`
        <p class="notice">${change} Save shows your choices again.</p>
        <${Content} value=${editor.base} text=${editor.text} onEdit=${canWrite && editor.edit} onLoad=${load} />`;
    }
    if (value === null) {
      const last = versions.data?.find(({ op }) => op === "set");
      return html`
        <div class="panel centered">
          <p>This key does not exist.</p>
          <div class="bar">
            <button onClick=${reload}>Reload</button>
            ${canWrite && last && html`<button class="primary" onClick=${() => restore(last.revision)}>Restore</button>`}
          </div>
        </div>`;
    }
    const open = (/** @type {keyof typeof DIALOGS} */ name) =>
      html`<button class=${name === "Delete" ? "danger" : undefined} onClick=${() => setDialog(name)}>${name}</button>`;
    if (value.collection) {
      return html`
        <${Members} key=${value.contentType} place=${place} value=${value} canWrite=${canWrite} onChange=${onMembersChange}>
          <button onClick=${reload}>Reload</button>
          ${canWrite && [open("Rename"), open("Expiry"), open("Delete")]}
        <//>`;
    }
    return html`
      <${Content} value=${editor.base} text=${editor.text} onEdit=${canWrite && editor.edit} onLoad=${load}>
        ${!isDirty && html`<button onClick=${reload}>Reload</button>`}
        <button onClick=${download}>Download</button>
        ${canWrite && [open("Replace"), open("Rename"), open("Expiry"), open("Delete")]}
      <//>
      ${
        editor.theirText !== undefined &&
        html`
        <p class="notice">Saving replaces their version, which is shown below. Copy what you want to keep into your text.</p>
        <pre class="panel wrap" tabindex="0" role="region" aria-label="Their version">${editor.theirText}</pre>`
      }`;
  }

  const canSave = canWrite && value !== undefined && editor.text !== undefined && !conflict && !route.revision;
  const hasJsonWarning = useMemo(
    () => value && editor.text !== undefined && isInvalidJson(value.contentType, editor.text),
    [value?.contentType, editor.text],
  );
  const saveButtons = html`
    <button class="primary" disabled=${!isDirty} onClick=${save}>Save</button><kbd>Ctrl S</kbd>
    ${isDirty && html`<button onClick=${reload}>Discard changes</button><span class="escape">Not saved</span>`}
    ${hasJsonWarning && html`<span class="tag warn">Not valid JSON</span>`}`;
  return html`
    <section class="value" aria-label="Value">
      <${Heading} place=${place} route=${route} value=${value} />
      <div class="columns">
        <div class="content">
          ${body()}
          <div class="bar">
            ${canSave && saveButtons}
            ${editor.restoreDraft && html`<button onClick=${editor.restoreDraft}>Restore my draft</button>`}
            <${Outcome} action=${isDirty ? { ...action, message: undefined } : action} />
          </div>
        </div>
        ${hasHistory && !conflict && html`<${Versions} ...${versions} route=${route} current=${value} />`}
      </div>
      ${
        dialog &&
        value &&
        html`
        <${DIALOGS[dialog]} place=${place} value=${value} editor=${editor} hasHistory=${hasHistory} onWrite=${onWrite}
          route=${route} onClose=${() => setDialog(null)} />`
      }
    </section>`;
}

/** @param {{ place: Place, route: Route, value?: Value | null }} props */
function Heading({ place, route, value }) {
  const title = /** @type {Ref<HTMLElement>} */ (useRef(null));
  const action = useAction();
  const now = useNow();
  const copy = () =>
    action.run(async () => {
      if (title.current) getSelection()?.selectAllChildren(title.current);
      // Browsers provide the clipboard only to secure pages.
      if (!navigator.clipboard) return "Press Ctrl C to copy.";
      await navigator.clipboard.writeText(escapeKey(place.key, true));
      return "Copied.";
    });
  const facts = value && {
    Size: value.size < 1024 ? plural(value.size, "byte") : `${size(value.size)} (${plural(value.size, "byte")})`,
    Type: value.contentType,
    Revision: value.revision,
    "Expires in": value.expiresAt && html`<span class="escape">${remaining(value.expiresAt, now)}</span>`,
  };
  return html`
    <div class="heading">
      <a class="back" href=${href({ ...route, key: undefined, revision: undefined })}>‹ Back to the list</a>
      <div class="bar">
        <h1 ref=${title}><${KeyName} bytes=${place.key} asArgument /></h1>
        ${place.key.length > 0 && html`<button class="small" onClick=${copy}>Copy</button>`}
        <${Outcome} action=${action} />
      </div>
      ${facts && html`<${Facts} facts=${facts} />`}
    </div>`;
}
