//! The state of a local store that all threads share. A standalone server or a cluster member has one. A node has one for
//! each of its replicas, and one without keys for the node group.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvd_config::{Config, Memory};
use kvd_engine::{Buffers, DiskBudget, Engine, Pause};
use kvd_rest::body::{DatabaseStats, DurabilityStats, StatsAnswer};
use kvd_types::{Command, Database, Databases, Limits, Now, Partitions, Revision};

use super::access_file::AccessFile;
use super::clock::{Clock, SKEW_WARNING_MS, STEP_MS, roughly};
use super::priority_lock::PriorityLock;
use super::settings::engine_policy;
use super::snapshot_requests::SnapshotRequests;
use super::tickets::Tickets;
use super::transactions::Transactions;
use super::wait_queue::WaitQueue;
use crate::access::uses_ttl;
use crate::error::StoreError;
use crate::libraries::Libraries;

/// The name of a cluster member's durability policy.
pub const CLUSTER: &str = "cluster";

/// A partition number and the store's partition count.
#[derive(Clone, Copy, Debug)]
pub struct Partition {
    pub number: u16,
    pub of: Partitions,
}

/// An opened engine, and the state that belongs to it.
pub struct Storage {
    pub engine: Engine,
    pub clock: Clock,
    /// The open interactive transactions.
    pub transactions: Arc<Transactions>,
    pub(crate) tickets: Tickets,
    pub(crate) wait_queue: WaitQueue,
    pub snapshots: SnapshotRequests,
    /// Shared by the replicas of a node.
    pub(crate) disk_budget: Arc<DiskBudget>,
    /// Held during a snapshot, so that the replicas of a node take snapshots one at a time.
    pub(crate) snapshot_lock: Arc<PriorityLock>,
    /// The memory outside the engine that counts towards its limit.
    pub buffers: Buffers,
    /// The limits of REST requests.
    pub limits: Limits,
    /// The TTL of keys that are set without one.
    pub default_ttl_ms: Option<u64>,
    /// The name of the durability policy.
    pub policy: &'static str,
    /// Set if this is a replica of a partition.
    pub partition: Option<Partition>,
    /// The system time of the last write before this start, in milliseconds since 1970. It is 0 for a new store.
    pub(crate) written_ms: u64,
    /// The number of keys that were loaded from disk, and the total size of those keys and their values.
    pub loaded: (u64, u64),
    /// The longest delay between a key's expiry and its removal during the last sweep, in milliseconds.
    pub(crate) expiry_lag_ms: AtomicU64,
    pub is_stopping: AtomicBool,
    pub(crate) access_file: AccessFile,
    /// Empty in a replica, whose node has the libraries.
    pub(crate) libraries: Arc<Libraries>,
}

impl Storage {
    /// Wraps an engine that has just been loaded.
    pub fn new(config: &Config, engine: Engine, clock: Clock, buffers: Buffers) -> Storage {
        // In a cluster, each leadership is a timeline.
        if !clock.is_shared {
            engine.begin_timeline(engine.revision(), fastrand::u32(..));
        }

        let totals = engine.stats().totals;
        let journal_bytes = config.durability.map_or(0, |durability| durability.snapshot_journal_bytes);
        Storage {
            policy: if clock.is_shared { CLUSTER } else { config.policy() },
            engine,
            clock,
            transactions: Arc::new(Transactions::new(&config.limits, config.memory.max, buffers.clone())),
            tickets: Tickets::default(),
            wait_queue: WaitQueue::default(),
            snapshots: SnapshotRequests::default(),
            disk_budget: Arc::new(DiskBudget::new(journal_bytes)),
            snapshot_lock: Arc::default(),
            buffers,
            limits: config.limits.clone(),
            default_ttl_ms: config.default_ttl_ms,
            partition: None,
            written_ms: 0,
            loaded: (totals.keys, totals.key_bytes + totals.value_bytes),
            expiry_lag_ms: AtomicU64::new(0),
            is_stopping: AtomicBool::new(false),
            access_file: AccessFile::default(),
            libraries: Arc::default(),
        }
    }

