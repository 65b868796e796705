// The state of an open key: its stored version, the user's unsaved text, and a conflict between the two.

import { hasStatus, nullFor } from "../lib/api.js";
import { toBase64Url } from "../lib/bytes.js";
import { useRequest } from "../lib/hooks.js";
import { useMemo, useState } from "../lib/preact.js";
import { toEditable } from "./formats.js";
import { EDITABLE_BYTES_MAX, isComplete, readValue, writeValue } from "./store.js";

/** @typedef {{ base: Value, text: string, isMerging?: boolean }} Draft Unsaved text, and the version that it is based on. */

/** The drafts by key. They outlive navigation and an expired token. */
const drafts = /** @type {Map<string, Draft>} */ (new Map());

/** The last discarded draft of each key, oldest first. */
const discarded = /** @type {Map<string, Draft>} */ (new Map());
const DISCARDED_MAX = 20;

addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

/** @param {Value | null} [value] */
const editableOf = (value) =>
  value && !value.collection && isComplete(value) && value.size <= EDITABLE_BYTES_MAX ? toEditable(value.bytes) : null;

/**
 * Explains a failed condition.
 * @template T
 * @param {Promise<T>} write
 */
export const explainConflict = (write) =>
  write.catch((error) => {
    throw hasStatus(error, 412)
      ? new Error("Someone else has changed this key, so nothing was done. Reload it and try again.")
      : error;
  });

/**
 * @param {Place} place
 * @param {() => void} onWrite
 */
export function useEditor(place, onWrite) {
  const id = `${place.db}/${toBase64Url(place.key)}`;
  /** @param {AbortSignal} [signal] */
  const read = (signal) => readValue(place, { signal, length: drafts.has(id) ? EDITABLE_BYTES_MAX : undefined });
  const first = useRequest(read, []);
  const [latest, setLatest] = useState(/** @type {{ value: Value | null, hidesConflict?: boolean } | null} */ (null));
  /** The stored value. It is undefined while it loads, and null if the key does not exist. */
  const value = latest ? latest.value : first.data;
  const [, rerender] = useState({});

  const draft = drafts.get(id);
  const base = draft?.base ?? value;
  const editable = useMemo(() => editableOf(base), [base?.bytes]);
  const isStale = Boolean(draft) && value !== undefined && base?.etag !== value?.etag;
  const hasConflict = isStale && !latest?.hidesConflict;

  /**
   * Shows the result of the user's own change, or another part of the value, and bases the draft on it.
   * @param {Value | null} next
   */
  function show(next) {
    const current = drafts.get(id);
    if (current && next) current.base = { ...current.base, etag: next.etag, revision: next.revision };
    else discard();
    setLatest({ value: next });
  }

  function discard() {
    const current = drafts.get(id);
    if (!current) return;

    drafts.delete(id);
    discarded.delete(id);
    discarded.set(id, current);
    if (discarded.size > DISCARDED_MAX) discarded.delete([...discarded.keys()][0]);
  }

  function restoreDraft() {
    drafts.set(id, /** @type {Draft} */ (discarded.get(id)));
    discarded.delete(id);
    rerender({});
  }

  /**
   * Returns from a conflict to the draft, and bases the draft on the other writer's version. If that version is missing or is
   * not editable, the draft keeps its base, so the next save shows the conflict again.
   */
  function merge() {
    if (draft && value && editableOf(value)) drafts.set(id, { base: value, text: draft.text, isMerging: true });
    setLatest({ value: value ?? null, hidesConflict: true });
  }

  /** Discards the draft, and reads the current version. */
  async function reload() {
    const current = await read();
    discard();
    setLatest({ value: current });
  }

  /** @param {string} text */
  function edit(text) {
    if (base && text !== editable?.text) drafts.set(id, { ...draft, base, text });
    else drafts.delete(id);
    rerender({});
  }

  /** Returns the draft as a value. */
  function mine() {
    const text = drafts.get(id)?.text;
    if (!base || !editable || text === undefined) return null;
    const bytes = editable.encode(text);
    return { ...base, bytes, size: bytes.length };
  }

  /** Saves the draft over the version that the user has seen. Returns false after a conflict. */
  async function save() {
    const text = drafts.get(id)?.text;
    const content = mine();
    if (!content) return false;

    const seen = (hasConflict ? value : base) ?? null;
    const { contentType } = seen && !seen.collection ? seen : content;
    const version = await writeValue(place, seen, { body: content.bytes, contentType }).catch(nullFor(412));
    if (!version) {
      setLatest({ value: await read() });
      return false;
    }

    // Text that was typed during the request remains a draft.
    const saved = { ...content, ...version, contentType, expiresAt: value?.expiresAt };
    const typed = drafts.get(id)?.text;
    if (typed === undefined || typed === text) drafts.delete(id);
    else drafts.set(id, { base: saved, text: typed });
    setLatest({ value: saved });
    onWrite();
    return true;
  }

  return {
    value,
    /** The version that the text is based on. */
    base,
    /** Changes with each read or write, even if the key is still missing. */
    latest,
    error: first.error,
    text: draft?.text ?? editable?.text,
    isDirty: Boolean(draft),
    /** Whether the key has changed since the draft began. */
    isStale,
    /** The draft as a value, while the user has to choose between it and the stored value. */
    conflict: useMemo(() => (hasConflict ? mine() : null), [hasConflict, draft]),
    /** The text of the other version, while the user merges it into the draft. */
    theirText: draft?.isMerging ? editable?.text : undefined,
    restoreDraft: !draft && value !== undefined && discarded.has(id) && restoreDraft,
    merge,
    show,
    reload,
    edit,
    save,
  };
}
