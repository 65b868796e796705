//! The INFO command. It reports the Redis fields that dashboards and client libraries read. Fields that kvd does not
//! track are omitted. The fields of a feature that kvd lacks have the values that Redis reports while the feature is unused.

use std::collections::BTreeSet;
use std::fmt::{Display, Write};
use std::process;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use bytesize::ByteSize;
use kvd_redis::Naming;
use kvd_resp::encode::Output;
use kvd_rest::body::StatsAnswer;
use kvd_store::{Backend, SnapshotRequests, SnapshotStatus, StoreInfo, heap, locked};

use super::clients::Listening;
use super::settings::eviction_policy;
use super::shared::Shared;
use super::statistics::Statistics;
use crate::activity::Protocol;
use crate::state::ServerState;
use crate::status;

/// The Redis version that kvd emulates and reports to clients. redis-py enables client-side caching only from 7.4.
pub(crate) const REDIS_VERSION: &str = "7.4.0";

/// A section's name and the function that writes it.
type Section = (&'static str, fn(&mut Lines, &InfoSource<'_>));

const SECTIONS: [Section; 14] = [
    ("Server", server),
    ("TLS", tls),
    ("Clients", clients),
    ("Memory", memory),
    ("Persistence", persistence),
    ("Stats", stats),
    ("Replication", replication),
    ("CPU", cpu),
    ("Modules", |_, _| {}),
    ("Commandstats", command_stats),
    ("Errorstats", error_stats),
    ("Latencystats", latency_stats),
    ("Cluster", cluster),
    ("Keyspace", keyspace),
];

/// The section names that select all sections.
const ALL: [&str; 2] = ["all", "everything"];

/// The sections that INFO leaves out by default, as in Valkey.
const OPTIONAL: [&str; 3] = ["TLS", "Commandstats", "Latencystats"];

/// The data from which sections are built.
struct InfoSource<'s> {
    shared: &'s Shared,
    server: &'s ServerState,
    /// `None` while the store is loading.
    store: Option<StoreInfo>,
    /// The store's statistics, or `None` while the store is loading.
    stats: Option<StatsAnswer>,
    /// The counters since CONFIG RESETSTAT.
    statistics: Statistics,
}

/// Returns the INFO text for the wanted sections, or for the default sections. `stats` is `None` while the store is loading.
pub(crate) fn text(shared: &Shared, wanted: &[&[u8]], stats: Option<StatsAnswer>) -> String {
    let server = &*shared.server;
    let stats = stats.map(|stats| status::with_process(server, stats));
    let statistics = shared.baseline.since(|| Statistics::read(server, &shared.clients, stats.as_ref()));
    let source = InfoSource { shared, server, store: server.backend.get().map(Backend::info), stats, statistics };

    let is_named = |name: &str| wanted.iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let is_all = ALL.into_iter().any(is_named);
    let is_default = wanted.is_empty() || is_named("default");

    let mut lines = Lines(String::new());
    for (name, section) in SECTIONS {
        if is_all || is_default && !OPTIONAL.contains(&name) || is_named(name) {
            lines.begin(name);
            section(&mut lines, &source);
        }
    }
    lines.0
}

/// Returns the server mode that HELLO and INFO report.
pub(crate) fn mode(server: &ServerState) -> &'static str {
    if is_partitioned(server) { "cluster" } else { "standalone" }
}

pub(crate) fn is_partitioned(server: &ServerState) -> bool {
    server.backend.get().is_some_and(Backend::is_partitioned)
}

/// Returns the status of the last snapshot, and whether one is in progress.
pub(crate) fn last_snapshot(server: &ServerState) -> (SnapshotStatus, bool) {
    server.backend.get().map_or_else(|| (SnapshotRequests::default().last(), false), Backend::last_snapshot)
}

/// Lines of `name:value`.
struct Lines(String);

impl Lines {
    fn begin(&mut self, section: &str) {
        let gap = if self.0.is_empty() { "" } else { "\r\n" };
        self.write(format_args!("{gap}# {section}"));
    }

    fn field(&mut self, name: &str, value: impl Display) {
        self.write(format_args!("{name}:{value}"));
    }

    /// Writes fields that are always 0.
    fn zeros(&mut self, names: &[&str]) {
        for name in names {
            self.field(name, 0);
        }
    }

    /// Writes `NAME_ratio` and `NAME_bytes`, which compare an amount of memory with the part of it that is in use.
    fn overhead(&mut self, name: &str, total: u64, used: u64) {
        self.field(&format!("{name}_ratio"), format_args!("{:.2}", total as f64 / used.max(1) as f64));
        self.field(&format!("{name}_bytes"), i128::from(total) - i128::from(used));
    }