    /// Updates the store's time if any of these commands sets an expiry, or reports one without [`Storage::now`].
    #[inline]
    pub(crate) fn tick_for(&self, commands: &[Command<'_>]) {
        let needs_time = |command: &Command<'_>| match command {
            // The encoder computes TTLs from the store's time, while the transaction runs.
            Command::Transaction(transaction) if transaction.encoder.is_some() => true,
            command => uses_ttl(command, self.default_ttl_ms.is_some()),
        };
        if commands.iter().any(needs_time) {
            self.tick();
        }
    }

    /// Updates the store's time.
    pub fn tick(&self) {
        self.clock.tick(&self.engine);
    }

    /// Returns the store's current time, for responses that include expiry times.
    #[inline]
    pub fn now(&self) -> Now {
        let now = self.engine.now();
        // The store's time advances in steps and can be stale, so correct it. Ignore a lag of up to one step, so that
        // the response to a write shows the full TTL that it set.
        let elapsed_ms = if self.engine.has_expiries() && !self.clock.is_shared { self.clock.elapsed_ms() } else { 0 };
        if elapsed_ms > now.elapsed_ms + STEP_MS { Now { elapsed_ms, ..now } } else { now }
    }

    /// Returns the reply to TIME.
    pub(crate) fn system_time(&self) -> Duration {
        self.tick();
        // The store's own time stands still during a last attempt.
        self.clock.system_time_within(Now { elapsed_ms: self.clock.elapsed_ms(), ..self.engine.now() })
    }

    /// Returns a warning if the system clock is well behind the time of the last stored write.
    pub(crate) fn clock_behind(&self) -> Option<String> {
        let behind_ms = self.written_ms.saturating_sub(self.now().wall_ms());
        (behind_ms >= SKEW_WARNING_MS).then(|| {
            let behind = roughly(behind_ms);
            format!(
                "the system clock is {behind} behind the time of the last write, so it is wrong now or was wrong \
                 then. Check it, because keys expire by the system clock"
            )
        })
    }

    /// Applies a new memory limit and policy.
    pub fn set_memory(&self, memory: &Memory) {
        self.transactions.set_memory_bytes_max(memory.max);
        let before = self.engine.memory_limit().map_or(u64::MAX, |(max, _)| max);
        self.engine.set_memory_policy(engine_policy(memory.policy));
        self.engine.set_memory_limit(memory.bytes_max());
        if memory.bytes_max() < before {
            self.snapshots.limit_is_lowered();
        }
    }

