//! The figures of `/v1/stats` as Prometheus reads them: one table of names, kinds and what they mean. Knows nothing of where the
//! figures come from.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::time::Duration;

use super::body::{ClusterAnswer, DatabaseStats, HealthAnswer, PartitionsAnswer, StatsAnswer};

/// The media type of the text.
///
/// # Source
/// Prometheus, "Exposition formats", text format 0.0.4.
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The members and the health of a cluster, and its partitions if it has any. `None` on a standalone server.
pub(super) type OfCluster<'a> = Option<(&'a ClusterAnswer, &'a HealthAnswer, Option<&'a PartitionsAnswer>)>;

/// The whole text. A figure that the server does not have is left out, never 0.
pub(super) fn text(version: &str, stats: &StatsAnswer, cluster: OfCluster<'_>) -> String {
    let mut text = Text(String::with_capacity(8 << 10));
    let seconds = |ms| Duration::from_millis(ms).as_secs_f64();

    let policy = &stats.durability.policy;
    text.family("kvd_build_info", GAUGE, "The version, and what becomes of the data; always 1.");
    text.sample("kvd_build_info", &[("version", version), ("policy", policy)], 1);
    text.one("kvd_uptime_seconds", GAUGE, "Time since the process started.", stats.uptime_s);

    text.one("kvd_keys", GAUGE, "Keys that have a value.", stats.keys);
    text.one("kvd_expiring_keys", GAUGE, "Keys that have an expiry.", stats.expires);
    text.one("kvd_key_bytes", GAUGE, "Sum of the lengths of all keys that have a value.", stats.key_bytes);
    text.one("kvd_value_bytes", GAUGE, "Sum of the lengths of all current values.", stats.value_bytes);
    text.one("kvd_revision", GAUGE, "The newest commit.", stats.revision);
    text.databases(stats);

    let ops = &stats.ops;
    text.family("kvd_operations_total", COUNTER, "Keys that were read, given a value, or named in deletes.");
    for (op, count) in [("get", ops.get), ("set", ops.set), ("delete", ops.delete)] {
        text.sample("kvd_operations_total", &[("op", op)], count);
    }
    text.one("kvd_get_hits_total", COUNTER, "Gets that found a value.", stats.hits);
    text.one("kvd_get_misses_total", COUNTER, "Gets that found none.", stats.misses);
    text.one("kvd_delete_misses_total", COUNTER, "Deletes of keys that had no value.", stats.delete_misses);
    text.one("kvd_rejected_total", COUNTER, "Keys of writes that were refused.", stats.rejected);
    text.one("kvd_expired_total", COUNTER, "Keys removed because their time was over.", stats.expired);
    text.one("kvd_evicted_total", COUNTER, "Keys removed to make room.", stats.evicted);
    let lag = seconds(stats.expiry_lag_ms);
    text.one("kvd_expiry_lag_seconds", GAUGE, "How late the last removals of expired keys were.", lag);

    let memory = &stats.memory;
    text.one("kvd_memory_used_bytes", GAUGE, "What the store takes.", memory.used);
    text.some("kvd_memory_limit_bytes", GAUGE, "What the store may take.", memory.limit);
    text.one("kvd_memory_index_bytes", GAUGE, "Of the memory used, the index.", memory.index);
    text.one("kvd_memory_history_bytes", GAUGE, "Of the memory used, versions beside the newest.", memory.history);
    text.one("kvd_memory_retired_bytes", GAUGE, "Of the memory used, what waits for its readers.", memory.retired);
    text.one("kvd_memory_buffers_bytes", GAUGE, "Of the memory used, bodies and commits on their way.", memory.buffers);
    text.some("process_resident_memory_bytes", GAUGE, "Resident memory size in bytes.", memory.rss);

    text.one("kvd_connections", GAUGE, "Open connections.", stats.connections);
    let failures = stats.auth_failures;
    text.one("kvd_auth_failures_total", COUNTER, "Requests with a missing or wrong token.", failures);
    let expires = stats.certificate_expires_s;
    text.some("kvd_certificate_expires_seconds", GAUGE, "When the certificate for TLS ends, since 1970.", expires);
    text.one("kvd_transactions", GAUGE, "Open transactions.", stats.transactions);
    text.one("kvd_watches", GAUGE, "Open watches.", stats.watch.watches);
    text.one("kvd_watches_lagged_total", COUNTER, "Watches that were too slow and were ended.", stats.watch.lagged);
    text.one("kvd_watch_retained_bytes", GAUGE, "Commits that are kept for watches.", stats.watch.retained_bytes);

    let durability = &stats.durability;
    text.some("kvd_durable_revision", GAUGE, "The newest commit that is on disk.", durability.revision_durable);
    text.some("kvd_snapshot_revision", GAUGE, "The commit of the newest snapshot.", durability.snapshot_revision);
    text.one("kvd_journal_bytes", GAUGE, "What a start would replay of the journal.", durability.journal_bytes);
    text.one("kvd_loaded_keys", GAUGE, "Keys that were there when the server started.", durability.loaded_keys);
    text.one("kvd_loaded_bytes", GAUGE, "Bytes of those keys and their values.", durability.loaded_bytes);
    let is_failed = u8::from(durability.error.is_some());
    text.one("kvd_disk_failed", GAUGE, "1 when the disk has failed or is full, else 0.", is_failed);
    if let Some((cluster, health, partitions)) = cluster {
        text.cluster(cluster);
        text.health(health);
        partitions.into_iter().for_each(|partitions| text.partitions(partitions));
    }
    text.0
}

