// Keeps each database's default folder separator, which the user has chosen or the console has detected.

import { ROOT } from "./api.js";

export const DELIMITERS = ["/", ":", ""];

/** Dispatches "change" when a default may have changed. */
export const delimiterEvents = new EventTarget();

/** @type {Map<number, string>} */
const detected = new Map();

/** @param {number} db */
const storageName = (db) => `kvd-delimiter:${ROOT.pathname}:${db}`;

/** @param {number} db */
export function chosenDelimiter(db) {
  const stored = localStorage.getItem(storageName(db));
  return DELIMITERS.find((known) => known === stored);
}

/**
 * Returns undefined until the user has chosen a separator or the keys have been sampled.
 * @param {number} db
 */
export const knownDelimiter = (db) => chosenDelimiter(db) ?? detected.get(db);

/** @param {number} db */
export const defaultDelimiter = (db) => knownDelimiter(db) ?? "/";

/**
 * @param {number} db
 * @param {string} delimiter
 */
export function setChosenDelimiter(db, delimiter) {
  localStorage.setItem(storageName(db), delimiter);
  delimiterEvents.dispatchEvent(new Event("change"));
}

/**
 * @param {number} db
 * @param {string} delimiter
 */
export function setDetectedDelimiter(db, delimiter) {
  detected.set(db, delimiter);
  delimiterEvents.dispatchEvent(new Event("change"));
}
