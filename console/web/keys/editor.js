// The state of an open key: the version that the user sees, their unsaved text, and a conflict with another writer.

import { hasStatus, nullFor } from "../lib/api.js";
import { toBase64Url } from "../lib/bytes.js";
import { useRequest } from "../lib/hooks.js";
import { useMemo, useState } from "../lib/preact.js";
import { toEditable } from "./formats.js";
import { EDITABLE_BYTES_MAX, isComplete, readValue, writeValue } from "./store.js";

/**
 * Unsaved text by key, with the version that it is based on. Drafts outlive navigation and an expired token.
 * @type {Map<string, { base: Value, text: string }>}
 */
const drafts = new Map();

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
  const first = useRequest(async (signal) => drafts.get(id)?.base ?? readValue(place, { signal }), []);
  const [latest, setLatest] = useState(/** @type {{ value: Value | null } | null} */ (null));
  /** The value is undefined while it loads, and null if the key does not exist. */
  const value = latest ? latest.value : first.data;
  const [conflict, setConflict] = useState(/** @type {{ theirs: Value | null, mine: Value } | null} */ (null));
  const [, rerender] = useState({});
  const editable = useMemo(() => editableOf(value), [value?.bytes]);
  const [isMerging, setIsMerging] = useState(false);

  /**
   * Shows another version or part of the value, and bases the draft on it.
   * @param {Value | null} next
   */
  function show(next) {
    const draft = drafts.get(id);
    if (draft && next) draft.base = next;
    else drafts.delete(id);
    setLatest({ value: next });
    setConflict(null);
    setIsMerging(false);
  }

  /**
   * Returns from a conflict to the draft, and bases the draft on the other writer's version. If that version is missing or is
   * not editable, the draft keeps its base, so the next save shows the conflict again.
   */
  function merge() {
    if (!conflict || !editableOf(conflict.theirs)) return setConflict(null);
    show(conflict.theirs);
    setIsMerging(true);
  }

  /** Discards the draft, and reads the current version. */
  async function reload() {
    const current = await readValue(place);
    drafts.delete(id);
    show(current);
  }

  /** @param {string} text */
  function edit(text) {
    if (value && text !== editable?.text) drafts.set(id, { base: value, text });
    else drafts.delete(id);
    rerender({});
  }

  /** Saves the draft over the version that the user has seen. Returns false after a conflict. */
  async function save() {
    const text = drafts.get(id)?.text;
    if (!value || !editable || text === undefined) return false;
    const seen = conflict ? conflict.theirs : value;
    const bytes = editable.encode(text);
    const { contentType } = seen && !seen.collection ? seen : value;
    const mine = { ...value, bytes, size: bytes.length, contentType, expiresAt: seen?.expiresAt };
    const version = await writeValue(place, seen, { body: bytes, contentType }).catch(nullFor(412));
    if (!version) {
      setConflict({ theirs: await readValue(place, { length: EDITABLE_BYTES_MAX }), mine });
      return false;
    }
    // Text that was typed during the request remains a draft.
    if (drafts.get(id)?.text === text) drafts.delete(id);
    show({ ...mine, ...version });
    onWrite();
    return true;
  }

  const draft = drafts.get(id);
  return {
    value,
    error: first.error,
    text: draft?.text ?? editable?.text,
    isDirty: Boolean(draft),
    conflict,
    /** The text of the other version, while the user merges it into the draft. */
    theirText: isMerging && draft ? editable?.text : undefined,
    merge,
    show,
    reload,
    edit,
    save,
  };
}
