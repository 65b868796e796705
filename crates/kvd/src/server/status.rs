//! Builds the responses of /v1/stats, /v1/info and the readiness probe.

use std::borrow::Cow;
use std::fs;

use kvd_cluster::Leader;
use kvd_engine::{Engine, MemoryPolicy, Pause};
use kvd_types::{Database, Databases};
use kvd_wire::rest::body::{
    ClockStats, DatabaseStats, DurabilityStats, InfoAnswer, InfoLimits, MemoryStats, OperationStats, StatsAnswer,
    WatchStats,
};
use kvd_wire::rest::problem::Problem;

use super::member::Member;
use super::state::{ServerState, State};
use super::store::Opened;

/// Returns the storage problem that makes a running server not ready, if any.
fn storage_problem(engine: &Engine) -> Option<Problem> {
    let durability = engine.durability()?;
    match (durability.failure, durability.pause) {
        // `kvd stop` does not stop a server that reports this problem.
        (Some(reason), _) | (None, Some(Pause::Unwritten(reason))) => Some(Problem::journal_failed(reason)),
        (None, Some(Pause::System(reason))) => Some(Problem::shortage(reason)),
        (None, Some(Pause::Space(reason))) => Some(Problem::no_room(Some(reason))),
        (None, None) => durability.is_full.then(|| Problem::no_room(None)),
    }
}

/// Returns the local storage problem or cluster alarm that makes this store not ready, if any. Faults of other members
/// are ignored, because otherwise one failure would make a load balancer drop the whole cluster.
fn own_problem(engine: &Engine, member: Option<&Member>) -> Option<Problem> {
    storage_problem(engine).or_else(|| Some(Problem::unhealthy(member?.cluster().own_alarm()?.detail)))
}

/// Checks whether the server is ready, which needs no authentication. A ready server may still return a warning.
pub(super) fn readiness(shared: &ServerState) -> Result<Option<String>, Problem> {
    match shared.state() {
        State::Ready => {
            if let Some(problem) = own_problem(shared.resources.engine()?, shared.member()) {
                return Err(problem);
            }
            for replica in shared.node().map(|node| node.replicas()).unwrap_or_default() {
                if let Some(problem) = own_problem(replica.engine(), Some(replica.member())) {
                    let detail = format!("partition {}: {}", replica.number, problem.detail());
                    return Err(problem.with_detail(detail));
                }
            }
            if shared.member().is_some_and(|member| member.leader() == Leader::Unknown) {
                return Err(Problem::no_leader());
            }
            Ok(shared.resources.opened().clock_behind())
        }
        State::Loading => Err(Problem::loading(shared.resources.progress())),
        State::Stopping => Err(Problem::stopping()),
    }
}

pub(super) fn stats(shared: &ServerState, engine: &Engine) -> StatsAnswer {
    let stats = engine.stats();
    let (operations, totals) = (&stats.operations, &stats.totals);
    let others = Database::all().zip(&stats.databases).skip(1).filter(|(_, held)| held.keys > 0);
    let databases = others.map(|(database, held)| {
        let (keys, expires, key_bytes, value_bytes) = (held.keys, held.expires, held.key_bytes, held.value_bytes);
        (database.number(), DatabaseStats { keys, expires, key_bytes, value_bytes })
    });
    StatsAnswer {
        keys: totals.keys,
        expires: totals.expiring,
        value_bytes: totals.value_bytes,
        key_bytes: totals.key_bytes,
        ops: OperationStats {
            get: operations.gets(),
            set: operations.sets,
            delete: operations.deletes,
            total: operations.total(),
        },
        hits: operations.hits,
        misses: operations.misses,
        delete_misses: operations.delete_misses,
        rejected: operations.rejected,
        expired: operations.expired,
        evicted: operations.evicted,
        expiry_lag_ms: shared.expiry_lag_ms(),
        memory: MemoryStats {
            used: totals.memory_bytes(),
            limit: engine.memory_limit().map(|(max, _)| max),
            index: totals.index_bytes,
            history: totals.history_bytes,
            retired: totals.retired_bytes,
            buffers: totals.buffer_bytes + totals.watch_bytes,
            rss: resident_bytes(),
        },
        connections: shared.connections_open() as u64,
        transactions: shared.resources.transactions.open() as u64,
        watch: WatchStats {
            watches: stats.watching.watches,
            lagged: stats.watching.lagged,
            retained_bytes: totals.watch_bytes,
        },
        auth_failures: shared.failures.count(),
        certificate_expires_s: shared.tls.newest().as_ref().as_ref().map(|tls| tls.expires_s),
        uptime_s: shared.started.elapsed().as_secs(),
        revision: stats.revision.0,
        durability: durability(shared, engine),
        clock: clock(shared.resources.opened()),
        databases: databases.collect(),
    }
}

/// Returns the databases that have keys.
pub(super) fn used_databases(engine: &Engine) -> Databases {
    let held = engine.stats().databases;
    Database::all().filter(|database| held[database.index()].keys > 0).collect()
}

fn clock(opened: &Opened) -> ClockStats {
    ClockStats { set_ms: opened.engine.now().offset_ms, warning: opened.clock_behind() }
}

fn durability(shared: &ServerState, engine: &Engine) -> DurabilityStats {
    let mut stats = DurabilityStats { policy: shared.policy().into(), ..DurabilityStats::default() };
    if let Some(durability) = engine.durability() {
        let loaded = shared.resources.opened().loaded;
        (stats.loaded_keys, stats.loaded_bytes) = (loaded.keys, loaded.bytes);
        stats.revision_durable = Some(durability.durable.0);
        stats.journal_bytes = durability.journal_bytes;
        stats.snapshot_revision = durability.snapshot.map(|revision| revision.0);
        let no_snapshot = || shared.resources.snapshots.last().failure.map(|failure| format!("no snapshot: {failure}"));
        stats.error = storage_problem(engine).map(|problem| problem.detail().to_owned()).or_else(no_snapshot);
    }
    stats
}

/// Returns the policy's name in the configuration file.
fn policy_name(policy: MemoryPolicy) -> &'static str {
    match policy {
        MemoryPolicy::Reject => "reject",
        MemoryPolicy::Evict => "evict",
    }
}

pub(super) fn info(shared: &ServerState, engine: &Engine) -> InfoAnswer {
    let limit = engine.memory_limit();
    InfoAnswer {
        version: env!("CARGO_PKG_VERSION").into(),
        api: 1,
        epoch: engine.epoch().to_string(),
        revision: shared.node().map_or(engine.revision().0, |node| node.revision()),
        limits: InfoLimits {
            inbound_bytes_max: shared.inbound.bytes_max() as u64,
            history_versions: engine.history_versions() as u64,
            memory_bytes_max: limit.map(|(max, _)| max),
            memory_policy: limit.map(|(_, policy)| policy_name(policy).into()),
            ..InfoLimits::from(&shared.limits)
        },
        default_ttl_ms: shared.default_ttl_ms,
        features: features(shared, engine),
        uptime_s: shared.started.elapsed().as_secs(),
    }
}

/// Returns the features enabled in this configuration.
fn features(shared: &ServerState, engine: &Engine) -> Vec<Cow<'static, str>> {
    let history = (engine.history_versions() > 0).then_some("history");
    let always = ["batch", "cbor", "conditions", "list", "range", "transactions", "ttl", "watch"];
    always.into_iter().chain(history).chain(shared.node().map(|_| "partitions")).map(Cow::Borrowed).collect()
}

/// Returns the process's resident set size. Only available on Linux.
fn resident_bytes() -> Option<u64> {
    let statm = fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}
