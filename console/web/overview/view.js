// The Overview: the totals, the last 15 minutes, the hot keys and the slow requests of a server or a cluster, and the disk.

import { hasStatus, request, requestJson } from "../lib/api.js";
import { keyOf } from "../lib/bytes.js";
import { clock, compact, count, microseconds, milliseconds, percent, plural, rate, size } from "../lib/format.js";
import { useAction, usePoll, useRequest } from "../lib/hooks.js";
import { html, useMemo, useState } from "../lib/preact.js";
import { Card, Facts, Figures, KeyLink, KeyName, LoadError, Outcome, Table } from "../lib/widgets.js";
import { useActivity, useKeyCounts } from "./activity.js";
import { ClusterCard } from "./cluster.js";
import { Plot } from "./plot.js";
import { totalHotKeys, totalSamples } from "./totals.js";

const TABLES_MS = 3000;
const HOT_KEYS_MAX = 5;
const SLOW_REQUESTS_MAX = 20;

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

/** @param {ViewProps} props */
export function OverviewView({ info, access, health }) {
  /** @type {{ data?: Api.Stats, error?: Error }} */
  const stats = usePoll("stats", TABLES_MS);
  const isPartitioned = info.features.includes("partitions");
  const isCluster = isPartitioned || (stats.data && stats.data.durability.policy === "cluster");
  const activity = useActivity(isCluster, health);
  const error = activity.error ?? (isCluster === undefined ? stats.error : undefined);
  const keyCounts = useKeyCounts(stats.data);

  const [chosen, setChosen] = useState(0);
  const scope = activity.members.some(({ id }) => id === chosen) ? chosen : 0;
  const members = useMemo(() => activity.members.filter(({ id }) => !scope || id === scope), [activity.members, scope]);
  const samples = useMemo(() => totalSamples(members), [members]);
  const responding = members.filter((member) => !member.error).map(({ id }) => id);
  const isStale = Boolean(error) || (members.length > 0 && !responding.length);
  const isTotal = isCluster && !scope;

  const { used = 0, limit } = stats.data?.memory ?? {};
  const isFull = limit && used >= NEARLY_FULL * limit && info.limits.memory_policy === "reject" && !stats.error;
  const errors = members
    .flatMap((member) => (member.error ? [] : member.samples.slice(-60)))
    .reduce((sum, row) => sum + row.errors, 0);
  /** @type {Record<string, string | false | undefined>} */
  const notes = {
    "Requests per second": samples.length > 0 && `${plural(errors, "error")} in the last minute`,
    Latency: isTotal && "of the slowest member",
    Keys: isCluster && (isTotal ? "each counted once" : `on member ${scope}`),
    Memory: isCluster ? isTotal && "with all replicas" : Boolean(limit) && `limit ${size(limit)}`,
    Connections: isCluster && "also between members",
  };
  // A limit far above the memory in use would flatten the plot. In a cluster, each member has its own limit.
  const plotsLimit = !isCluster && limit && used > limit / 4;
  const charts = CHARTS.map((chart) =>
    chart.title === "Memory" && plotsLimit ? { ...chart, series: { ...chart.series, limit: () => limit } } : chart,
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
        isCluster &&
        html`<${ClusterCard} members=${activity.members} stats=${stats.error ? undefined : stats.data} error=${error}
        isPartitioned=${isPartitioned} scope=${scope} onScope=${setChosen} />`
      }
      <${Totals} own=${stats} isCluster=${isCluster} />
      ${charts.map((chart) => {
        const isPolled = chart.title === "Keys" && isPartitioned && isTotal;
        return html`<${Plot} chart=${isPolled ? { ...chart, intervalMs: TABLES_MS } : chart} isStale=${isStale}
          note=${isStale ? "no current data" : notes[chart.title]} samples=${isPolled ? keyCounts : samples} />`;
      })}
      <${HotKeys} members=${responding} />
      <${Disk} ...${stats} note=${isCluster && "of the member that serves this page"} />
      <${SlowRequests} members=${responding} isCluster=${isCluster} canClear=${access.isAdmin} />
    </main>`;
}

/**
 * While a member does not respond, the keys are still known, but the operations are not.
 * @param {{ own: { data?: Api.Stats, error?: Error }, isCluster?: boolean }} props
 */
function Totals({ own, isCluster }) {
  /** @type {{ data?: Api.Stats, error?: Error }} */
  const ofCluster = useRequest(
    async (signal) => (isCluster ? requestJson("stats/totals", { signal }) : undefined),
    [isCluster],
    TABLES_MS,
  );
  const { data, error } = isCluster ? ofCluster : own;
  const totals = error ? undefined : data;
  const sizes = totals ?? (own.error ? undefined : own.data);
  const figures = {
    keys: count(sizes?.keys),
    "of values": size(sizes?.value_bytes),
    gets: count(totals?.ops.get),
    sets: count(totals?.ops.set),
    deletes: count(totals?.ops.delete),
  };
  const note = isCluster ? "operations of all members, since each one started" : "operations since the start";
  return html`<${Card} title="Totals" span="full" error=${error} note=${note}><${Figures} figures=${figures} /><//>`;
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

/** @typedef {(number | undefined)[]} MemberIds A standalone server has no ID. */

/**
 * Polls a route of each member.
 * @param {string} path
 * @param {number} limit
 * @param {MemberIds} members
 */
function usePollOfEach(path, limit, members) {
  const load = (/** @type {AbortSignal} */ signal) =>
    Promise.all(members.map(async (member) => ({ member, ...(await requestJson(path, { query: { limit, member }, signal })) })));
  return useRequest(
    async (signal) => (members.length ? load(signal) : undefined),
    [members.length, members.toSorted().join()],
    TABLES_MS,
  );
}

/** @param {{ members: MemberIds }} props */
function HotKeys({ members }) {
  // A key can be among the hottest of the cluster without being among the hottest of each member.
  /** @type {{ data?: Api.Popular[], error?: Error }} */
  const { data, error } = usePollOfEach("popular", HOT_KEYS_MAX * members.length, members);
  const hottest = data && totalHotKeys(data).slice(0, HOT_KEYS_MAX);
  const ids = hottest?.map((item) => `${item.db} ${keyOf(item)}`);
  const rows = hottest?.map((item) => [reportedKey(item.db, item), rate(item.requests_per_second)]);
  return html`
    <${Card} title="Hot keys" error=${error} note=${data && `sampled over ${milliseconds(data[0].window_ms)}`}>
      ${rows && html`<${Table} columns=${["Key", "Requests/s#"]} rows=${rows} ids=${ids} empty="No key is requested often." />`}
    <//>`;
}

/** @param {NonNullable<Api.Stats["backup"]>} backup */
const backupFacts = ({ interval_s, last_success_s, failures }) => ({
  "Last backup": last_success_s === null ? "none" : new Date(last_success_s * 1000).toLocaleString("en-GB"),
  "Backup interval": milliseconds(interval_s * 1000),
  "Backup failures": failures > 0 && count(failures),
});

/** @param {{ data?: Api.Stats, error?: Error, note?: string }} props */
function Disk({ data, error, note }) {
  const disk = data?.durability;
  const facts = data &&
    disk && {
      Policy: disk.policy,
      "Not yet on disk": disk.revision_durable !== null && plural(Math.max(0, data.revision - disk.revision_durable), "commit"),
      Journal: size(disk.journal_bytes),
      "Last snapshot": disk.snapshot_revision === null ? "none" : `revision ${disk.snapshot_revision}`,
    };
  return html`
    <${Card} title="Disk" error=${error} note=${note}>
      ${disk?.error && html`<p class="bad" role="alert">${disk.error}</p>`}
      ${
        disk?.policy === "in-memory"
          ? html`<p>This server keeps its data only in memory. All data is lost when it stops.</p>`
          : facts && html`<${Facts} facts=${facts} />`
      }
      ${data?.backup && html`<${Facts} facts=${backupFacts(data.backup)} />`}
    <//>`;
}

/** @param {{ members: MemberIds, isCluster?: boolean, canClear: boolean }} props */
function SlowRequests({ members, isCluster, canClear }) {
  /** @type {{ data?: (Api.Slow & { member?: number })[], error?: Error, reload: () => void }} */
  const { data, error, reload } = usePollOfEach("slow", SLOW_REQUESTS_MAX, members);
  const action = useAction();
  const clear = () =>
    action.run(() => Promise.all(members.map((member) => request("slow", { method: "DELETE", query: { member } }))).then(reload));

  const entries = data?.flatMap((log) => log.entries.map((entry) => ({ ...entry, member: log.member })));
  const newest = entries?.sort((a, b) => b.time_ms - a.time_ms).slice(0, SLOW_REQUESTS_MAX);
  const rows = newest?.map((entry) => [
    clock(entry.time_ms),
    microseconds(entry.duration_us),
    `${entry.operation} (${entry.protocol.toUpperCase()})`,
    [
      entry.keys.map((key) => reportedKey(entry.db, key)),
      entry.keys_omitted > 0 && html`<span class="quiet">${count(entry.keys_omitted)} not shown</span>`,
    ],
    entry.client,
    ...(isCluster ? [entry.member] : []),
  ]);
  const columns = ["Time", "Duration#", "Operation", "Keys", "Client", ...(isCluster ? ["Member"] : [])];
  const thresholds = data?.flatMap((log) => log.threshold_us ?? []);
  const isOff = thresholds?.length === 0;
  const note = thresholds && !isOff && `${microseconds(Math.min(...thresholds))} or longer`;
  const aside = canClear && Boolean(rows?.length) && html`<button class="small" onClick=${clear}>Clear</button>`;
  return html`
    <${Card} title="Slow requests" span="full" error=${error} note=${note} aside=${aside}>
      <${Outcome} action=${action} />
      ${
        rows &&
        html`<${Table} columns=${columns} rows=${rows}
          empty=${isOff ? "The slow log is off." : "No slow requests."} />`
      }
    <//>`;
}