    /// Ends the watches and the waits for snapshots, so that shutdown does not wait for them.
    pub fn begin_shutdown(&self) {
        self.is_stopping.store(true, Ordering::Release); // Release: pairs with the load in `is_stopping`
        self.engine.end_watches();
        self.snapshots.end_waiting();
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire) // Acquire: pairs with `begin_shutdown`
    }

    /// Records how late the last sweep removed expired keys.
    pub(crate) fn set_expiry_lag_ms(&self, lag_ms: u64) {
        self.expiry_lag_ms.store(lag_ms, Ordering::Relaxed); // Relaxed: the metric publishes no other data.
    }

    /// Requests a snapshot, and returns the ticket for [`Storage::wait_for_snapshot`].
    pub(crate) fn request_snapshot(&self) -> Result<u64, StoreError> {
        match self.engine.durability().ok_or(StoreError::InMemory)?.failure {
            Some(reason) => Err(StoreError::JournalFailed(reason)),
            None => Ok(self.snapshots.request()),
        }
    }

    /// Waits for a requested snapshot, and returns its revision.
    pub(crate) async fn wait_for_snapshot(&self, ticket: u64) -> Result<Revision, StoreError> {
        self.snapshots.wait_for_result(ticket).await.map_err(StoreError::SnapshotFailed)?;
        Ok(self.engine.durability().and_then(|durability| durability.snapshot).unwrap_or_default())
    }

    /// Returns the problem that keeps the journal from accepting writes, if any.
    pub(crate) fn journal_problem(&self) -> Option<StoreError> {
        let durability = self.engine.durability()?;
        match (durability.failure, durability.pause) {
            // `kvd stop` does not stop a server that reports this problem.
            (Some(reason), _) | (None, Some(Pause::Unwritten(reason))) => Some(StoreError::JournalFailed(reason)),
            (None, Some(Pause::System(reason))) => Some(StoreError::Shortage(reason)),
            (None, Some(Pause::Space(reason))) => Some(StoreError::DiskFull(Some(reason))),
            (None, None) => durability.is_full.then_some(StoreError::DiskFull(None)),
        }
    }

    /// Returns the databases that have keys.
    pub(crate) fn used_databases(&self) -> Databases {
        let totals = self.engine.stats().databases;
        Database::all().filter(|database| totals[database.index()].keys > 0).collect()
    }

    /// Returns the statistics of this store. The fields that describe the process are left empty.
    pub fn stats(&self) -> StatsAnswer {
        let engine = &self.engine;
        let stats = self.engine.stats();
        let operations = &stats.operations;
        let totals = &stats.totals;

        let others = Database::all().zip(&stats.databases).skip(1).filter(|(_, usage)| usage.keys > 0);
        let databases = others.map(|(database, usage)| {
            let mut size = DatabaseStats::default();
            size.keys = usage.keys;
            size.expires = usage.expires;
            size.key_bytes = usage.key_bytes;
            size.value_bytes = usage.value_bytes;
            (database.number(), size)
        });

        let mut answer = StatsAnswer::default();
        answer.keys = totals.keys;
        answer.expires = totals.expiring;
        answer.value_bytes = totals.value_bytes;
        answer.key_bytes = totals.key_bytes;
        answer.databases = databases.collect();

        answer.ops.get = operations.gets();
        answer.ops.set = operations.sets;
        answer.ops.delete = operations.deletes;
        answer.ops.total = operations.total();
        answer.hits = operations.hits;
        answer.misses = operations.misses;
        answer.delete_misses = operations.delete_misses;
        answer.rejected = operations.rejected;
        answer.expired = operations.expired;
        answer.evicted = operations.evicted;
        answer.expiry_lag_ms = self.expiry_lag_ms.load(Ordering::Relaxed); // Relaxed: the metric publishes no other data.

        answer.memory.used = totals.memory_bytes();
        answer.memory.limit = engine.memory_limit().map(|(max, _)| max);
        answer.memory.index = totals.index_bytes;
        answer.memory.history = totals.history_bytes;
        answer.memory.retired = totals.retired_bytes;
        answer.memory.buffers = totals.buffer_bytes + totals.watch_bytes;

        answer.transactions = self.transactions.open() as u64;
        answer.watch.watches = stats.watching.watches;
        answer.watch.lagged = stats.watching.lagged;
        answer.watch.retained_bytes = totals.watch_bytes;
        answer.revision = stats.revision.0;
        answer.durability = self.durability_stats();
        answer.clock.set_ms = engine.now().offset_ms;
        answer.clock.warning = self.clock_behind();
        answer
    }

    fn durability_stats(&self) -> DurabilityStats {
        let mut stats = DurabilityStats::default();
        stats.policy = self.policy.into();
        if let Some(durability) = self.engine.durability() {
            (stats.loaded_keys, stats.loaded_bytes) = self.loaded;
            // A member's journal counts log entries, and its commits become visible once a quorum has them on disk.
            let durable = if self.clock.is_shared { self.engine.revision() } else { durability.durable };
            stats.revision_durable = Some(durable.0);
            stats.journal_bytes = durability.journal_bytes;
            stats.snapshot_revision = durability.snapshot.map(|revision| revision.0);
            let no_snapshot = || self.snapshots.last().failure.map(|failure| format!("no snapshot: {failure}"));
            stats.error = self.journal_problem().map(|error| error.to_string()).or_else(no_snapshot);
        }
        stats
    }
}
