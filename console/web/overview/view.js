// The Overview: this server's last 15 minutes, its hot keys, its slow requests and its disk.

import { hasStatus, request, requestJson } from "../lib/api.js";
import { keyOf } from "../lib/bytes.js";
import { clock, compact, count, microseconds, milliseconds, percent, plural, rate, size } from "../lib/format.js";
import { useAction, usePoll, useRequest } from "../lib/hooks.js";
import { html } from "../lib/preact.js";
import { Card, Facts, KeyLink, KeyName, LoadError, Outcome, Table } from "../lib/widgets.js";
import { Plot } from "./plot.js";

const WINDOW_MS = 15 * 60 * 1000;
const TABLES_MS = 3000;

/** The share of the memory limit from which the Overview warns. A large write is rejected before the limit is reached. */
const NEARLY_FULL = 0.9;

/** @type {import("./plot.js").Chart[]} */
const CHARTS = [
  {
    title: "Requests per second",
    series: { requests: (row) => row.requests, "keys read": (row) => row.gets, "keys written": (row) => row.sets + row.deletes },
    format: count,
    axis: compact,
    span: "wide",
  },
  { title: "Latency", series: { p99: (row) => row.p99_us, median: (row) => row.p50_us }, format: microseconds },
  {
    title: "Hit rate",
    series: { "of reads": ({ hits, misses }) => (hits + misses ? (100 * hits) / (hits + misses) : null) },
    format: percent,
    max: 100,
  },
  { title: "Keys", series: { stored: (row) => row.keys }, format: count, axis: compact },
  { title: "Memory", series: { used: (row) => row.memory_bytes }, format: size, isBytes: true },
  { title: "Connections", series: { open: (row) => row.connections }, format: count, axis: compact },
];

/**
 * Fetches only the samples after the last known one.
 * @param {AbortSignal} signal
 * @param {Api.Sample[]} known
 */
async function loadSamples(signal, known = []) {
  const { samples } = await requestJson("samples", { query: { since: known.at(-1)?.time_ms }, signal });
  const all = known.concat(samples);
  return all.filter((sample) => sample.time_ms > all[all.length - 1].time_ms - WINDOW_MS);
}

/** @param {ViewProps} props */
export function OverviewView({ info, access }) {
  const { data: samples = [], error } = useRequest(loadSamples, [], 1000);
  /** @type {{ data?: Api.Stats, error?: Error }} */
  const stats = usePoll("stats", TABLES_MS);
  const { used = 0, limit } = stats.data?.memory ?? {};
  const isPartitioned = info.features.includes("partitions");
  const isFull = limit && used >= NEARLY_FULL * limit && info.limits.memory_policy === "reject" && !stats.error;
  const errors = samples.slice(-60).reduce((sum, row) => sum + row.errors, 0);
  /** @type {Record<string, string | undefined>} */
  const notes = {
    "Requests per second": samples.length ? `${plural(errors, "error")} in the last minute` : undefined,
    Keys: isPartitioned ? "on this node" : undefined,
    Memory: limit ? `limit ${size(limit)}` : undefined,
  };
  // A limit far above the memory in use would flatten the plot.
  const charts = CHARTS.map((chart) =>
    chart.title === "Memory" && limit && used > limit / 4 ? { ...chart, series: { ...chart.series, limit: () => limit } } : chart,
  );
  return html`
    <main class="cards">
      <h1 class="hidden">Overview</h1>
      ${error && !hasStatus(error, 0) && html`<div class="full"><${LoadError} error=${error} /></div>`}
      ${
        isFull &&
        html`<p class="full notice" role="alert">
          <strong>Memory is nearly full:</strong> ${size(used)} of ${size(limit)}. The server rejects writes that do not fit.
          Delete keys, or raise <code>--max-memory</code>.
        </p>`
      }
      ${
        stats.data?.durability.policy === "cluster" &&
        !isPartitioned &&
        html`<p class="full quiet">
          These metrics cover only this member. The leader records writes and scans, and a follower records only the reads
          that it serves.
        </p>`
      }
      ${charts.map(
        (chart) => html`<${Plot} chart=${chart} samples=${samples} isStale=${Boolean(error)}
          note=${error ? "no current data" : notes[chart.title]} />`,
      )}
      <${HotKeys} />
      <${Disk} ...${stats} />
      <${SlowRequests} canClear=${access.isAdmin} />
    </main>`;
}

