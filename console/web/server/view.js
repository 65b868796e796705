// The Server view: this server's state, settings and maintenance, and its cluster.

import { request, requestJson } from "../lib/api.js";
import { count, milliseconds, size } from "../lib/format.js";
import { useAction, usePoll, useRequest } from "../lib/hooks.js";
import { html } from "../lib/preact.js";
import { Card, Facts, KeyName, Outcome, Table } from "../lib/widgets.js";
import { Members } from "./members.js";
import { Partitions } from "./partitions.js";
import { Export, Import } from "./transfer.js";

/** @param {ViewProps} props */
export function ServerView({ info, access, health, restarts }) {
  /** @type {{ data?: Api.Stats, error?: Error }} */
  const { data: stats, error } = usePoll("stats", 3000);
  const isPartitioned = info.features.includes("partitions");
  const isCluster = stats?.durability.policy === "cluster";
  const facts = {
    Version: info.version,
    Mode: isPartitioned ? "partitioned" : stats && (isCluster ? "cluster" : "standalone"),
    Uptime: milliseconds(info.uptime_s * 1000),
    Store: info.epoch,
    Keys: stats && count(stats.keys),
    Revision: !isPartitioned && stats?.revision,
  };
  return html`
    <main class="cards">
      <h1 class="hidden">Server</h1>
      <${Card} title="Server" error=${error}><${Facts} facts=${facts} /><//>
      <${Card} title="Memory" error=${error}>${stats && html`<${Memory} ...${stats.memory} />`}<//>
      <${Card} title="Held by clients" error=${error}>${stats && html`<${ClientMemory} memory=${stats.client_memory} />`}<//>
      <${Card} title="Your access">${access.whoami && html`<${Permissions} access=${access} />`}<//>
      ${(isCluster || isPartitioned) && html`<${Members} health=${health} isPartitioned=${isPartitioned} />`}
      ${isPartitioned && html`<${Partitions} />`}
      ${stats && access.readable.length > 0 && html`<${Export} access=${access} stats=${stats} />`}
      ${access.writable.length > 0 && html`<${Import} access=${access} isPartitioned=${isPartitioned} />`}
      ${
        stats &&
        access.isAdmin &&
        html`<${Administration} hasDisk=${stats.durability.policy !== "in-memory"}
        restarts=${restarts} />`
      }
      <${Card} title="Limits" span="full"><div class="limits"><${Facts} facts=${formatLimits(info.limits)} /></div><//>
    </main>`;
}

/**
 * Takes each limit's unit from its name.
 * @param {Api.Info["limits"]} limits
 */
function formatLimits(limits) {
  const formatOf = (/** @type {string} */ name) => (name.includes("bytes") ? size : name.endsWith("_ms") ? milliseconds : count);
  const entries = Object.entries(limits);
  return Object.fromEntries(
    entries.map(([name, value]) => [
      name.replace(/_ms$/, ""),
      typeof value === "number" ? formatOf(name)(value) : (value ?? "none"),
    ]),
  );
}

/** @param {Api.Stats["memory"]} memory */
function Memory({ used, limit, index, history, retired, buffers, rss }) {
  const facts = {
    Used: limit
      ? html`<meter aria-label="Memory used" value=${used} max=${limit} /> ${size(used)} of ${size(limit)}`
      : size(used),
    "Keys, values and other": size(Math.max(0, used - index - history - retired - buffers)),
    Index: size(index),
    "Old versions": size(history + retired),
    Buffers: size(buffers),
    "Process (RSS)": size(rss),
  };
  return html`<${Facts} facts=${facts} />`;
}

/** @param {{ memory: Api.Stats["client_memory"] }} props */
function ClientMemory({ memory }) {
  const facts = {
    Connections: `${size(memory.connection_bytes)} of ${size(memory.budget_bytes)}`,
    "Forwarded requests": memory.forwarded_bytes > 0 && size(memory.forwarded_bytes),
    "Open transactions": size(memory.transaction_bytes),
    Messages: size(memory.message_bytes),
    "Waiting requests": count(memory.waiting),
    "Closed connections": count(memory.closed),
  };
  const rows = memory.largest.map(({ client, bytes }) => [client ?? "–", size(bytes)]);
  return html`
    <${Facts} facts=${facts} />
    <${Table} columns=${["Client", "Memory#"]} rows=${rows} empty="No connection holds more than a few kilobytes." />`;
}

/** @param {{ access: ViewProps["access"] }} props */
function Permissions({ access }) {
  const prefixes = (/** @type {Bytes[]} */ list) =>
    !list.length
      ? "no keys"
      : list.some((key) => !key.length)
        ? "all keys"
        : list.map((key) => html`<div><${KeyName} bytes=${key} /></div>`);
  const expiry = access.whoami?.expires_at_ms;
  const facts = {
    Token: access.whoami?.name ?? "not required",
    Read: prefixes(access.readable),
    Write: prefixes(access.writable),
    Databases: access.whoami?.databases?.join(", ") ?? "all",
    "Delete by prefix": access.canClear ? undefined : "no",
    Administration: access.isAdmin ? "yes" : "no",
    "Expires in": expiry ? milliseconds(expiry - Date.now()) : undefined,
  };
  return html`<${Facts} facts=${facts} />`;
}

/** @param {{ hasDisk: boolean, restarts: number }} props */
function Administration({ hasDisk, restarts }) {
  /** @type {{ data?: Api.Settings, error?: Error, reload: () => void }} */
  const { data, error, reload } = useRequest((signal) => requestJson("admin/settings", { signal }), [restarts]);
  const action = useAction();
  const takeSnapshot = () =>
    action.run(async () => {
      await request("admin/snapshot", { method: "POST", query: { wait: "true" } });
      return "The snapshot is complete.";
    });
  const reloadConfiguration = () =>
    action.run(async () => {
      const response = await request("admin/reload", { method: "POST" });
      reload();
      const pending =
        response.status === 200 ? ` These changes need a restart: ${(await response.json()).needs_restart.join(", ")}.` : "";
      return `The configuration was reloaded.${pending}`;
    });
  const rows = data?.settings
    .toSorted((a, b) => Number(!a.origin) - Number(!b.origin))
    .map(({ name, value, origin }) => [
      html`<code>${name}</code>`,
      html`<code class="key">${value ?? "–"}</code>`,
      origin ?? html`<span class="quiet">default</span>`,
    ]);
  return html`
    <${Card} title="Maintenance">
      <p class="quiet">
        A snapshot shortens the next start. A reload applies changes to the configuration, tokens and certificates.
      </p>
      <div class="bar">
        ${hasDisk && html`<button onClick=${takeSnapshot}>Take a snapshot</button>`}
        <button onClick=${reloadConfiguration}>Reload configuration</button>
      </div>
      <${Outcome} action=${action} />
    <//>
    <${Card} title="Settings" span="full settings" error=${error} note="excluding CONFIG SET">
      ${rows && html`<${Table} columns=${["Setting", "Value", "Source"]} rows=${rows} />`}
    <//>`;
}
