// The members of a cluster.

import { milliseconds, plural } from "../lib/format.js";
import { lacksLeader, unreachableMembers } from "../lib/health.js";
import { usePoll } from "../lib/hooks.js";
import { html } from "../lib/preact.js";
import { Card, Table } from "../lib/widgets.js";

const POLL_MS = 2000;

/** As in `kvcli status`, a member is unreachable if the leader has not heard from it for this long. */
const SILENCE_MS = 2000;

/**
 * Only a leader measures lag and contact, so both are unknown without a leader.
 * @param {Api.Cluster["members"][number]} member
 * @param {Api.Health} [health]
 */
function memberRow({ id, address, role, behind, heard_ms }, health) {
  const isLeader = role === "leader";
  const isMeasured = health && !lacksLeader(health);
  const silence = isMeasured && !isLeader ? heard_ms : null;
  const isUnreachable = (health && unreachableMembers(health).includes(id)) || (silence ?? 0) >= SILENCE_MS;
  return [
    html`${id} ${isUnreachable && html`<span class="tag warn">unreachable</span>`}`,
    html`<code>${address}</code>`,
    !isLeader ? role : isMeasured ? html`<span class="tag">leader</span>` : "last known leader",
    isMeasured && !isUnreachable && behind !== null ? plural(behind, "entry", "entries") : "unknown",
    silence !== null ? `${milliseconds(silence)} ago` : isMeasured && isLeader ? "–" : "unknown",
  ];
}

/**
 * In a partitioned store, the members form the Raft group that manages the layout.
 * @param {{ isPartitioned: boolean, health?: Api.Health }} props
 */
export function Members({ isPartitioned, health }) {
  /** @type {{ data?: Api.Cluster, error?: Error }} */
  const { data: cluster, error } = usePoll("cluster", POLL_MS);
  const rows = cluster?.members.map((member) => memberRow(member, error ? undefined : health));
  const summary =
    health &&
    html`
    <span class=${health.healthy ? "tag" : "tag warn"}>${health.healthy ? "Healthy" : "Not healthy"}</span>
    <span class="quiet">
      ${plural(health.copies, "up-to-date copy", "up-to-date copies")}, ${plural(health.tolerated_failures, "member")} can fail
    </span>`;
  return html`
    <${Card} title="Members" span="full" error=${error} aside=${summary}>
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