/**
 * The server reports only the start of a long key, which cannot be a link.
 * @param {number} db
 * @param {Api.Key} item
 */
const reportedKey = (db, item) => html`
  <span class="reported">
    ${item.truncated ? html`<${KeyName} bytes=${keyOf(item)} />…` : KeyLink({ db, key: keyOf(item) })}
    ${db > 0 && html`<span class="quiet"> db ${db}</span>`}
  </span>`;

function HotKeys() {
  /** @type {{ data?: Api.Popular, error?: Error }} */
  const { data, error } = usePoll("popular?limit=5", TABLES_MS);
  const rows = data?.keys.map((item) => [reportedKey(item.db, item), rate(item.requests_per_second)]);
  return html`
    <${Card} title="Hot keys" error=${error} note=${data && `sampled over ${milliseconds(data.window_ms)}`}>
      ${rows && html`<${Table} columns=${["Key", "Requests/s#"]} rows=${rows} empty="No key is requested often." />`}
    <//>`;
}

/** @param {NonNullable<Api.Stats["backup"]>} backup */
const backupFacts = ({ interval_s, last_success_s, failures }) => ({
  "Last backup": last_success_s === null ? "none" : new Date(last_success_s * 1000).toLocaleString("en-GB"),
  "Backup interval": milliseconds(interval_s * 1000),
  "Backup failures": failures > 0 && count(failures),
});

/** @param {{ data?: Api.Stats, error?: Error }} props */
function Disk({ data, error }) {
  const disk = data?.durability;
  const facts = data &&
    disk && {
      Policy: disk.policy,
      "Not yet on disk": disk.revision_durable !== null && plural(Math.max(0, data.revision - disk.revision_durable), "commit"),
      Journal: size(disk.journal_bytes),
      "Last snapshot": disk.snapshot_revision === null ? "none" : `revision ${disk.snapshot_revision}`,
    };
  return html`
    <${Card} title="Disk" error=${error}>
      ${disk?.error && html`<p class="bad" role="alert">${disk.error}</p>`}
      ${
        disk?.policy === "in-memory"
          ? html`<p>This server keeps its data only in memory. All data is lost when it stops.</p>`
          : facts && html`<${Facts} facts=${facts} />`
      }
      ${data?.backup && html`<${Facts} facts=${backupFacts(data.backup)} />`}
    <//>`;
}

/** @param {{ canClear: boolean }} props */
function SlowRequests({ canClear }) {
  /** @type {{ data?: Api.Slow, error?: Error, reload: () => void }} */
  const { data, error, reload } = usePoll("slow?limit=20", TABLES_MS);
  const action = useAction();
  const clear = () => action.run(() => request("slow", { method: "DELETE" }).then(reload));
  const rows = data?.entries.map((entry) => [
    clock(entry.time_ms),
    microseconds(entry.duration_us),
    `${entry.operation} (${entry.protocol.toUpperCase()})`,
    [
      entry.keys.map((key) => reportedKey(entry.db, key)),
      entry.keys_omitted > 0 && html`<span class="quiet">${count(entry.keys_omitted)} not shown</span>`,
    ],
    entry.client,
  ]);
  const isOff = data?.threshold_us === null;
  const note = data && !isOff && `${microseconds(data.threshold_us)} or longer`;
  const aside = canClear && Boolean(rows?.length) && html`<button class="small" onClick=${clear}>Clear</button>`;
  return html`
    <${Card} title="Slow requests" span="full" error=${error} note=${note} aside=${aside}>
      <${Outcome} action=${action} />
      ${
        rows &&
        html`<${Table} columns=${["Time", "Duration#", "Operation", "Keys", "Client"]} rows=${rows}
          empty=${isOff ? "The slow log is off." : "No slow requests."} />`
      }
    <//>`;
}