    fn write(&mut self, line: std::fmt::Arguments<'_>) {
        write!(self.0, "{line}\r\n").expect("writing to a String cannot fail");
    }
}

fn server(lines: &mut Lines, source: &InfoSource<'_>) {
    let uptime_s = source.server.started.elapsed().as_secs();
    lines.field("redis_version", REDIS_VERSION);
    lines.field("kvd_version", env!("CARGO_PKG_VERSION"));
    lines.field("redis_mode", mode(source.server));
    lines.field("server_mode", mode(source.server));
    lines.field("os", std::env::consts::OS);
    lines.field("arch_bits", usize::BITS);
    lines.field("process_id", process::id());
    lines.field("run_id", run_id(source));
    lines.field("tcp_port", source.server.resp_port());
    lines.field("server_time_usec", SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros());
    lines.field("uptime_in_seconds", uptime_s);
    lines.field("uptime_in_days", uptime_s / (24 * 60 * 60));
}

/// Returns a 40-digit ID like Redis's. It is derived from the store's epoch.
fn run_id(source: &InfoSource<'_>) -> String {
    let epoch = source.store.as_ref().map_or(0, |store| store.epoch.0);
    format!("{epoch:040x}")
}

fn tls(lines: &mut Lines, source: &InfoSource<'_>) {
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let remaining_s = source.server.tls.load().as_ref().map_or(0, |tls| i128::from(tls.expires_s) - i128::from(now_s));
    lines.field("tls_server_cert_expires_in_seconds", remaining_s);
}

fn clients(lines: &mut Lines, source: &InfoSource<'_>) {
    lines.field("connected_clients", source.shared.clients.open());
    lines.field("maxclients", source.server.config.limits.connections_max);
    lines.field("blocked_clients", source.shared.clients.blocked() + source.shared.server.waiting_pops.open());
    lines.field("tracking_clients", source.shared.clients.ids(Listening::is_tracking).len());
    lines.field("pubsub_clients", source.shared.clients.ids(Listening::is_subscriber).len());

    // kvd has no CLIENT PAUSE.
    lines.field("paused_reason", "none");
    lines.field("paused_actions", "none");
    lines.field("paused_timeout_milliseconds", 0);
}

fn memory(lines: &mut Lines, source: &InfoSource<'_>) {
    let Some(stats) = &source.stats else { return };
    let used = stats.memory.used;
    let limit = stats.memory.limit.unwrap_or(0);
    let human = |bytes: u64| ByteSize::b(bytes).display().iec_short().to_string();

    lines.field("used_memory", used);
    lines.field("used_memory_human", human(used));
    if let Some(rss) = stats.memory.rss {
        lines.field("used_memory_rss", rss);
        lines.field("used_memory_rss_human", human(rss));
        lines.overhead("mem_fragmentation", rss, used);
    }

    let peak = source.server.activity.memory_peak_bytes(used);
    lines.field("used_memory_peak", peak);
    lines.field("used_memory_peak_human", human(peak));
    lines.field("used_memory_peak_perc", format_args!("{:.2}%", 100.0 * used as f64 / peak.max(1) as f64));

    let dataset = stats.key_bytes + stats.value_bytes;
    lines.field("used_memory_overhead", used.saturating_sub(dataset));
    lines.field("used_memory_dataset", dataset);
    lines.field("used_memory_dataset_perc", format_args!("{:.2}%", 100.0 * dataset as f64 / used.max(1) as f64));

    let lua_bytes = source.shared.scripts.compiled.bytes() as u64;
    lines.field("used_memory_lua", lua_bytes);
    lines.field("used_memory_lua_human", human(lua_bytes));
    lines.field("number_of_cached_scripts", source.shared.scripts.count());
    if let Some(catalog) = source.server.backend.get().map(|backend| backend.libraries().current()) {
        lines.field("number_of_functions", catalog.function_count());
        lines.field("number_of_libraries", catalog.libraries().len());
    }
    lines.field("maxmemory", limit);
    lines.field("maxmemory_human", human(limit));
    lines.field("maxmemory_policy", eviction_policy(source.server));
    if let Some(total) = kvd_platform::physical_memory_bytes() {
        lines.field("total_system_memory", total);
        lines.field("total_system_memory_human", human(total as u64));
    }

    lines.field("mem_clients_normal", source.shared.clients.memory_bytes());
    // These fields belong to Redis's replication protocol.
    lines.zeros(&["mem_clients_slaves", "mem_replication_backlog", "mem_total_replication_buffers"]);

    allocator(lines, stats.memory.rss);
}

