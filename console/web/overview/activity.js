// Polls the samples of a standalone server, or of every member of a cluster through the server that serves the page.

import { hasStatus, requestJson } from "../lib/api.js";
import { unreachableMembers } from "../lib/health.js";
import { useRequest } from "../lib/hooks.js";
import { useMemo, useRef } from "../lib/preact.js";

const WINDOW_MS = 15 * 60 * 1000;
const STANDALONE_MS = 1000;
const CLUSTER_MS = 2000;
const MEMBERS_MS = 5000;

/** If a member's clock differs from the browser's by more than this, its samples are shifted so that they line up. */
const SKEW_MS_MAX = 10_000;

/**
 * Drops the samples that have left the plots.
 * @template {{ time_ms: number }} T
 * @param {T[]} samples
 */
const recent = (samples) => samples.filter((sample) => sample.time_ms > samples[samples.length - 1].time_ms - WINDOW_MS);

/**
 * Fetches only the samples after the last known one.
 * @param {MemberActivity} known
 * @param {AbortSignal} signal
 * @returns {Promise<MemberActivity>}
 */
async function loadSamples({ id, samples: knownSamples, shiftMs }, signal) {
  const last = knownSamples.at(-1);
  /** @type {{ samples: Api.Sample[] }} */
  const { samples } = await requestJson("samples", { query: { member: id, since: last && last.time_ms - shiftMs }, signal });

  const skewMs = Date.now() - (samples.at(-1)?.time_ms ?? Date.now());
  if (!last && id !== undefined && Math.abs(skewMs) > SKEW_MS_MAX) shiftMs = skewMs;
  const shifted = samples.map((sample) => ({ ...sample, time_ms: sample.time_ms + shiftMs }));
  return { id, samples: recent(knownSamples.concat(shifted)), shiftMs };
}

/**
 * Returns the activity of each member, with the leader first. A standalone server is one member without an ID.
 * @param {boolean | undefined} isCluster Undefined while that is unknown.
 * @param {Api.Health} [health]
 */
export function useActivity(isCluster, health) {
  /** @type {{ data?: Api.Cluster, error?: Error }} */
  const cluster = useRequest(
    async (signal) => (isCluster ? requestJson("cluster", { signal }) : undefined),
    [isCluster],
    MEMBERS_MS,
  );
  const ids = isCluster === false ? [undefined] : (cluster.data?.members.map(({ id }) => id) ?? []);
  // Waiting for a member that is known to be down would delay the samples of the others.
  const unreachable = useRef(/** @type {(number | undefined)[]} */ ([]));
  unreachable.current = health ? unreachableMembers(health) : [];

  /**
   * @param {MemberActivity} known
   * @param {AbortSignal} signal
   */
  async function update(known, signal) {
    if (unreachable.current.includes(known.id)) return { ...known, error: `Member ${known.id} is unreachable.` };
    return loadSamples(known, signal).catch((error) => {
      // The status is 400 for a member that has just been removed.
      if (known.id === undefined || !hasStatus(error, 400, 503)) throw error;
      return { ...known, error: `${error.message}.` };
    });
  }
  const { data, error } = useRequest(
    /**
     * @param {AbortSignal} signal
     * @param {MemberActivity[]} known
     */
    (signal, known = ids.map((id) => ({ id, samples: [], shiftMs: 0 }))) => Promise.all(known.map((one) => update(one, signal))),
    [ids.length, ids.join()],
    isCluster ? CLUSTER_MS : STANDALONE_MS,
  );

  const members = useMemo(() => {
    const described = (data ?? []).map((member) => ({ ...cluster.data?.members.find(({ id }) => id === member.id), ...member }));
    return described.sort((a, b) => Number(b.role === "leader") - Number(a.role === "leader"));
  }, [data, cluster.data]);
  return { members, error: error ?? (cluster.data ? undefined : cluster.error) };
}

/**
 * Records the number of keys in each response of /v1/stats. With partitions, only that route counts each key once.
 * @param {Api.Stats} [stats]
 */
export function useKeyCounts(stats) {
  const counts = useRef(/** @type {{ time_ms: number, keys: number }[]} */ ([]));
  return useMemo(() => {
    if (stats) counts.current = recent([...counts.current, { time_ms: Date.now(), keys: stats.keys }]);
    return counts.current;
  }, [stats]);
}
