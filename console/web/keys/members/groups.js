// Shows the consumer groups of a stream with their lag, and the consumers and pending entries of one group.

import { compare, toBinary, unescapeKey } from "../../lib/bytes.js";
import { count, milliseconds, plural } from "../../lib/format.js";
import { useAction, useRequest } from "../../lib/hooks.js";
import { abbreviate, timeOfId } from "../../lib/members.js";
import { html, useState } from "../../lib/preact.js";
import { pipeline, redis } from "../../lib/redis.js";
import { Dialog, LoadError, Outcome } from "../../lib/widgets.js";
import { PAGE_MEMBERS } from "../store.js";
import { ViewDialog } from "./dialogs.js";
import { readEntry, useReload } from "./pages.js";
import { Grid } from "./table.js";

/** Further groups or consumers are counted, but not listed. */
const ROWS_MAX = 500;

/**
 * @typedef {{ name: Bytes, consumers: number, pending: number, lag: number | null, "last-delivered-id": Bytes }} Group
 * @typedef {{ name: Bytes, pending: number, idle: number }} Consumer
 * @typedef {{ id: string, consumer: Bytes, idleMs: number, deliveries: number }} Pending
 * @typedef {{ place: Place, value: Value, canWrite: boolean, onChange: () => void }} Props
 */

/** @type {import("./table.js").Column<Group>[]} */
const GROUP_COLUMNS = [
  { title: "Group", style: "fill", cell: (group) => abbreviate(group.name) },
  { title: "Lag", style: "whole number", cell: (group) => (group.lag === null ? "unknown" : count(group.lag)) },
  { title: "Pending", style: "whole number", cell: (group) => count(group.pending) },
  { title: "Consumers", style: "whole number", cell: (group) => count(group.consumers) },
  { title: "Last delivered", style: "whole", cell: (group) => describeId(toBinary(group["last-delivered-id"])) },
];

/** @type {import("./table.js").Column<Consumer>[]} */
const CONSUMER_COLUMNS = [
  { title: "Consumer", style: "fill", cell: (consumer) => abbreviate(consumer.name) },
  { title: "Pending", style: "whole number", cell: (consumer) => count(consumer.pending) },
  { title: "Idle", style: "whole number", cell: (consumer) => milliseconds(consumer.idle) },
];

/** @type {import("./table.js").Column<Pending>[]} */
const PENDING_COLUMNS = [
  { title: "Entry", style: "whole", cell: (entry) => describeId(entry.id) },
  { title: "Consumer", style: "fill", cell: (entry) => abbreviate(entry.consumer) },
  { title: "Idle", style: "whole number", cell: (entry) => milliseconds(entry.idleMs) },
  { title: "Deliveries", style: "whole number", cell: (entry) => count(entry.deliveries) },
];

/** @param {string} id */
const describeId = (id) => [id, timeOfId(id) && html`<br /><small>${timeOfId(id)}</small>`];

/**
 * Converts XINFO's alternating names and values to an object.
 * @param {any[]} reply
 */
const toRecord = (reply) => Object.fromEntries(reply.flatMap((name, at) => (at % 2 ? [] : [[toBinary(name), reply[at + 1]]])));

/** @param {{ rows: unknown[] }} props */
const Omitted = ({ rows }) =>
  rows.length > ROWS_MAX && html`<p class="quiet">Only the first ${count(ROWS_MAX)} of ${count(rows.length)} are shown.</p>`;

