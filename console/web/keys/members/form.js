// The form fields for members. The name of each field ends with the number of its member, as in "text-0".

import { EMPTY, escapeKey, toBinary, unescapeKey, utf8 } from "../../lib/bytes.js";
import { NOUNS, abbreviate, dateTime } from "../../lib/members.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../../lib/preact.js";
import { TtlField } from "../dialogs.js";
import { looksBinary, toEditable } from "../formats.js";

/**
 * @typedef {import("../dialogs.js").Fields} Fields
 * @typedef {import("./writes.js").Seen} Seen
 */

/** @param {CollectionType} type */
const hasFields = (type) => type === "hash" || type === "stream";

/**
 * Returns the bytes that the text area edits.
 * @param {CollectionType} type
 * @param {MemberPair} [pair]
 */
const contentOf = (type, pair) => (hasFields(type) ? pair?.value : pair?.name) ?? EMPTY;

/**
 * Returns null if the bytes can only be edited with escapes.
 * @param {Bytes} bytes
 */
export function toPlainText(bytes) {
  const editable = toEditable(bytes);
  return editable && !looksBinary(editable.text) ? editable : null;
}

/**
 * Converts the content of the text area to bytes. Plain text keeps the line endings and the byte order mark of `original`.
 * @param {string} text
 * @param {boolean} isEscaped
 * @param {Bytes} original
 */
const encode = (text, isEscaped, original) => (isEscaped ? unescapeKey(text) : (toPlainText(original)?.encode ?? utf8)(text));

/** @param {string} text */
function parseScore(text) {
  const score = text.trim();
  const isDecimal = /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i.test(score) && Number.isFinite(Number(score));
  if (!isDecimal && !/^[+-]?inf$/.test(score)) throw new Error(`A score must be a number, inf or -inf, but found “${text}”.`);
  return utf8(score);
}

/**
 * Returns the members in a submitted form, or throws if one is invalid.
 * @param {CollectionType} type
 * @param {Fields} fields
 * @param {Seen} [original] The member that the form was opened with.
 * @returns {MemberPair[]}
 */
export function pairsOf(type, fields, original) {
  const numbers = Object.keys(fields).flatMap((name) => name.match(/^text-(\d+)$/)?.[1] ?? []);
  const pairs = numbers.map((number) => {
    const content = encode(fields[`text-${number}`], `escaped-${number}` in fields, contentOf(type, original));
    if (hasFields(type)) return { name: unescapeKey(fields[`field-${number}`]), value: content, ttl: fields[`ttl-${number}`] };
    return { name: content, value: type === "zset" ? parseScore(fields[`score-${number}`]) : EMPTY };
  });

  const names = pairs.map((pair) => toBinary(pair.name));
  const repeated = pairs.find((_, index) => names.indexOf(names[index]) < index);
  if (repeated && type !== "list" && type !== "stream") {
    throw new Error(`The ${NOUNS[type].one} “${abbreviate(repeated.name)}” appears twice. Remove one of them.`);
  }
  return pairs;
}

/**
 * Edits any bytes, as plain text or with escapes. `children` are shown next to the choice.
 * @param {{ number: number, original: Bytes, children: Children }} props
 */
function ContentField({ number, original, children }) {
  const textarea = /** @type {Ref<HTMLTextAreaElement>} */ (useRef(null));
  const initial = useMemo(() => {
    const plain = toPlainText(original);
    return { text: plain?.text ?? escapeKey(original), isEscaped: !plain };
  }, []);
  const [error, setError] = useState("");

  function convert(/** @type {FieldEvent} */ { currentTarget: checkbox }) {
    if (!textarea.current) return;
    try {
      const bytes = encode(textarea.current.value, !checkbox.checked, original);
      const text = checkbox.checked ? escapeKey(bytes) : toPlainText(bytes)?.text;
      if (text === undefined || toBinary(encode(text, checkbox.checked, original)) !== toBinary(bytes)) {
        throw new Error("Plain text would change some of these bytes, so they need escapes.");
      }
      textarea.current.value = text;
      setError("");
    } catch (invalid) {
      checkbox.checked = !checkbox.checked;
      setError(/** @type {Error} */ (invalid).message);
    }
  }

  const rows = Math.min(10, 1 + initial.text.split("\n").length + Math.floor(initial.text.length / 70));
  return html`
    <label>Value
      <textarea ref=${textarea} name="text-${number}" rows=${rows} defaultValue=${initial.text} spellcheck=${false}
        autocapitalize="off" />
    </label>
    <div class="bar">
      <label class="check quiet">
        <input type="checkbox" name="escaped-${number}" defaultChecked=${initial.isEscaped} onChange=${convert} />
        ${"Use escapes, such as \\xff and \\n"}
      </label>
      ${children}
    </div>
    ${error && html`<p class="bad" role="alert">${error}</p>`}`;
}

/** @param {{ type: CollectionType, number?: number, original?: Seen, children?: Children }} props */
export function MemberFields({ type, number = 0, original, children }) {
  const fieldset = /** @type {Ref<HTMLElement>} */ (useRef(null));
  useLayoutEffect(() => {
    const first = /** @type {HTMLElement | undefined} */ (fieldset.current?.querySelector("input, textarea"));
    if (number > 0) first?.focus();
  }, []);

  const field = html`
    <label>Field
      <input name="field-${number}" defaultValue=${original && escapeKey(original.name)} required=${!original}
        spellcheck=${false} autocapitalize="off" />
    </label>`;
  const expiry = original && original.expiresAtMs > 0 ? `Keep ${dateTime(original.expiresAtMs).slice(0, -4)}` : "Never";
  return html`
    <fieldset ref=${fieldset} class="member-form">
      ${type === "stream" && field}
      ${
        type === "hash" &&
        html`<div class="pair">${field}<${TtlField} label="Field expires in" name="ttl-${number}" placeholder=${expiry} /></div>`
      }
      ${
        type === "zset" &&
        html`<label>Score<input name="score-${number}" defaultValue=${original && toBinary(original.value)} required /></label>`
      }
      <${ContentField} number=${number} original=${contentOf(type, original)}>${children}<//>
    </fieldset>`;
}

/**
 * The fields for any number of new members, or for the fields of one new entry of a stream.
 * @param {{ type: CollectionType }} props
 */
export function NewMembers({ type }) {
  const [numbers, setNumbers] = useState([0]);
  const noun = type === "stream" ? "field" : NOUNS[type].one;
  const removeButton = (/** @type {number} */ number) => html`
    <button type="button" class="small trailing" onClick=${() => setNumbers(numbers.filter((other) => other !== number))}>
      Remove this ${noun}
    </button>`;
  return html`
    ${
      type === "stream" &&
      html`<label>ID<input name="position" placeholder="Optional, such as 1700000000000-0" pattern="[0-9*\\-]+" /></label>`
    }
    ${numbers.map(
      (number) => html`
        <${MemberFields} key=${number} type=${type} number=${number}>${numbers.length > 1 && removeButton(number)}<//>`,
    )}
    <button type="button" onClick=${() => setNumbers([...numbers, Math.max(...numbers) + 1])}>Another ${noun}</button>`;
}
