// Combines the activity of several members. Each request is recorded by only one member, so requests can be added up.

import { keyOf, toBinary } from "../lib/bytes.js";

const INTERVAL_MS = 1000;

/** The members take their samples at different moments. A sample stands for the seconds within this distance. */
const DISTANCE_MS_MAX = 1500;

/** @type {Api.Metric[]} */
const ADDED = ["requests", "errors", "gets", "hits", "misses", "sets", "deletes", "memory_bytes", "connections"];

/**
 * Returns a function that finds the sample nearest to a time. The times must be passed in ascending order.
 * @param {Api.Sample[]} samples
 */
function nearestIn(samples) {
  let index = 0;
  return (/** @type {number} */ time) => {
    const distance = (/** @type {number} */ at) => Math.abs(samples[at].time_ms - time);
    while (index + 1 < samples.length && distance(index + 1) <= distance(index)) index++;
    return samples.length && distance(index) <= DISTANCE_MS_MAX ? [samples[index]] : [];
  };
}

/**
 * Percentiles cannot be added, so the latency is that of the slowest member. The keys are those of the first member.
 * @param {number} time
 * @param {Api.Sample[]} samples
 */
function addSamples(time, samples) {
  const total = { ...samples[0], time_ms: time };
  for (const metric of ADDED) total[metric] = samples.reduce((sum, sample) => sum + sample[metric], 0);
  for (const percentile of /** @type {const} */ (["p50_us", "p99_us"])) {
    const known = samples.flatMap((sample) => sample[percentile] ?? []);
    total[percentile] = known.length ? Math.max(...known) : null;
  }
  return total;
}

/**
 * Returns one sample for each second, up to the last second that every responding member has reported.
 * @param {MemberActivity[]} members The leader must be first.
 */
export function totalSamples(members) {
  if (members.length === 1) return members[0].samples;
  const responding = members.filter(({ samples, error }) => samples.length && !error);
  if (!responding.length) return [];

  const start = Math.min(...responding.map(({ samples }) => samples[0].time_ms));
  const end = Math.min(...responding.map(({ samples }) => samples[samples.length - 1].time_ms));
  const finders = members.map(({ samples }) => nearestIn(samples));
  const totals = [];
  for (let time = Math.ceil(start / INTERVAL_MS) * INTERVAL_MS; time <= end; time += INTERVAL_MS) {
    const samples = finders.flatMap((find) => find(time));
    if (samples.length) totals.push(addSamples(time, samples));
  }
  return totals;
}

/**
 * Adds up the rates of each key, and sorts the hottest first.
 * @param {Api.Popular[]} reports
 */
export function totalHotKeys(reports) {
  /** @type {Map<string, Api.Popular["keys"][number]>} */
  const totals = new Map();
  for (const item of reports.flatMap(({ keys }) => keys)) {
    const id = `${item.db} ${toBinary(keyOf(item))}`;
    totals.set(id, { ...item, requests_per_second: item.requests_per_second + (totals.get(id)?.requests_per_second ?? 0) });
  }
  return [...totals.values()].sort((a, b) => b.requests_per_second - a.requests_per_second);
}
