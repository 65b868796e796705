// Sums the sizes of keys by prefix and keeps the largest keys, as `kvcli top` does. Names have one character for each byte.

import { keyOf, toBinary } from "../lib/bytes.js";

export const ROWS_MAX = 50;

/** The approximate memory for the prefixes of an unsorted scan. */
const GROUPS_BYTES_MAX = 8 * 2 ** 20;

/** The approximate memory that a prefix needs in addition to its name. */
const GROUP_BYTES = 128;

/** @typedef {{ name: string, keys: number, bytes: number, type?: string }} Usage */

/**
 * Returns the largest rows. Rows of equal size are ordered by name.
 * @param {Usage[]} rows
 */
const largestOf = (rows) => rows.sort((a, b) => b.bytes - a.bytes || (a.name < b.name ? -1 : 1)).slice(0, ROWS_MAX);

export class Tally {
  keys = 0;
  bytes = 0;
  /** @type {Usage[]} */
  largestKeys = [];
  /** @type {Usage[]} */
  largestGroups = [];
  groupCount = 0;
  /** @type {Map<string, Usage>} */
  #groups = new Map();
  #groupBytes = 0;

  /**
   * @param {Bytes} prefix The prefix of all keys. It also names the group of the keys that have no further separator.
   * @param {boolean} isSorted Whether the keys arrive in byte order.
   */
  constructor(prefix, isSorted) {
    this.prefix = toBinary(prefix);
    this.isSorted = isSorted;
  }

  /** An unsorted scan must keep every prefix until it ends. If they take too much memory, it has to restart in sorted order. */
  get isOverfull() {
    return !this.isSorted && this.#groupBytes > GROUPS_BYTES_MAX;
  }

  /** @param {Api.Page["items"]} items */
  add(items) {
    const rows = items.map((item) => {
      const name = toBinary(keyOf(item));
      return { name, keys: 1, bytes: name.length + item.size, type: item.type };
    });
    if (!rows.length) return;

    for (const { name, bytes } of rows) {
      const group = this.#groupOf(name);
      group.keys++;
      group.bytes += bytes;
      this.keys++;
      this.bytes += bytes;
    }

    this.largestKeys = largestOf([...this.largestKeys, ...rows]);
    this.largestGroups = largestOf([...this.#groups.values()]);

    // In a sorted scan, only the last key's group and the keys without a separator can still grow.
    if (this.isSorted) {
      const open = [this.#groupOf(rows[rows.length - 1].name), this.#groups.get(this.prefix) ?? []].flat();
      this.#groups = new Map([...this.largestGroups, ...open].map((group) => [group.name, group]));
    }
  }

  /**
   * Finds or creates a key's group, whose name ends at the first ":" or "/" after the prefix.
   * @param {string} key
   */
  #groupOf(key) {
    const name = key.slice(0, this.prefix.length + key.slice(this.prefix.length).search(/[:/]/) + 1);
    const known = this.#groups.get(name);
    if (known) return known;

    // A slice of a string can keep the whole key in memory.
    this.#groupBytes += key.length + GROUP_BYTES;
    this.groupCount++;
    const group = { name, keys: 0, bytes: 0 };
    this.#groups.set(name, group);
    return group;
  }
}
