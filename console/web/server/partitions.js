// The map of partitions, and the moves in progress.

import { count, plural, size } from "../lib/format.js";
import { usePoll } from "../lib/hooks.js";
import { html } from "../lib/preact.js";
import { Card, Table } from "../lib/widgets.js";

const POLL_MS = 2000;

/** The symbol and the description of each state of a partition on a node. */
const CELLS = {
  leader: ["L", "leader"],
  replica: ["•", "replica"],
  arriving: ["+", "being copied"],
  leaving: ["−", "to be removed"],
  missing: ["!", "missing replica"],
  unreachable: ["?", "node unreachable"],
  none: ["", "no replica"],
};

/**
 * @param {Api.Partition} partition
 * @param {Api.Partitions["nodes"][number]} node
 * @returns {keyof typeof CELLS}
 */
function stateOn({ leader, replicas, wanted }, { id, answers }) {
  if (!replicas.includes(id) && !wanted.includes(id)) return "none";
  if (!answers) return "unreachable";
  // Replicas are added and removed only through a leader.
  if (leader === null) return replicas.includes(id) ? "replica" : "missing";
  if (!replicas.includes(id)) return "arriving";
  return leader === id ? "leader" : wanted.includes(id) ? "replica" : "leaving";
}

/**
 * Describes the steps towards a partition's desired placement, except those that wait for a leader or an unreachable node.
 * @param {Api.Partition} partition
 * @param {(node: number) => boolean} isReachable
 */
function remainingSteps({ leader, replicas, wanted }, isReachable) {
  if (leader === null) return "";
  const missing = wanted.filter((node) => !replicas.includes(node));
  const surplus = missing.every(isReachable) ? replicas.filter((node) => !wanted.includes(node)) : [];
  return [
    ...missing.filter(isReachable).map((node) => `copy to node ${node}`),
    ...(leader !== wanted[0] && isReachable(wanted[0]) ? [`transfer leadership to node ${wanted[0]}`] : []),
    ...surplus.map((node) => `remove from node ${node}`),
  ].join(", ");
}

/** @param {Api.Partitions["nodes"][number]} node */
const contentsOf = ({ replicas, keys, bytes }) => `${plural(replicas, "replica")}, ${plural(keys, "key")}, ${size(bytes)}`;

export function Partitions() {
  /** @type {{ data?: Api.Partitions, error?: Error }} */
  const { data, error } = usePoll("partitions", POLL_MS);
  const { nodes = [], partitions = [] } = data ?? {};
  const isReachable = (/** @type {number} */ node) => nodes.some(({ id, answers }) => id === node && answers);
  const moves = partitions.flatMap((partition) => {
    const steps = remainingSteps(partition, isReachable);
    return steps ? [[partition.number, html`<span class="wrap">${steps}</span>`, size(partition.bytes)]] : [];
  });
  const details = partitions.map(({ number, slots, leader, replicas, keys, bytes }) => [
    number,
    slots.join("–"),
    leader ?? "none",
    replicas.map((node) => (isReachable(node) ? node : `${node} (unreachable)`)).join(", "),
    ...(replicas.some(isReachable) ? [count(keys), size(bytes)] : ["unknown", "unknown"]),
  ]);
  const cell = (/** @type {keyof typeof CELLS} */ state, title = "") =>
    html`<span class="cell ${state}" title=${title}>${CELLS[state][0]}</span>`;
  const totals = Object.entries({
    "without a leader": partitions.filter(({ leader }) => leader === null).length,
    "with an unreachable node": partitions.filter(({ replicas, wanted }) => ![...replicas, ...wanted].every(isReachable)).length,
    moving: moves.length,
  }).flatMap(([state, total]) => (total ? `${total} ${state}` : []));
  const note = data && !error && `${plural(partitions.length, "partition")}, ${totals.join(", ") || "all in place"}`;
  const ledBy = (/** @type {number} */ node) => plural(partitions.filter(({ leader }) => leader === node).length, "partition");
  return html`
    <${Card} title="Partitions" span="full" error=${error} note=${note}>
      ${nodes.map(
        (node) => html`
        <div class="node">
          <p>
            <strong>Node ${node.id}</strong> <code>${node.address}</code>${" "}
            ${
              (!node.answers || node.is_leaving) &&
              html`<span class="tag warn">${node.answers ? "leaving" : "unreachable"}</span>`
            }<br />
            <span class="quiet">
              ${node.answers ? contentsOf(node) : "Keys and size unknown"}
            </span>
          </p>
          <div class="cells" role="img"
            aria-label="Node ${node.id} ${node.answers ? `leads ${ledBy(node.id)}` : "is unreachable"}">
            ${partitions.map((partition) =>
              cell(stateOn(partition, node), `Partition ${partition.number}: ${CELLS[stateOn(partition, node)][1]}`),
            )}
          </div>
        </div>`,
      )}
      <p class="bar quiet">
        ${Object.entries(CELLS).map(
          ([state, [, name]]) => html`<span class="legend">${cell(/** @type {keyof typeof CELLS} */ (state))} ${name}</span>`,
        )}
      </p>
      ${
        moves.length > 0 &&
        html`<h3>Moves in progress</h3><${Table} columns=${["Partition", "Remaining steps", "Size#"]} rows=${moves} />`
      }
      <details>
        <summary>All partitions</summary>
        <${Table} columns=${["Partition", "Slots", "Leader", "Replicas", "Keys#", "Size#"]} rows=${details} />
      </details>
    <//>`;
}
