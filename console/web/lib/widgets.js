// Small components that several views use.

import { hasStatus } from "./api.js";
import { escapeKey } from "./bytes.js";
import { useAction } from "./hooks.js";
import { html, useLayoutEffect, useRef } from "./preact.js";
import { href } from "./route.js";

/**
 * Shows a key with its escapes highlighted.
 * @param {{ bytes: Bytes, asArgument?: boolean, empty?: string }} props
 */
export function KeyName({ bytes, asArgument, empty = "(empty key)" }) {
  if (!bytes.length) return html`<span class="key quiet">${empty}</span>`;
  const parts = escapeKey(bytes, asArgument).split(/((?:\\x..|\\.)+)/);
  return html`<span class="key">
    ${parts.map((part, index) => (index % 2 ? html`<span class="escape">${part}</span>` : part))}
  </span>`;
}

/** @param {Place} place */
export const KeyLink = ({ db, key }) => html`<a href=${href({ db, key })}><${KeyName} bytes=${key} /></a>`;

/**
 * Shows why loading failed. The page's banner reports an unreachable server.
 * @param {{ error?: Error }} props
 */
export const LoadError = ({ error }) => error && !hasStatus(error, 0) && html`<p class="bad" role="alert">${error.message}</p>`;

/**
 * Shows the progress or the result of a user's action.
 * @param {{ action: ReturnType<typeof useAction> }} props
 */
export const Outcome = ({ action: { isBusy, message, error } }) =>
  html`<p class=${error ? "outcome bad" : "outcome quiet"} role="status">
    ${isBusy ? "Working…" : (error?.message ?? message)}
  </p>`;

/**
 * Reports a conflict with `theirs`. Each new conflict takes the focus, so that a second Enter cannot choose how to resolve it.
 * @param {{ theirs: unknown, children: Children }} props
 */
export function ConflictNotice({ theirs, children }) {
  const notice = /** @type {Ref<HTMLElement>} */ (useRef(null));
  useLayoutEffect(() => notice.current?.focus(), [theirs]);
  return html`<p ref=${notice} class="notice" role="alert" tabindex="-1">${children}</p>`;
}

/**
 * `note` is a remark at the right of the title, and `aside` follows it.
 * @param {{ title: string, note?: string, aside?: Children, span?: string, error?: Error, children: Children }} props
 */
export const Card = ({ title, note, aside, span = "", error, children }) => html`
  <section class="card ${span}" aria-label=${title}>
    <div class="bar"><h2>${title}</h2>${note && html`<span class="quiet right">${note}</span>`}${aside}</div>
    ${hasStatus(error, 0) && html`<p class="quiet">No current data, because the server does not respond.</p>`}
    <${LoadError} error=${error} />${children}
  </section>`;

/**
 * Lists named facts, and skips those whose value is false or undefined.
 * @param {{ facts: Record<string, Children> }} props
 */
export const Facts = ({ facts }) => html`
  <dl>
    ${Object.entries(facts).map(
      ([name, value]) => (value ?? false) !== false && html`<div><dt>${name}</dt><dd>${value}</dd></div>`,
    )}
  </dl>`;

/** @param {{ figures: Record<string, string> }} props */
export const Figures = ({ figures }) => html`
  <p class="figures totals">
    ${Object.entries(figures).map(
      ([name, figure]) => html`<span class="series-0"><b>${figure}</b> <span class="quiet">${name}</span></span>`,
    )}
  </p>`;

/**
 * A column whose name ends with "#" is aligned as numbers. `ids` identify the rows, so that the focus follows a row that moves.
 * @param {{ columns: string[], rows: Children[][], ids?: string[], empty?: string }} props
 */
