// Polls the connections of a standalone server, or of every member of a cluster.

import { hasStatus, nullFor, request, requestJson } from "../lib/api.js";
import { unreachableMembers } from "../lib/health.js";
import { useRequest } from "../lib/hooks.js";
import { useRef } from "../lib/preact.js";

const POLL_MS = 3000;

/** The number of connections that each member reports. A search uses the server's maximum. */
export const LISTED_MAX = 200;
const SEARCHED_MAX = 10_000;

/** A connection's age is measured in whole seconds, by a clock that can lag. */
const AGE_ERROR_MS = 2000;

/**
 * @typedef {Api.Client & { member?: number, listedAt: number }} Connection Only its own member can close it.
 * @typedef {{ total: number, clients: Connection[], problem?: string }} Report
 */

/**
 * @param {number | undefined} member Undefined for a standalone server.
 * @param {number} limit
 * @param {AbortSignal} signal
 * @returns {Promise<Report>}
 */
async function loadReport(member, limit, signal) {
  try {
    /** @type {Api.Clients} */
    const { total, clients } = await requestJson("clients", { query: { member, limit }, signal });
    return { total, clients: clients.map((client) => ({ ...client, member, listedAt: performance.now() })) };
  } catch (error) {
    // The status is 400 for a member that has just been removed.
    if (member === undefined || !hasStatus(error, 400, 503)) throw error;
    return missingReport(member, /** @type {Error} */ (error).message);
  }
}

/**
 * @param {number} member
 * @param {string} reason
 * @returns {Report}
 */
const missingReport = (member, reason) => ({
  total: 0,
  clients: [],
  problem: `The connections of member ${member} are not shown. ${reason}.`,
});

/**
 * Identifies a connection among those that are open.
 * @param {Connection} connection
 */
export const identityOf = ({ member, id, address, name }) => JSON.stringify([member, id, address, name]);

/**
 * Closes a connection, and returns whether it was open. After a restart, its ID can belong to another, younger connection.
 * @param {Connection} connection
 */
export async function closeConnection(connection) {
  const { id, member, age_ms, listedAt } = connection;
  const leastAgeMs = age_ms + performance.now() - listedAt - AGE_ERROR_MS;
  /** @type {Api.Clients} */
  const { clients } = await requestJson("clients", { query: { member, limit: SEARCHED_MAX } });
  const current = clients.find((client) => client.id === id);
  if (!current || current.age_ms < leastAgeMs || identityOf({ ...connection, ...current }) !== identityOf(connection))
    return false;

  return Boolean(await request("clients", { method: "DELETE", query: { id, member } }).catch(nullFor(404)));
}

/**
 * Returns the connections of all members, with the one that holds the most memory first.
 * @param {Pick<ViewProps, "info" | "health" | "restarts">} server
 * @param {boolean} isSearch
 */
export function useConnections({ info, health, restarts }, isSearch) {
  /** @type {{ data?: Api.Stats, error?: Error }} */
  const stats = useRequest((signal) => requestJson("stats", { signal }), [restarts]);
  const isCluster = info.features.includes("partitions") || (stats.data && stats.data.durability.policy === "cluster");

  // Waiting for a member that is known to be down would delay the connections of the others.
  const unreachable = useRef(/** @type {(number | undefined)[]} */ ([]));
  unreachable.current = health ? unreachableMembers(health) : [];

  /** @param {AbortSignal} signal */
  async function loadReports(signal) {
    const limit = isSearch ? SEARCHED_MAX : LISTED_MAX;
    if (!isCluster) return [await loadReport(undefined, limit, signal)];

    /** @type {Api.Cluster} */
    const { members } = await requestJson("cluster", { signal });
    const load = (/** @type {number} */ id) =>
      unreachable.current.includes(id) ? missingReport(id, "It is unreachable") : loadReport(id, limit, signal);
    return Promise.all(members.map(({ id }) => load(id)));
  }

  const { data, error, reload } = useRequest(
    async (signal) => {
      if (isCluster === undefined) return undefined;

      const reports = await loadReports(signal);
      return {
        total: reports.reduce((sum, { total }) => sum + total, 0),
        connections: reports.flatMap(({ clients }) => clients).sort((a, b) => b.memory_bytes - a.memory_bytes || a.id - b.id),
        problems: reports.flatMap(({ problem }) => problem ?? []),
      };
    },
    [isCluster, isSearch],
    POLL_MS,
  );
  return { data, error: error ?? (isCluster === undefined ? stats.error : undefined), isCluster, reload };
}
