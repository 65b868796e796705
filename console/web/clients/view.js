// The Clients view: lists the open connections, and closes one.

import { count, milliseconds, plural, size } from "../lib/format.js";
import { useShortcuts } from "../lib/hooks.js";
import { html, useRef, useState } from "../lib/preact.js";
import { Card, Dialog, Facts, Table } from "../lib/widgets.js";
import { LISTED_MAX, closeConnection, identityOf, useConnections } from "./connections.js";

/** @typedef {import("./connections.js").Connection} Connection */

/**
 * @param {Connection} connection
 * @param {string} search
 */
function matches({ name, address, user, protocol, state, command }, search) {
  const wanted = search.toLowerCase();
  return [name, address, user, protocol, state, command].some((text) => text.toLowerCase().includes(wanted));
}

/** @param {ViewProps} props */
export function ClientsView(props) {
  const [search, setSearch] = useState("");
  const { data, error, isCluster, reload } = useConnections(props, search !== "");
  const [closing, setClosing] = useState(/** @type {Connection | null} */ (null));

  const input = /** @type {Ref<HTMLInputElement>} */ (useRef(null));
  useShortcuts({ "/": () => input.current?.focus() });

  const row = (/** @type {Connection} */ connection) => [
    html`<code>${connection.name || connection.address}</code><small>${connection.name && connection.address}</small>`,
    html`${connection.state}<small>${connection.command}</small>`,
    size(connection.memory_bytes),
    milliseconds(connection.idle_ms),
    milliseconds(connection.age_ms),
    html`<code>${connection.user}</code>`,
    connection.protocol.toUpperCase(),
    connection.id,
    ...(isCluster ? [connection.member] : []),
    html`<button class="small danger" onClick=${() => setClosing(connection)}>Close</button>`,
  ];
  const columns = ["Client", "State", "Memory#", "Idle#", "Age#", "User", "Protocol", "ID#", ...(isCluster ? ["Member#"] : [])];

  const found = data?.connections.filter((connection) => matches(connection, search)) ?? [];
  const listed = found.slice(0, LISTED_MAX);
  const rows = listed.map(row);
  const empty = data ? "No connections match." : "Loading…";
  const summary = data && [
    plural(data.total, "connection"),
    search && data.connections.length < data.total && `${count(data.connections.length)} searched`,
    search && plural(found.length, "match", "matches"),
    rows.length < (search ? found.length : data.total) && `the ${count(rows.length)} with the most memory are shown`,
  ];
  return html`
    <main class="cards clients">
      <h1 class="hidden">Clients</h1>
      <div class="bar full">
        <input ref=${input} type="search" aria-label="Search connections" placeholder="Name, address, user or state…"
          spellcheck=${false} autocapitalize="off"
          onInput=${(/** @type {FieldEvent} */ event) => setSearch(event.currentTarget.value)} />
        <span class="quiet">${summary?.filter(Boolean).join(", ")}</span>
      </div>
      <${Card} title="Connections" span="full" error=${error}>
        ${data?.problems.map((problem) => html`<p class="notice">${problem}</p>`)}
        ${
          !error &&
          html`<${Table} columns=${[...columns, "Action#"]} rows=${rows}
          ids=${listed.map(identityOf)} empty=${empty} />`
        }
      <//>
      ${closing && html`<${CloseDialog} connection=${closing} onChange=${reload} onClose=${() => setClosing(null)} />`}
    </main>`;
}

/** @param {{ connection: Connection, onChange: () => void, onClose: () => void }} props */
function CloseDialog({ connection, onChange, onClose }) {
  const { id, member, name, address, user, protocol, state } = connection;

  async function close() {
    const wasOpen = await closeConnection(connection);
    onChange();
    if (!wasOpen) throw new Error("This connection is already closed.");
  }

  const facts = { Name: name || undefined, Address: address, User: user, Protocol: protocol.toUpperCase(), State: state };
  return html`
    <${Dialog} title="Close this connection?" submit="Close connection" isDangerous onSubmit=${close} onClose=${onClose}>
      <${Facts} facts=${{ ...facts, ID: id, Member: member }} />
      <p>The client loses its subscriptions and any reply that it is waiting for. It can connect again.</p>
    <//>`;
}
