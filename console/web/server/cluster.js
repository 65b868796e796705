// The members of a cluster, and the placement of partitions.

import { count, milliseconds, plural, size } from "../lib/format.js";
import { usePoll } from "../lib/hooks.js";
import { html } from "../lib/preact.js";
import { Card, Table } from "../lib/widgets.js";

const POLL_MS = 2000;

/**
 * In a partitioned store, the members form the Raft group that manages the layout.
 * @param {{ isPartitioned: boolean }} props
 */
export function Members({ isPartitioned }) {
  /** @type {{ data?: Api.Cluster, error?: Error }} */
  const { data: cluster, error } = usePoll("cluster", POLL_MS);
  /** @type {{ data?: Api.Health, error?: Error }} */
  const { data: health, error: healthError } = usePoll("health", POLL_MS);
  const rows = cluster?.members.map(({ id, address, role, behind, heard_ms }) => [
    id,
    html`<code>${address}</code>`,
    html`<span class=${role === "leader" ? "tag" : undefined}>${role}</span>`,
    behind === null ? "–" : plural(behind, "entry", "entries"),
    role === "leader" || heard_ms === null ? "–" : `${milliseconds(heard_ms)} ago`,
  ]);
  const summary =
    health &&
    html`
    <span class=${health.healthy ? "tag" : "tag warn"}>${health.healthy ? "Healthy" : "Not healthy"}</span>
    <span class="quiet">
      ${plural(health.copies, "up-to-date copy", "up-to-date copies")}, ${plural(health.tolerated_failures, "member")} can fail
    </span>`;
  return html`
    <${Card} title="Members" span="full" error=${error ?? healthError} aside=${summary}>
      ${isPartitioned && html`<p class="quiet">These roles apply to the layout. Each partition has its own leader.</p>`}
      ${
        health &&
        groupAlarms(health).map(
          ({ code, member, detail, partitions }) => html`
        <p class="notice">
          <strong>
            ${code}${member !== null && `, member ${member}`}${partitions > 0 && `, ${plural(partitions, "partition")}`}
          </strong>: ${detail}
        </p>`,
        )
      }
      ${
        rows &&
        html`<${Table} columns=${["Member", "Address", "Role", "Lag#", "Last contact#"]}
          rows=${rows} />`
      }
    <//>`;
}

/**
 * Merges the alarms that a member raises in several partitions.
 * @param {Api.Health} health
 */
function groupAlarms({ alarms }) {
  const groups = new Map();
  for (const alarm of alarms) {
    const id = `${alarm.code} ${alarm.member}`;
    groups.set(id, { ...alarm, partitions: (groups.get(id)?.partitions ?? 0) + Number(alarm.partition !== null) });
  }
  return [...groups.values()];
}

/** The symbol and the description of each state of a partition on a node. */
const CELLS = {
  leader: ["L", "leader"],
  replica: ["•", "replica"],
  arriving: ["+", "being copied"],
  leaving: ["−", "to be removed"],
  none: ["", "no replica"],
};

/**
 * @param {Api.Partition} partition
 * @param {number} node
 * @returns {keyof CELLS}
 */
function stateOn({ leader, replicas, wanted }, node) {
  if (!replicas.includes(node)) return wanted.includes(node) ? "arriving" : "none";
  return leader === node ? "leader" : wanted.includes(node) ? "replica" : "leaving";
}

/**
 * Describes the steps that remain until a partition has its desired placement.
 * @param {Api.Partition} partition
 */
function remainingSteps({ leader, replicas, wanted }) {
  return [
    ...wanted.filter((node) => !replicas.includes(node)).map((node) => `copy to node ${node}`),
    ...(leader === null ? ["elect a leader"] : leader === wanted[0] ? [] : [`transfer leadership to node ${wanted[0]}`]),
    ...replicas.filter((node) => !wanted.includes(node)).map((node) => `remove from node ${node}`),
  ].join(", ");
}

export function Partitions() {
  /** @type {{ data?: Api.Partitions, error?: Error }} */
  const { data, error } = usePoll("partitions", POLL_MS);
  const { nodes = [], partitions = [] } = data ?? {};
  const moves = partitions
    .filter(remainingSteps)
    .map((partition) => [partition.number, remainingSteps(partition), size(partition.bytes)]);
  const details = partitions.map(({ number, slots, leader, replicas, keys, bytes }) => [
    number,
    slots.join("–"),
    leader ?? "none",
    replicas.join(", "),
    count(keys),
    size(bytes),
  ]);
  const cell = (/** @type {keyof CELLS} */ state, title = "") =>
    html`<span class="cell ${state}" title=${title}>${CELLS[state][0]}</span>`;
  const note = data && `${plural(partitions.length, "partition")}, ${moves.length ? `${moves.length} moving` : "all in place"}`;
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
            <span class="quiet">${plural(node.replicas, "replica")}, ${plural(node.keys, "key")}, ${size(node.bytes)}</span>
          </p>
          <div class="cells" role="img" aria-label="Node ${node.id} leads ${ledBy(node.id)}">
            ${partitions.map((partition) =>
              cell(stateOn(partition, node.id), `Partition ${partition.number}: ${CELLS[stateOn(partition, node.id)][1]}`),
            )}
          </div>
        </div>`,
      )}
      <p class="bar quiet">
        ${Object.entries(CELLS).map(
          ([state, [, name]]) => html`<span class="legend">${cell(/** @type {keyof CELLS} */ (state))} ${name}</span>`,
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
