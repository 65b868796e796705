// Interprets /v1/health.

import { plural } from "./format.js";

/**
 * Returns whether the cluster has no leader. In a partitioned store, this is the leader that manages the layout.
 * @param {Api.Health} health
 */
export const lacksLeader = ({ alarms }) => alarms.some(({ code, partition }) => code === "no-leader" && partition === null);

/**
 * Returns the IDs of the members that do not respond to a leader.
 * @param {Api.Health} health
 */
export const unreachableMembers = ({ alarms }) => [
  ...new Set(alarms.flatMap(({ code, member }) => (code === "unreachable" && member !== null ? member : []))),
];

/**
 * Explains why a cluster is not healthy.
 * @param {Api.Health} health
 */
export function describeHealth(health) {
  const leaderless = health.alarms.filter(({ code, partition }) => code === "no-leader" && partition !== null).length;
  const others = new Set(health.alarms.map(({ code }) => code).filter((code) => code !== "no-leader" && code !== "unreachable"));
  const sentences = [
    "The cluster is not healthy.",
    lacksLeader(health) && "This member cannot reach a leader, so requests that need a quorum fail.",
    leaderless > 0 && `${plural(leaderless, "partition has", "partitions have")} no leader.`,
    ...unreachableMembers(health).map((member) => `Member ${member} is unreachable.`),
    others.size > 0 && `Alarms: ${[...others].join(", ")}.`,
  ];
  return sentences.filter(Boolean).join(" ");
}

/**
 * Describes the problems that a healthy store can have too. A missing quorum is left to `describeHealth`.
 * @param {Api.Health} health
 */
export function describeWarnings({ writes_refused = [], backup_problem }) {
  const refusals = writes_refused.filter(({ code }) => code !== "no-quorum");
  const details = new Map(refusals.map(({ code, detail }) => [code, detail]));
  const warnings = [...details].map(([code, detail]) => `Writes are refused (${code}): ${detail}`);
  return backup_problem ? [...warnings, `Backups are failing: ${backup_problem}`] : warnings;
}
