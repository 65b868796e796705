//! Adds what the store does not know to its statistics and information: the state of the process.

use std::borrow::Cow;
use std::convert::Infallible;
use std::sync::atomic::Ordering;

use kvd_cluster::{Cluster, lease_reads};
use kvd_engine::MemoryPolicy;
use kvd_rest::body::{ClientMemoryStats, InfoAnswer, InfoLimits, MemoryHolder, StatsAnswer};
use kvd_rest::metrics::{Buckets, LeaseMetrics, OperationTimings, Timings};
use kvd_store::timing::{Distribution, FSYNCS, OVERLAPPING_BATCHES, RAFT_COMMITS, SNAPSHOTS};
use kvd_store::{Access, Backend, CLIENTS, PEERS, Principal, TRANSACTIONS, every};

use crate::activity::{INTERVAL, Protocol};
use crate::net::closings;
use crate::net::holders::Holder;
use crate::state::ServerState;

/// Fills in the fields that describe the process.
pub(crate) fn with_process(server: &ServerState, mut stats: StatsAnswer) -> StatsAnswer {
    stats.memory.rss = Some(kvd_store::resident_memory().bytes);
    stats.connections = server.connections_open() as u64;
    stats.auth_failures = server.auth.failures.count();
    stats.certificate_expires_s = server.tls.load().as_ref().map(|tls| tls.expires_s);
    stats.uptime_s = server.started.elapsed().as_secs();
    stats
}

/// Returns the memory that clients hold. Only an admin sees their addresses.
pub(crate) fn client_memory(server: &ServerState, principal: &Principal) -> ClientMemoryStats {
    let [connections, forwarded, transactions] = [&CLIENTS, &PEERS, &TRANSACTIONS].map(|budget| budget.stats());
    let is_admin = principal.check_permission(&Access::Settings).is_ok();
    let describe = |holder: Holder| {
        let mut described = MemoryHolder::default();
        described.client = holder.address.filter(|_| is_admin).map(|address| address.to_string());
        described.bytes = holder.bytes as u64;
        described
    };

    let mut stats = ClientMemoryStats::default();
    stats.budget_bytes = connections.shared_bytes as u64;
    stats.connection_bytes = connections.held_bytes as u64;
    stats.forwarded_bytes = forwarded.held_bytes as u64;
    stats.transaction_bytes = transactions.held_bytes as u64;
    stats.message_bytes = server.channels.subscription_bytes.bytes() + server.channels.mailboxes.message_bytes.bytes();
    stats.waiting = (connections.waiting + forwarded.waiting + transactions.waiting) as u64;
    stats.waits = connections.waits + forwarded.waits + transactions.waits;
    stats.closed = connections.closed_clients;
    stats.largest = server.holders.largest().into_iter().map(describe).collect();
    stats
}

/// Adds a sample to the server's history once a second. This runs on the main thread, so it delays no request.
pub(crate) async fn take_samples(server: &ServerState, backend: &Backend) -> Infallible {
    let mut ticks = every(INTERVAL);
    loop {
        ticks.tick().await;
        let mut stats = backend.local_stats();
        stats.connections = server.connections_open() as u64;
        server.activity.end_interval(&stats);
    }
}

/// Returns the request counts and the histograms for `/metrics`.
pub(crate) fn timings(server: &ServerState, backend: &Backend) -> Timings {
    let buckets = |durations: &Distribution| Buckets {
        cumulative: durations.by_powers_of_two().collect(),
        count: durations.count(),
        sum_us: durations.sum_us(),
    };

    let totals = server.activity.totals();
    let is_durable = server.config.durability.is_some();
    let operations = totals.operations.iter().map(|(operation, total)| OperationTimings {
        protocol: operation.protocol().name(),
        operation: operation.name(),
        requests: total.requests,
        durations: buckets(&total.durations),
    });

    Timings {
        operations: operations.collect(),
        errors: Protocol::ALL.map(|protocol| (protocol.name(), totals.errors(protocol))).into(),
        closings: closings::totals(),
        fsyncs: is_durable.then(|| buckets(&FSYNCS.read())),
        raft_commits: backend.member().map(|_| buckets(&RAFT_COMMITS.read())),
        // Relaxed: the count is only a statistic.
        overlapping_batches: backend.member().map(|_| OVERLAPPING_BATCHES.load(Ordering::Relaxed)),
        leases: backend.member().map(|member| lease_metrics(member.cluster())),
        snapshots: is_durable.then(|| buckets(&SNAPSHOTS.read())),
    }
}

fn lease_metrics(cluster: &Cluster) -> LeaseMetrics {
    let [covered_reads, other_reads] = lease_reads();
    LeaseMetrics { covered_reads, other_reads, waits: cluster.lease_waits() }
}

/// Builds the response to `GET /v1/info`.
pub(crate) fn info(server: &ServerState, backend: &Backend) -> InfoAnswer {
    let store = backend.info();
    let always = ["batch", "cbor", "conditions", "list", "range", "transactions", "ttl", "watch"];
    let optional =
        [(store.history_versions > 0).then_some("history"), backend.is_partitioned().then_some("partitions")];

    let mut limits = InfoLimits::from(&server.config.limits);
    limits.inbound_bytes_max = server.request_bytes_max() as u64;
    limits.history_versions = store.history_versions as u64;
    limits.memory_bytes_max = store.memory_bytes_max;
    limits.memory_policy = store.memory_bytes_max.map(|_| policy_name(store.memory_policy).into());

    let mut info = InfoAnswer::default();
    info.version = env!("CARGO_PKG_VERSION").into();
    info.api = 1;
    info.epoch = store.epoch.to_string();
    info.revision = store.revision;
    info.limits = limits;
    info.default_ttl_ms = server.config.default_ttl_ms;
    info.features = always.into_iter().chain(optional.into_iter().flatten()).map(Cow::Borrowed).collect();
    info.uptime_s = server.started.elapsed().as_secs();
    info
}

/// Returns the policy's name in the configuration file.
fn policy_name(policy: MemoryPolicy) -> &'static str {
    match policy {
        MemoryPolicy::Reject => "reject",
        MemoryPolicy::Evict => "evict",
        MemoryPolicy::Volatile => "volatile",
    }
}