const GAUGE: &str = "gauge";
const COUNTER: &str = "counter";

struct Text(String);

impl Text {
    /// Each database other than 0 that has keys.
    fn databases(&mut self, stats: &StatsAnswer) {
        if stats.databases.is_empty() {
            return;
        }
        let mut each = |name, help, figure: fn(&DatabaseStats) -> u64| {
            self.family(name, GAUGE, help);
            for (number, database) in &stats.databases {
                self.sample(name, &[("db", &number.to_string())], figure(database));
            }
        };
        each("kvd_database_keys", "Keys of a database other than 0.", |database| database.keys);
        each("kvd_database_expiring_keys", "Its keys that have an expiry.", |database| database.expires);
        each("kvd_database_key_bytes", "Sum of the lengths of its keys.", |database| database.key_bytes);
        each("kvd_database_value_bytes", "Sum of the lengths of its values.", |database| database.value_bytes);
    }

    /// What one member knows of its cluster.
    fn cluster(&mut self, ClusterAnswer { member, members, term }: &ClusterAnswer) {
        let leader = members.iter().find(|member| member.role == "leader").map(|leader| leader.id);
        self.one("kvd_cluster_members", GAUGE, "Members of the cluster.", members.len());
        self.one("kvd_cluster_has_leader", GAUGE, "1 when a member leads, else 0.", u8::from(leader.is_some()));
        let leads = u8::from(leader.is_some() && leader == *member);
        self.one("kvd_cluster_leads", GAUGE, "1 when this member leads, else 0.", leads);
        self.one("kvd_cluster_term", COUNTER, "Votes on who leads.", term);
        let others = || members.iter().filter(|other| Some(other.id) != *member);
        self.each("kvd_cluster_behind_entries", "Entries of the log that a member lacks; of the leader alone.", {
            others().filter_map(|other| Some((other.id, other.behind? as f64)))
        });
        self.each("kvd_cluster_silent_seconds", "Since a member was heard of; of the leader alone.", {
            others().filter_map(|other| Some((other.id, Duration::from_millis(other.heard_ms?).as_secs_f64())))
        });
        self.each("kvd_cluster_clock_ahead_seconds", "How far a member's clock is ahead of this one's.", {
            others().filter_map(|other| Some((other.id, other.clock_ahead_ms? as f64 / 1_000.0)))
        });
    }

    /// Alarms are counted per code and member, so the number of series does not grow with the number of partitions.
    fn health(&mut self, HealthAnswer { healthy, copies, tolerated_failures, alarms }: &HealthAnswer) {
        self.one("kvd_cluster_healthy", GAUGE, "1 when the cluster has no alarm, else 0.", u8::from(*healthy));
        self.one("kvd_cluster_copies", GAUGE, "Up-to-date, reachable voters in the weakest Raft group.", copies);
        let help = "Members that can still fail before a Raft group loses its quorum.";
        self.one("kvd_cluster_tolerated_failures", GAUGE, help, tolerated_failures);
        let mut counts = BTreeMap::<_, u64>::new();
        alarms.iter().for_each(|alarm| *counts.entry((&alarm.code, alarm.member)).or_default() += 1);
        if !counts.is_empty() {
            self.family("kvd_cluster_alarms", GAUGE, "Raft groups with this alarm about this member.");
        }
        for ((code, member), count) in counts {
            let member = member.map(|member| member.to_string()).unwrap_or_default();
            self.sample("kvd_cluster_alarms", &[("code", code), ("member", &member)], count);
        }
    }

    /// What one node knows of all partitions.
    fn partitions(&mut self, PartitionsAnswer { partitions, .. }: &PartitionsAnswer) {
        self.one("kvd_partitions", GAUGE, "Partitions of the store.", partitions.len());
        let unled = partitions.iter().filter(|one| one.leader.is_none()).count();
        self.one("kvd_partitions_without_leader", GAUGE, "Partitions that no node leads.", unled);
        let missing: usize = partitions.iter().map(|one| one.missing()).sum();
        self.one("kvd_replicas_missing", GAUGE, "Replicas that have yet to be copied.", missing);
    }

    /// A figure of each member, if there is any.
    fn each(&mut self, name: &str, help: &str, figures: impl Iterator<Item = (u64, f64)>) {
        let mut figures = figures.peekable();
        if figures.peek().is_some() {
            self.family(name, GAUGE, help);
        }
        for (member, figure) in figures {
            self.sample(name, &[("member", &member.to_string())], figure);
        }
    }

    /// Says what the samples that follow are.
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}"));
    }

    /// Labels' values are our own words, without anything to be escaped.
    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let labels: Vec<String> = labels.iter().map(|(label, value)| format!("{label}=\"{value}\"")).collect();
        self.line(format_args!("{name}{{{}}} {value}", labels.join(",")));
    }

    fn one(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.line(format_args!("{name} {value}"));
    }

    fn some(&mut self, name: &str, kind: &str, help: &str, value: Option<u64>) {
        if let Some(value) = value {
            self.one(name, kind, help, value);
        }
    }

    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        writeln!(self.0, "{line}").expect("a string takes everything");
    }
}
