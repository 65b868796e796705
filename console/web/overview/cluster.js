// The card that shows a cluster's totals and each member's share.

import { count, microseconds, size } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { Card, Figures, Table } from "../lib/widgets.js";

/**
 * `scope` is the ID of the member whose activity the other cards show, or 0 for the whole cluster.
 * @param {{ members: MemberActivity[], stats?: Api.Stats, isPartitioned: boolean, error?: Error, scope: number,
 *   onScope: (scope: number) => void }} props
 */
export function ClusterCard({ members, stats, isPartitioned, error, scope, onScope }) {
  const sorted = members.toSorted((a, b) => Number(a.id) - Number(b.id));
  const latest = (/** @type {MemberActivity} */ member) => (error || member.error ? undefined : member.samples.at(-1));
  const current = sorted.flatMap((member) => latest(member) ?? []);
  const memoryBytes = current.reduce((sum, sample) => sum + sample.memory_bytes, 0);
  const figures = {
    keys: count(stats?.keys),
    "of data, counted once": size(stats && stats.key_bytes + stats.value_bytes),
    "of memory, with all replicas": size(current.length ? memoryBytes : null),
    "members respond":
      members.length && !error ? `${members.filter((member) => !member.error).length} of ${members.length}` : "–",
  };

  const rows = sorted.map((member) => {
    const sample = latest(member);
    // With partitions, a member's role applies only to the layout.
    const role = !isPartitioned && member.role;
    return [
      html`${member.id} ${member.error ? html`<span class="tag warn">no data</span>` : html`<span class="quiet">${role}</span>`}`,
      html`<code>${member.address}</code>`,
      count(sample?.requests),
      microseconds(sample?.p99_us),
      count(sample?.keys),
      size(sample?.memory_bytes),
      count(sample?.connections),
    ];
  });
  const columns = ["Member", "Address", "Requests/s#", "p99#", "Keys stored#", "Memory#", "Connections#"];
  const chooser = html`
    <select class="right" aria-label="Show the activity of" value=${scope}
      onChange=${(/** @type {FieldEvent} */ event) => onScope(Number(event.currentTarget.value))}>
      <option value="0">Activity of all members</option>
      ${sorted.map(({ id }) => html`<option value=${id}>Activity of member ${id}</option>`)}
    </select>`;
  return html`
    <${Card} title="Cluster" span="full" error=${error} aside=${chooser}>
      <${Figures} figures=${figures} />
      ${
        !error &&
        sorted.map(
          (member) => member.error && html`<p class="notice">${member.error} The totals lack its activity and its memory.</p>`,
        )
      }
      <${Table} columns=${columns} rows=${rows} empty="Loading…" />
    <//>`;
}