fn allocator(lines: &mut Lines, rss: Option<u64>) {
    let usage = heap::recent_usage();
    let active = usage.allocated + usage.fragmented;

    lines.field("mem_allocator", "jemalloc");
    lines.field("allocator_allocated", usage.allocated);
    lines.field("allocator_active", active);
    lines.field("allocator_resident", usage.total);
    lines.overhead("allocator_frag", active, usage.allocated);
    lines.overhead("allocator_rss", usage.total, active);
    if let Some(rss) = rss {
        lines.overhead("rss_overhead", rss, usage.total);
    }
}

fn persistence(lines: &mut Lines, source: &InfoSource<'_>) {
    let (last, is_in_progress) = last_snapshot(source.server);
    let durability = source.store.as_ref().and_then(|store| store.durability.as_ref());
    let is_ok = |is_ok: bool| if is_ok { "ok" } else { "err" };

    lines.field("loading", u8::from(source.stats.is_none()));
    lines.field("async_loading", 0);
    // Revisions of different partitions can't be compared.
    if let Some(stats) = &source.stats
        && let Some(durability) = durability
        && !is_partitioned(source.server)
    {
        let saved = durability.snapshot.map_or(0, |revision| revision.0);
        lines.field("rdb_changes_since_last_save", stats.revision.saturating_sub(saved));
    }
    lines.field("rdb_bgsave_in_progress", u8::from(is_in_progress));
    lines.field("rdb_last_save_time", last.made_ms / 1_000);
    lines.field("rdb_last_bgsave_status", is_ok(last.failure.is_none()));
    lines.field("rdb_saves", source.statistics.snapshots);
    if let Some(stats) = &source.stats {
        lines.field("rdb_last_load_keys_loaded", stats.durability.loaded_keys);
    }

    lines.field("aof_enabled", u8::from(durability.is_some()));
    let is_journal_ok =
        durability.is_none_or(|durability| durability.failure.is_none()) && store_error(source).is_none();
    lines.field("aof_last_write_status", is_ok(is_journal_ok));
    if let Some(stats) = &source.stats
        && durability.is_some()
    {
        lines.field("aof_current_size", stats.durability.journal_bytes);
    }

    // The journal is never rewritten. Segments are deleted once a snapshot covers them.
    lines.zeros(&[
        "aof_rewrite_in_progress",
        "aof_rewrite_scheduled",
        "aof_rewrites",
        "aof_rewrites_consecutive_failures",
    ]);
    lines.field("aof_last_rewrite_time_sec", -1);
    lines.field("aof_current_rewrite_time_sec", -1);
    lines.field("aof_last_bgrewrite_status", "ok");

    // The server never forks, so it has no copy-on-write memory.
    lines.zeros(&["current_cow_peak", "current_cow_size", "current_cow_size_age", "rdb_last_cow_size"]);
    lines.zeros(&["aof_last_cow_size", "module_fork_in_progress", "module_fork_last_cow_size"]);
}

fn stats(lines: &mut Lines, source: &InfoSource<'_>) {
    let traffic = &source.shared.clients.traffic;
    let [request_rate, receive_rate, send_rate] = traffic.per_second(traffic.totals(), Instant::now());
    let kib = |bytes: u64| format!("{:.2}", bytes as f64 / 1024.0);

    for (name, count) in &source.statistics.fields {
        lines.field(name, count);
    }
    lines.field("total_error_replies", source.statistics.totals.errors(Protocol::Resp));
    lines.field("instantaneous_ops_per_sec", request_rate);
    lines.field("instantaneous_input_kbps", kib(receive_rate));
    lines.field("instantaneous_output_kbps", kib(send_rate));
    // Connections over the limit wait instead of being rejected.
    lines.field("rejected_connections", 0);
    // The server never forks, and has neither MIGRATE nor Redis's replication protocol.
    lines.zeros(&["total_forks", "latest_fork_usec", "migrate_cached_sockets"]);
    lines.zeros(&["sync_full", "sync_partial_ok", "sync_partial_err", "slave_expires_tracked_keys"]);

    let channels = &source.server.channels;
    lines.field("pubsub_channels", channels.count(Naming::Channel));
    lines.field("pubsub_patterns", channels.count(Naming::Pattern));
    lines.field("pubsubshard_channels", channels.count(Naming::Shard));

    let feed = locked(&source.shared.feed).upgrade();
    let broadcasts = feed.as_ref().map(|feed| feed.keys.broadcasts()).unwrap_or_default();
    let prefixes: BTreeSet<_> = broadcasts.iter().flat_map(|broadcast| &broadcast.prefixes).collect();
    lines.field("tracking_total_keys", feed.map_or(0, |feed| feed.keys.count()));
    lines.field("tracking_total_prefixes", prefixes.len());

    let disconnected = channels.mailboxes.disconnected.load(Ordering::Relaxed); // Relaxed: this count guards no other data
    lines.field("client_output_buffer_limit_disconnections", disconnected);
}