export function Table({ columns, rows, ids, empty }) {
  // An element loses the focus when it is moved.
  const focused = /** @type {HTMLElement | null} */ (document.activeElement);
  useLayoutEffect(() => {
    if (ids && document.activeElement === document.body) focused?.focus({ preventScroll: true });
  });

  if (!rows.length) return html`<p class="quiet">${empty}</p>`;
  const align = columns.map((name) => (name.endsWith("#") ? "number" : undefined));
  const cell = (/** @type {Children} */ content, /** @type {number} */ at) => html`<td class=${align[at]}>${content}</td>`;
  return html`
    <div class="table" tabindex="0"><table>
      <thead><tr>${columns.map((name, at) => html`<th class=${align[at]}>${name.replace("#", "")}</th>`)}</tr></thead>
      <tbody>${rows.map((cells, index) => html`<tr key=${ids?.[index]}>${cells.map(cell)}</tr>`)}</tbody>
    </table></div>`;
}

/** @param {{ databases: number[], db: number, onChange: (db: number) => void, label?: (db: number) => string }} props */
export const DatabaseSelect = ({ databases, db, onChange, label = () => "" }) => html`
  <select aria-label="Database" value=${db}
    onChange=${(/** @type {FieldEvent} */ event) => onChange(Number(event.currentTarget.value))}>
    ${databases.map((number) => html`<option value=${number}>db ${number}${label(number)}</option>`)}
  </select>`;

/**
 * Returns a submit handler that passes on the form's fields.
 * @param {(fields: Record<string, any>) => void} submit
 */
export const withFields = (submit) => (/** @type {SubmitEvent} */ event) => {
  event.preventDefault();
  submit(Object.fromEntries(new FormData(/** @type {HTMLFormElement} */ (event.target))));
};

/** The fields of the last dialog that was closed with unsaved text. */
let discarded = { id: "", fields: new FormData() };

/**
 * A modal form. It closes when `onSubmit` succeeds, and otherwise shows the error and keeps the input. A dangerous one starts
 * with the focus on Cancel, unless a field has `autofocus`. Cancelled text can be restored in a dialog with the same `subject`.
 * @param {{ title: string, subject?: string, submit?: string, isDangerous?: boolean, children: Children, onClose: () => void,
 *   onSubmit?: (fields: Record<string, any>) => Promise<unknown> }} props
 */
export function Dialog({ title, subject, submit, isDangerous, children, onSubmit, onClose }) {
  const dialog = /** @type {Ref<HTMLDialogElement>} */ (useRef(null));
  const action = useAction();
  useLayoutEffect(() => dialog.current?.showModal(), []);
  // Closing the element, unlike removing it, returns the focus to where it was.
  const close = () => {
    dialog.current?.close();
    // After a click in the dialog, Chromium returns the focus to a field without a caret, so the field ignores typing.
    const field = /** @type {HTMLElement | null} */ (document.querySelector("input:focus, textarea:focus"));
    field?.blur();
    field?.focus();
    onClose();
  };

  const form = /** @type {Ref<HTMLFormElement>} */ (useRef(null));
  const id = JSON.stringify([title, subject, location.hash]);
  function cancel() {
    const isEdited = [...(form.current?.querySelectorAll("textarea") ?? [])].some((text) => text.value !== text.defaultValue);
    if (subject && isEdited) discarded = { id, fields: new FormData(form.current ?? undefined) };
    close();
  }
  function restore() {
    for (const field of /** @type {NodeListOf<HTMLInputElement>} */ (form.current?.querySelectorAll("[name]") ?? [])) {
      if (field.type === "checkbox") field.checked = discarded.fields.has(field.name);
      else field.value = String(discarded.fields.get(field.name) ?? "");
    }
  }

  return html`
    <dialog ref=${dialog} aria-label=${title} onCancel=${cancel}>
      <form ref=${form} autocomplete="off"
        onSubmit=${withFields((fields) => action.run(async () => onSubmit?.(fields).then(close)))}>
        <h2>${title}</h2>
        ${children}
        <${Outcome} action=${action} />
        <div class="bar end">
          ${discarded.id === id && html`<button type="button" onClick=${restore}>Restore my draft</button>`}
          <button type="button" autofocus=${isDangerous} onClick=${cancel}>${submit ? "Cancel" : "Close"}</button>
          ${submit && html`<button class=${isDangerous ? "primary danger" : "primary"}>${submit}</button>`}
        </div>
      </form>
    </dialog>`;
}
