//! Renders the server's statistics in the Prometheus text format.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::time::Duration;

use super::body::{
    BackupStats, ClientMemoryStats, ClusterAnswer, DatabaseStats, HealthAlarm, HealthAnswer, PartitionsAnswer,
    StatsAnswer,
};
use super::response::{Response, ResponseBuilder};

/// The media type of the Prometheus text exposition format, version 0.0.4.
const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The members and the health of a cluster, and its partitions if it has any. `None` on a standalone server.
pub type OfCluster<'a> = Option<(&'a ClusterAnswer, &'a HealthAnswer, Option<&'a PartitionsAnswer>)>;

/// The shortest bucket bound of a request's duration, and of any other duration, in microseconds.
const REQUEST_BOUND_MIN_US: u64 = 4;
const STORAGE_BOUND_MIN_US: u64 = 64;

/// The longest bucket bound before `+Inf`, in microseconds.
const BOUND_MAX_US: u64 = 1 << 26;

/// The request counts and the durations that a server has measured since it started.
pub struct Timings {
    pub operations: Vec<OperationTimings>,
    /// The number of error responses of each protocol.
    pub errors: Vec<(&'static str, u64)>,
    /// The number of connections that were closed for each kind of limit.
    pub closings: Vec<(&'static str, u64)>,
    /// `None` on an in-memory server.
    pub fsyncs: Option<Buckets>,
    /// `None` on a standalone server.
    pub raft_commits: Option<Buckets>,
    /// `None` on a standalone server.
    pub overlapping_batches: Option<u64>,
    /// `None` on a standalone server.
    pub leases: Option<LeaseMetrics>,
    /// `None` on an in-memory server.
    pub snapshots: Option<Buckets>,
}

/// A member's use of read leases.
pub struct LeaseMetrics {
    /// The `lease` reads that a lease has covered.
    pub covered_reads: u64,
    /// The `lease` reads that have needed another member.
    pub other_reads: u64,
    /// For each other member, how long writes have waited for it because it held a lease.
    pub waits: Vec<(u64, std::time::Duration)>,
}

/// The requests for one Redis command or REST route.
pub struct OperationTimings {
    pub protocol: &'static str,
    pub operation: &'static str,
    pub requests: u64,
    pub durations: Buckets,
}

/// A histogram of durations.
pub struct Buckets {
    /// Ascending bounds in microseconds, each with the number of durations that do not exceed it.
    pub cumulative: Vec<(u64, u64)>,
    pub count: u64,
    pub sum_us: u64,
}

impl ResponseBuilder {
    /// Builds the response to `GET /metrics`.
    pub fn metrics(
        &self,
        version: &str,
        stats: &StatsAnswer,
        (backup, client_memory): (Option<BackupStats>, &ClientMemoryStats),
        timings: &Timings,
        cluster: OfCluster<'_>,
        refusals: &[HealthAlarm],
    ) -> Response {
        self.text(CONTENT_TYPE, text(version, stats, backup, client_memory, timings, cluster, refusals).into())
    }
}

/// Renders all metrics. Metrics that do not apply to the server are omitted rather than reported as 0.
fn text(
    version: &str,
    stats: &StatsAnswer,
    backup: Option<BackupStats>,
    client_memory: &ClientMemoryStats,
    timings: &Timings,
    cluster: OfCluster<'_>,
    refusals: &[HealthAlarm],
) -> String {
    let mut text = Text(String::with_capacity(8 << 10));
    let seconds = |ms| Duration::from_millis(ms).as_secs_f64();

    let policy = &stats.durability.policy;
    text.family("kvd_build_info", GAUGE, "Always 1. The labels show the server version and the durability policy.");
    text.sample("kvd_build_info", &[("version", version), ("policy", policy)], 1);
    text.one("kvd_uptime_seconds", GAUGE, "Time since the process started.", stats.uptime_s);

    text.one("kvd_keys", GAUGE, "Number of keys.", stats.keys);
    text.one("kvd_expiring_keys", GAUGE, "Number of keys with an expiry.", stats.expires);
    text.one("kvd_key_bytes", GAUGE, "Total size of all keys.", stats.key_bytes);
    text.one("kvd_value_bytes", GAUGE, "Total size of all current values.", stats.value_bytes);
    text.one("kvd_revision", GAUGE, "Latest revision.", stats.revision);
    text.databases(stats);

    let ops = &stats.ops;
    let help = "Operations by type, counted per key. Listings and exports are not counted, even if they return values.";
    text.family("kvd_operations_total", COUNTER, help);
    for (op, count) in [("get", ops.get), ("set", ops.set), ("delete", ops.delete)] {
        text.sample("kvd_operations_total", &[("op", op)], count);
    }
    text.one("kvd_get_hits_total", COUNTER, "Reads that found the key.", stats.hits);
    text.one("kvd_get_misses_total", COUNTER, "Reads of keys that did not exist.", stats.misses);
    text.one("kvd_delete_misses_total", COUNTER, "Deletes of keys that did not exist.", stats.delete_misses);
    text.one("kvd_rejected_total", COUNTER, "Rejected writes, counted per key.", stats.rejected);
    text.one("kvd_expired_total", COUNTER, "Keys removed because they expired.", stats.expired);
    text.one("kvd_evicted_total", COUNTER, "Keys evicted to free memory.", stats.evicted);
    let lag = seconds(stats.expiry_lag_ms);
    text.one("kvd_expiry_lag_seconds", GAUGE, "Delay in removing the most recently expired keys.", lag);

    let memory = &stats.memory;
    text.one("kvd_memory_used_bytes", GAUGE, "Memory used by the store.", memory.used);
    text.some("kvd_memory_limit_bytes", GAUGE, "Memory limit of the store.", memory.limit);
    text.one("kvd_memory_index_bytes", GAUGE, "Memory used by the index.", memory.index);
    text.one("kvd_memory_history_bytes", GAUGE, "Memory used by old versions of keys.", memory.history);
    text.one("kvd_memory_retired_bytes", GAUGE, "Memory held for readers of removed entries.", memory.retired);
    text.one("kvd_memory_buffers_bytes", GAUGE, "Memory of in-flight request bodies and commits.", memory.buffers);
    text.some("process_resident_memory_bytes", GAUGE, "Resident memory size in bytes.", memory.rss);
    text.client_memory(client_memory);

    text.one("kvd_connections", GAUGE, "Open connections.", stats.connections);
    let failures = stats.auth_failures;
    text.one("kvd_auth_failures_total", COUNTER, "Requests with a missing or invalid token.", failures);
    let expires = stats.certificate_expires_s;
    text.some("kvd_certificate_expires_seconds", GAUGE, "Expiry of the TLS certificate, in Unix time.", expires);
    if let Some(BackupStats { interval_s, last_success_s, failures }) = backup {
        let help = "Start of the store's newest complete backup, in Unix time, or 0 if there is none.";
        text.one("kvd_backup_last_success_timestamp_seconds", GAUGE, help, last_success_s.unwrap_or(0));
        text.one("kvd_backup_interval_seconds", GAUGE, "Time between scheduled backups.", interval_s);
        text.one("kvd_backup_failures_total", COUNTER, "Failed attempts to create or prune backups.", failures);
    }
    text.one("kvd_transactions", GAUGE, "Open transactions.", stats.transactions);
    text.one("kvd_watches", GAUGE, "Open watches.", stats.watch.watches);
    text.one(
        "kvd_watches_lagged_total",
        COUNTER,
        "Watches closed because they fell too far behind.",
        stats.watch.lagged,
    );
    text.one(
        "kvd_watch_retained_bytes",
        GAUGE,
        "Memory used by the commits retained for watches.",
        stats.watch.retained_bytes,
    );

    let durability = &stats.durability;
    text.some("kvd_durable_revision", GAUGE, "Latest revision that is durable on disk.", durability.revision_durable);
    text.some("kvd_snapshot_revision", GAUGE, "Revision of the latest snapshot.", durability.snapshot_revision);
    text.one("kvd_journal_bytes", GAUGE, "Size of the journal that a restart would replay.", durability.journal_bytes);
    text.one("kvd_loaded_keys", GAUGE, "Number of keys loaded at startup.", durability.loaded_keys);
    text.one("kvd_loaded_bytes", GAUGE, "Size of the keys and values loaded at startup.", durability.loaded_bytes);
    let is_failed = u8::from(durability.error.is_some());
    text.one(
        "kvd_disk_failed",
        GAUGE,
        "1 if the disk has failed or is full, or if the last snapshot failed, otherwise 0.",
        is_failed,
    );

    text.refusals(refusals);
    text.timings(timings);
    if let Some((cluster, health, partitions)) = cluster {
        text.cluster(cluster);
        text.health(health);
        if let Some(partitions) = partitions {
            text.partitions(partitions);
        }
    }
    text.0
}

const GAUGE: &str = "gauge";
const COUNTER: &str = "counter";
const HISTOGRAM: &str = "histogram";

struct Text(String);

impl Text {
    /// Writes the metrics of each non-empty database other than 0.
    fn databases(&mut self, stats: &StatsAnswer) {
        if stats.databases.is_empty() {
            return;
        }

        let mut each = |name, help, value_of: fn(&DatabaseStats) -> u64| {
            self.family(name, GAUGE, help);
            for (number, database) in &stats.databases {
                self.sample(name, &[("db", &number.to_string())], value_of(database));
            }
        };

        each("kvd_database_keys", "Number of keys in each database other than 0.", |database| database.keys);
        each("kvd_database_expiring_keys", "Number of keys with an expiry in the database.", |database| {
            database.expires
        });
        each("kvd_database_key_bytes", "Total size of the keys in the database.", |database| database.key_bytes);
        each("kvd_database_value_bytes", "Total size of the values in the database.", |database| database.value_bytes);
    }

    fn client_memory(&mut self, memory: &ClientMemoryStats) {
        self.family("kvd_client_memory_bytes", GAUGE, "Memory that clients make the server hold, by purpose.");
        for (purpose, bytes) in [
            ("connections", memory.connection_bytes),
            ("forwarded", memory.forwarded_bytes),
            ("transactions", memory.transaction_bytes),
            ("messages", memory.message_bytes),
        ] {
            self.sample("kvd_client_memory_bytes", &[("purpose", purpose)], bytes);
        }

        let largest_bytes = memory.largest.first().map_or(0, |holder| holder.bytes);
        self.one(
            "kvd_client_memory_largest_bytes",
            GAUGE,
            "Memory of the connection that holds the most.",
            largest_bytes,
        );
        let help = "Memory that the connections may hold together before large requests wait.";
        self.one("kvd_client_memory_budget_bytes", GAUGE, help, memory.budget_bytes);
        self.one("kvd_client_memory_waiting", GAUGE, "Requests that are waiting for memory.", memory.waiting);
        self.one(
            "kvd_client_memory_waits_total",
            COUNTER,
            "Times that a request had to wait for memory.",
            memory.waits,
        );
        let help = "Connections that were closed because other clients needed their memory.";
        self.one("kvd_client_memory_closed_total", COUNTER, help, memory.closed);
    }

    fn refusals(&mut self, refusals: &[HealthAlarm]) {
        self.family("kvd_writes_refused", GAUGE, "1 if the store refuses writes for this reason, otherwise 0.");
        for reason in HealthAlarm::REFUSAL_REASONS {
            let is_refused = refusals.iter().any(|refusal| refusal.code == *reason);
            self.sample("kvd_writes_refused", &[("reason", reason)], u8::from(is_refused));
        }
    }

    fn timings(&mut self, timings: &Timings) {
        let Timings { operations, errors, closings, fsyncs, raft_commits, overlapping_batches, leases, snapshots } =
            timings;
        let labels = |timing: &OperationTimings| [("protocol", timing.protocol), ("operation", timing.operation)];
        if !operations.is_empty() {
            self.family("kvd_requests_total", COUNTER, "Requests by Redis command or REST operation.");
            for timing in operations {
                self.sample("kvd_requests_total", &labels(timing), timing.requests);
            }

            let name = "kvd_request_duration_seconds";
            self.family(name, HISTOGRAM, "Time to execute a request and wait for its commit. Plain GETs are sampled.");
            for timing in operations {
                self.buckets(name, &labels(timing), REQUEST_BOUND_MIN_US, &timing.durations);
            }
        }

        let name = "kvd_request_errors_total";
        self.family(name, COUNTER, "Error responses to Redis commands, and to REST requests for keys.");
        for (protocol, count) in errors {
            self.sample(name, &[("protocol", protocol)], count);
        }

        let name = "kvd_connections_closed_total";
        self.family(name, COUNTER, "Connections that the server closed for a limit.");
        for (reason, count) in closings {
            self.sample(name, &[("reason", reason)], count);
        }

        if let Some(count) = overlapping_batches {
            let name = "kvd_raft_overlapping_batches_total";
            self.family(name, COUNTER, "Batches that the leader proposed while an earlier one was in flight.");
            self.sample(name, &[], count);
        }

        if let Some(leases) = leases {
            self.leases(leases);
        }

        for (name, help, buckets) in [
            ("kvd_fsync_duration_seconds", "Time to fsync the journal.", fsyncs),
            ("kvd_raft_commit_duration_seconds", "Time for the leader to commit a batch on a quorum.", raft_commits),
            ("kvd_snapshot_duration_seconds", "Time to take a snapshot.", snapshots),
        ] {
            let Some(buckets) = buckets else { continue };
            self.family(name, HISTOGRAM, help);
            self.buckets(name, &[], STORAGE_BOUND_MIN_US, buckets);
        }
    }

    fn leases(&mut self, leases: &LeaseMetrics) {
        let name = "kvd_lease_reads_total";
        self.family(name, COUNTER, "Reads at the level lease, by whether a lease covered them.");
        self.sample(name, &[("covered", "true")], leases.covered_reads);
        self.sample(name, &[("covered", "false")], leases.other_reads);

        let name = "kvd_lease_wait_seconds_total";
        if !leases.waits.is_empty() {
            self.family(name, COUNTER, "Time for which committed writes waited for the holder of a read lease.");
        }
        for (holder, waited) in &leases.waits {
            self.sample(name, &[("holder", &holder.to_string())], waited.as_secs_f64());
        }
    }

    /// Writes the samples of one histogram.
    fn buckets(&mut self, name: &str, labels: &[(&str, &str)], bound_min_us: u64, buckets: &Buckets) {
        let seconds = |us: u64| us as f64 / 1e6;
        let finite = buckets.cumulative.iter().filter(|(us, _)| (bound_min_us..=BOUND_MAX_US).contains(us));
        let finite = finite.map(|(us, count)| (seconds(*us).to_string(), *count));

        let bucket = format!("{name}_bucket");
        for (bound, count) in finite.chain([("+Inf".to_owned(), buckets.count)]) {
            self.sample(&bucket, &[labels, &[("le", &bound)]].concat(), count);
        }
        self.sample(&format!("{name}_sum"), labels, seconds(buckets.sum_us));
        self.sample(&format!("{name}_count"), labels, buckets.count);
    }

    /// Writes the cluster metrics as seen from this member.
    fn cluster(&mut self, ClusterAnswer { member, members, term }: &ClusterAnswer) {
        let leader = members.iter().find(|member| member.role == "leader").map(|leader| leader.id);
        self.one("kvd_cluster_members", GAUGE, "Number of cluster members.", members.len());
        self.one(
            "kvd_cluster_has_leader",
            GAUGE,
            "1 if the cluster has a leader, otherwise 0.",
            u8::from(leader.is_some()),
        );
        let is_leader = u8::from(leader.is_some() && leader == *member);
        self.one("kvd_cluster_leads", GAUGE, "1 if this member is the leader, otherwise 0.", is_leader);
        self.one("kvd_cluster_term", GAUGE, "Current Raft term.", term);

        let others = || members.iter().filter(|other| Some(other.id) != *member);
        self.each(
            "kvd_cluster_behind_entries",
            "Number of log entries by which a member lags behind the leader. Reported by the leader only.",
            others().filter_map(|other| Some((other.id, other.behind? as f64))),
        );
        self.each(
            "kvd_cluster_silent_seconds",
            "Time since the last contact with a member. Reported by the leader \
             only.",
            others().filter_map(|other| Some((other.id, Duration::from_millis(other.heard_ms?).as_secs_f64()))),
        );
        self.each(
            "kvd_cluster_clock_ahead_seconds",
            "How far another member's clock is ahead of this member's \
             clock.",
            others().filter_map(|other| Some((other.id, other.clock_ahead_ms? as f64 / 1_000.0))),
        );
    }

    /// Writes the cluster health metrics. Alarms are counted per code and member, so the number of time series does not
    /// grow with the number of partitions.
    fn health(&mut self, HealthAnswer { healthy, copies, tolerated_failures, alarms, .. }: &HealthAnswer) {
        self.one("kvd_cluster_healthy", GAUGE, "1 if the cluster has no alarms, otherwise 0.", u8::from(*healthy));
        self.one("kvd_cluster_copies", GAUGE, "Fewest up-to-date, reachable voters in any Raft group.", copies);
        let help = "Members that can still fail before a Raft group loses its quorum.";
        self.one("kvd_cluster_tolerated_failures", GAUGE, help, tolerated_failures);

        let mut counts = BTreeMap::<_, u64>::new();
        for alarm in alarms {
            *counts.entry((&alarm.code, alarm.member)).or_default() += 1;
        }
        if !counts.is_empty() {
            self.family("kvd_cluster_alarms", GAUGE, "Number of Raft groups that raise this alarm for this member.");
        }
        for ((code, member), count) in counts {
            let member = member.map(|member| member.to_string()).unwrap_or_default();
            self.sample("kvd_cluster_alarms", &[("code", code), ("member", &member)], count);
        }
    }

    /// Writes the partition metrics as seen from this node.
    fn partitions(&mut self, PartitionsAnswer { partitions, .. }: &PartitionsAnswer) {
        self.one("kvd_partitions", GAUGE, "Number of partitions.", partitions.len());
        let leaderless = partitions.iter().filter(|partition| partition.leader.is_none()).count();
        self.one("kvd_partitions_without_leader", GAUGE, "Number of partitions without a leader.", leaderless);
        let missing: usize = partitions.iter().map(|partition| partition.missing()).sum();
        self.one("kvd_replicas_missing", GAUGE, "Number of replicas that still need to be copied.", missing);
    }

    /// Writes a gauge with one sample per member, or nothing if there are no samples.
    fn each(&mut self, name: &str, help: &str, values: impl Iterator<Item = (u64, f64)>) {
        let mut values = values.peekable();
        if values.peek().is_some() {
            self.family(name, GAUGE, help);
        }
        for (member, value) in values {
            self.sample(name, &[("member", &member.to_string())], value);
        }
    }

    /// Writes the HELP and TYPE lines of a metric.
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}"));
    }

    /// Writes a sample. Label values are not escaped, because they never come from clients.
    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        if labels.is_empty() {
            return self.line(format_args!("{name} {value}"));
        }
        let labels: Vec<String> = labels.iter().map(|(label, value)| format!("{label}=\"{value}\"")).collect();
        self.line(format_args!("{name}{{{}}} {value}", labels.join(",")));
    }

    fn one(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, &[], value);
    }

    fn some(&mut self, name: &str, kind: &str, help: &str, value: Option<u64>) {
        if let Some(value) = value {
            self.one(name, kind, help, value);
        }
    }

    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        writeln!(self.0, "{line}").expect("writing to a String cannot fail");
    }
}