fn command_stats(lines: &mut Lines, source: &InfoSource<'_>) {
    for (name, total) in source.statistics.commands() {
        let calls = total.requests;
        let usec = total.durations.sum_us();
        let per_call = usec as f64 / total.durations.count().max(1) as f64;
        lines.field(&format!("cmdstat_{name}"), format_args!("calls={calls},usec={usec},usec_per_call={per_call:.2}"));
    }
}

fn error_stats(lines: &mut Lines, source: &InfoSource<'_>) {
    for (code, count) in &source.statistics.totals.resp_errors {
        lines.field(&format!("errorstat_{code}"), format_args!("count={count}"));
    }
}

fn latency_stats(lines: &mut Lines, source: &InfoSource<'_>) {
    for (name, total) in source.statistics.commands() {
        let percentiles = [0.5, 0.99, 0.999].map(|quantile| total.durations.quantile_us(quantile));
        let [Some(p50), Some(p99), Some(p999)] = percentiles else { continue };
        let field = format!("latency_percentiles_usec_{name}");
        lines.field(&field, format_args!("p50={p50}.000,p99={p99}.000,p99.9={p999}.000"));
    }
}

/// Describes a primary without replicas, because the members of a cluster do not use Redis's replication protocol.
fn replication(lines: &mut Lines, source: &InfoSource<'_>) {
    lines.field("role", "master");
    lines.field("connected_slaves", 0);
    lines.field("master_replid", run_id(source));
    lines.field("master_replid2", format_args!("{:040}", 0));
    lines.field("master_repl_offset", 0);
    lines.field("second_repl_offset", -1);
    lines.field("master_failover_state", "no-failover");
    lines.zeros(&["replicas_waiting_psync", "repl_backlog_active", "repl_backlog_size"]);
    lines.zeros(&["repl_backlog_first_byte_offset", "repl_backlog_histlen"]);
}

/// Writes the CPU time in seconds.
fn cpu(lines: &mut Lines, _: &InfoSource<'_>) {
    let Some(time) = kvd_platform::cpu_time() else { return };
    lines.field("used_cpu_user", format_args!("{:.2}", time.user.as_secs_f64()));
    lines.field("used_cpu_sys", format_args!("{:.2}", time.system.as_secs_f64()));
    // The server starts no child processes.
    lines.field("used_cpu_user_children", "0.00");
    lines.field("used_cpu_sys_children", "0.00");
}

/// Returns the error of a partitioned store, if a journal has failed or the key counts are incomplete.
fn store_error<'a>(source: &'a InfoSource<'_>) -> Option<&'a str> {
    let stats = source.stats.as_ref()?;
    if is_partitioned(source.server) { stats.durability.error.as_deref() } else { None }
}

fn cluster(lines: &mut Lines, source: &InfoSource<'_>) {
    lines.field("cluster_enabled", u8::from(is_partitioned(source.server)));
    if let Some(error) = store_error(source) {
        lines.field("kvd_error", error);
    }
}

fn keyspace(lines: &mut Lines, source: &InfoSource<'_>) {
    let Some(stats) = &source.stats else { return };
    let others = stats.databases.iter().map(|(number, database)| (*number, database.keys, database.expires));
    // The counts for database 0 are the totals minus those of the other databases.
    let first = others.clone().fold((0, stats.keys, stats.expires), |(_, keys, expires), other| {
        (0, keys.saturating_sub(other.1), expires.saturating_sub(other.2))
    });
    for (number, keys, expires) in [first].into_iter().chain(others).filter(|(_, keys, _)| *keys > 0) {
        lines.field(&format!("db{number}"), format_args!("keys={keys},expires={expires},avg_ttl=0"));
    }
}

/// Writes the TIME response for a duration since the Unix epoch.
pub(crate) fn write_time(output: &mut Output, time: Duration) {
    output.array(2);
    output.bulk(time.as_secs().to_string().as_bytes());
    output.bulk(time.subsec_micros().to_string().as_bytes());
}