/** @param {Props} props */
export function Groups(props) {
  const { place, value, canWrite, onChange } = props;
  const { db, key } = place;
  const request = useRequest(async (signal) => {
    const reply = /** @type {any[][]} */ (await redis(db, ["XINFO", "GROUPS", key], signal));
    return /** @type {Group[]} */ (reply.map(toRecord));
  }, []);
  useReload(request, value);
  const groups = request.data;
  const [chosen, setChosen] = useState(/** @type {Bytes | null} */ (null));
  const current = groups?.find((group) => chosen && !compare(group.name, chosen)) ?? groups?.[0];
  const [deleting, setDeleting] = useState(/** @type {Group | null} */ (null));

  async function destroy(/** @type {Group} */ group) {
    if (!(await redis(db, ["XGROUP", "DESTROY", key, group.name]))) throw new Error("This group has already been deleted.");
    onChange();
  }

  const actions = (/** @type {Group} */ group) => html`
    ${group !== current && html`<button class="small" onClick=${() => setChosen(group.name)}>Show</button>`}
    ${canWrite && html`<button class="small danger" onClick=${() => setDeleting(group)}>Delete group</button>`}`;
  return html`
    <${LoadError} error=${request.error} />
    <section class="panel members stream" aria-label="Groups" tabindex="0">
      ${groups?.length === 0 && html`<p class="quiet">This stream has no consumer groups.</p>`}
      ${
        groups &&
        current &&
        html`
        <${Grid} columns=${GROUP_COLUMNS} rows=${groups.slice(0, ROWS_MAX)} actions=${actions}
          isCurrent=${(/** @type {Group} */ group) => group === current} />
        <${Omitted} rows=${groups} />
        <${GroupDetails} key=${toBinary(current.name)} ...${props} group=${current} />`
      }
    </section>
    ${
      deleting &&
      html`
      <${Dialog} title="Delete this group?" submit="Delete" isDangerous onSubmit=${() => destroy(deleting)}
        onClose=${() => setDeleting(null)}>
        <p><strong class="key">${abbreviate(deleting.name)}</strong></p>
        <p>The group's position, its consumers and its record of pending entries are lost. The stream keeps its entries.</p>
      <//>`
    }`;
}

/** @param {Props & { group: Group }} props */
function GroupDetails({ place, value, canWrite, onChange, group }) {
  const { db, key } = place;
  // The last ID of each earlier page of pending entries.
  const [trail, setTrail] = useState(/** @type {string[]} */ ([]));
  const request = useRequest(
    async (signal) => {
      const start = trail.length ? `(${trail.at(-1)}` : "-";
      const commands = [
        ["XINFO", "CONSUMERS", key, group.name],
        ["XPENDING", key, group.name, start, "+", PAGE_MEMBERS + 1],
      ];
      const [consumers, pending] = /** @type {any[][][]} */ (await pipeline(db, commands, signal));
      return {
        consumers: consumers.map(toRecord),
        pending: pending.map(([id, consumer, idleMs, deliveries]) => ({ id: toBinary(id), consumer, idleMs, deliveries })),
      };
    },
    [trail],
  );
  useReload(request, value);
  const action = useAction();
  const [viewed, setViewed] = useState(/** @type {Api.Member | null} */ (null));
  const [acknowledging, setAcknowledging] = useState("");

  const view = (/** @type {string} */ id) =>
    action.run(async () => {
      const entry = await readEntry(place, id);
      if (!entry) throw new Error(`The entry ${id} is pending, but it has been removed from the stream.`);
      setViewed(entry);
    });
  async function acknowledge() {
    if (!(await redis(db, ["XACK", key, group.name, acknowledging]))) throw new Error("This entry is no longer pending.");
    onChange();
  }

  if (!request.data) return html`<${LoadError} error=${request.error} />`;
  const { consumers, pending } = request.data;
  const shown = pending.slice(0, PAGE_MEMBERS);
  const hasMore = pending.length > shown.length;
  const next = () => setTrail([...trail, shown[shown.length - 1].id]);
  const actions = (/** @type {Pending} */ { id }) => html`
    <button class="small" onClick=${() => view(id)}>View</button>
    ${canWrite && html`<button class="small" onClick=${() => setAcknowledging(id)}>Acknowledge</button>`}`;
  return html`
    <h2 class="wrap">${plural(consumers.length, "consumer")} in ${abbreviate(group.name)}</h2>
    <${LoadError} error=${request.error} />
    ${consumers.length > 0 && html`<${Grid} columns=${CONSUMER_COLUMNS} rows=${consumers.slice(0, ROWS_MAX)} />`}
    <${Omitted} rows=${consumers} />
    <div class="bar">
      <h2>${plural(group.pending, "pending entry", "pending entries")}</h2>
      ${
        (hasMore || trail.length > 0) &&
        html`
        <button class="small trailing" disabled=${!trail.length} onClick=${() => setTrail(trail.slice(0, -1))}>Previous</button>
        <button class="small" disabled=${!hasMore} onClick=${next}>Next</button>`
      }
    </div>
    ${shown.length > 0 && html`<${Grid} columns=${PENDING_COLUMNS} rows=${shown} actions=${actions} />`}
    ${
      action.error &&
      html`<${Dialog} title="View entry" onClose=${() => action.run(async () => {})}><${Outcome} action=${action} /><//>`
    }
    ${viewed && html`<${ViewDialog} type="stream" row=${{ member: viewed }} onClose=${() => setViewed(null)} />`}
    ${
      acknowledging &&
      html`
      <${Dialog} title="Acknowledge this entry?" submit="Acknowledge" onSubmit=${acknowledge}
        onClose=${() => setAcknowledging("")}>
        <p>The group will treat <strong class="key">${acknowledging}</strong> as processed, and will not deliver it again.</p>
      <//>`
    }`;
}

/** @param {{ place: Place, onChange: () => void, onClose: () => void }} props */
export function NewGroupDialog({ place: { db, key }, onChange, onClose }) {
  async function create(/** @type {import("../dialogs.js").Fields} */ { name, start }) {
    await redis(db, ["XGROUP", "CREATE", key, unescapeKey(name), start]);
    onChange();
  }
  return html`
    <${Dialog} title="New group" submit="Create" onSubmit=${create} onClose=${onClose}>
      <label>Name<input name="name" required spellcheck=${false} autocapitalize="off" /></label>
      <label>Deliver
        <select name="start"><option value="$">Only new entries</option><option value="0">All entries</option></select>
      </label>
    <//>`;
}
