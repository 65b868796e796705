// Mirrors the server's permission checks, so that the console offers only what the token allows.

import { EMPTY, joinLists, startsWith } from "./bytes.js";

export const DATABASES = [...Array(16).keys()];

export class Access {
  /** @param {Api.Whoami} [whoami] Omitted until the server has reported the permissions. */
  constructor(whoami) {
    this.whoami = whoami;
    this.isAdmin = whoami?.admin ?? false;
    this.canClear = !whoami?.no_clear;
    this.databases = (!this.isAdmin && whoami?.databases) || DATABASES;
    this.writable = this.isAdmin ? [EMPTY] : joinLists(whoami?.write, whoami?.write_b64);
    this.readable = [...joinLists(whoami?.read, whoami?.read_b64), ...this.writable];
  }

  /**
   * Returns whether every key that starts with `key` may be read.
   * @param {Place} place
   */
  canRead({ db, key }) {
    return this.databases.includes(db) && this.readable.some((prefix) => startsWith(key, prefix));
  }

  /**
   * Returns whether every key that starts with `key` may be written.
   * @param {Place} place
   */
  canWrite({ db, key }) {
    return this.databases.includes(db) && this.writable.some((prefix) => startsWith(key, prefix));
  }

  get summary() {
    if (this.isAdmin) return "full access";
    return this.writable.length ? "read and write" : this.readable.length ? "read only" : "statistics only";
  }
}
