//! Decides when a database has an ordered index, and builds and maintains it.
//!
//! A listing asks for the index, and scans the hash index until the ordered index is ready. No result depends on
//! whether the ordered index exists. `index/ordered` explains how it stays consistent with concurrent commits.

use std::sync::Arc;

use kvd_tree::Tree;
use kvd_types::{Database, Revision};

use crate::config::OrderedIndexPolicy;
use crate::index::{At, Index, KeyLog, Newest, OrderedIndex, Reordered};
use crate::memory::usage::Memory;
use crate::rehash;
use crate::store::{Engine, EngineState, Worker};

/// The number of keys from which a listing makes a database build its index. A scan of fewer keys is cheap.
const KEYS_MIN: u64 = if cfg!(any(kvd_loom, kvd_shuttle)) { 1 } else { 512 };

/// The time without a listing after which an index is dropped.
const IDLE_MS: u64 = 3_600_000;

/// The size of the logs that may wait for the next listing to apply them.
const IDLE_LOG_BYTES: u64 = 2 << 10;

/// The estimated size of a key in the tree, in addition to its length.
const TREE_BYTES_PER_KEY: u64 = 8;

/// The memory needed to sort a key, in addition to its length.
const SORT_BYTES_PER_KEY: u64 = 64;

/// A build sorts the keys in at most this many runs. Each run rewrites most of the tree.
const RUNS_MAX: u64 = 16;

/// The size of a run, and the limit of the logs, unless the database is so large that it needs longer runs.
const RUN_BYTES_MIN: u64 = 16 << 20;

enum Task {
    Build,
    ApplyLogs,
    Free,
}

impl Engine {
    /// Returns whether [`maintain_ordered_indexes`](Engine::maintain_ordered_indexes) has enough to do to be worth a call.
    pub fn has_ordered_index_work(&self, worker: &mut Worker) -> bool {
        let store = self.store(worker);
        let is_worthwhile = |(task, ordered): (Task, Arc<OrderedIndex>)| match task {
            Task::ApplyLogs => ordered.log_bytes() > IDLE_LOG_BYTES,
            Task::Build | Task::Free => true,
        };
        store.indexes().any(|index| next_task(store, worker, index).is_some_and(is_worthwhile))
    }

    /// Builds the ordered indexes that are wanted, updates those that exist, and frees the others. Returns whether any
    /// index exists afterwards. Call this several times a second while there is work.
    ///
    /// A build takes seconds in a large store, and is abandoned when `continues` returns `false`. Only one thread may
    /// call this at a time.
    pub fn maintain_ordered_indexes(&self, worker: &mut Worker, continues: impl Fn() -> bool) -> bool {
        let store = self.store(worker);
        let mut exists = false;
        for index in store.indexes() {
            let Some((task, ordered)) = next_task(store, worker, index) else { continue };
            match task {
                Task::Build => build(store, worker, index, &ordered, &continues),
                Task::ApplyLogs => drop(ordered.current(true)),
                Task::Free => {
                    ordered.invalidate();
                    ordered.free();
                }
            }
            exists |= ordered.is_built();
        }
        exists
    }

    /// Returns whether a sorted listing of `database` at `revision` costs only its result. If not, asks for the index.
    pub fn has_ordered_index(&self, worker: &mut Worker, database: Database, revision: Revision) -> bool {
        let ordered = wanted(self.store(worker), worker, database, revision);
        ordered.is_built() && ordered.is_logging()
    }

    /// Returns the length of the longest key that the ordered index of `database` has held.
    pub fn longest_ordered_key(&self, worker: &mut Worker, database: Database) -> usize {
        self.store(worker).index_of(database).ordered(Newest, &worker.reader.pin()).longest_key()
    }
}

/// Returns the ordered index of the table at `revision`, and records that a listing wants it.
pub(crate) fn wanted(
    store: &EngineState,
    worker: &mut Worker,
    database: Database,
    revision: Revision,
) -> Arc<OrderedIndex> {
    let ordered = Arc::clone(store.index_of(database).ordered(At(revision), &worker.reader.pin()));
    ordered.want(store.sequencer.now().elapsed_ms);
    ordered
}

/// Drops the indexes that must yield their memory to writes. Returns whether there were any.
pub(crate) fn release_memory(store: &EngineState, worker: &mut Worker) -> bool {
    if store.ordered_index != OrderedIndexPolicy::Auto {
        return false;
    }
    let guard = worker.reader.pin();
    let used = store.indexes().map(|index| index.ordered(Newest, &guard)).filter(|ordered| ordered.is_logging());
    used.inspect(|ordered| ordered.invalidate()).count() > 0
}

fn next_task(store: &EngineState, worker: &mut Worker, index: &Index) -> Option<(Task, Arc<OrderedIndex>)> {
    let ordered = Arc::clone(index.ordered(Newest, &worker.reader.pin()));
    let is_recent = |wanted_at_ms: u64| store.sequencer.now().elapsed_ms < wanted_at_ms + IDLE_MS;
    let is_wanted = match store.ordered_index {
        OrderedIndexPolicy::Auto => ordered.wanted_at_ms().is_some_and(is_recent),
        OrderedIndexPolicy::Always => true,
        OrderedIndexPolicy::Never => false,
    };

    if ordered.is_built() {
        // Check the memory here too, because a follower applies commits without asking for memory.
        let is_kept = is_wanted && ordered.is_logging() && has_memory(store, worker, 0);
        let task = if is_kept { Task::ApplyLogs } else { Task::Free };
        return Some((task, ordered));
    }
    if !is_wanted {
        return None;
    }
    if is_worth_building(store, worker, index.database) {
        return Some((Task::Build, ordered));
    }

    // Cancel a request that cannot be granted, so that only another listing makes the index appear.
    ordered.invalidate();
    None
}

/// Returns whether the database is large enough, and the memory limit leaves room for twice the tree and one run.
fn is_worth_building(store: &EngineState, worker: &mut Worker, database: Database) -> bool {
    if store.ordered_index == OrderedIndexPolicy::Always {
        return true;
    }
    let (keys, key_bytes) = size_of_keys(store, database);
    let sort_bytes = key_bytes + keys * SORT_BYTES_PER_KEY;
    let needed = 2 * (key_bytes + keys * TREE_BYTES_PER_KEY) + sort_bytes.min(run_bytes(store, database));
    keys >= KEYS_MIN && has_memory(store, worker, needed)
}

/// Returns whether the ordered indexes may keep their memory and use `more_bytes` in addition.
fn has_memory(store: &EngineState, worker: &mut Worker, more_bytes: u64) -> bool {
    let memory = Memory::of(store, &mut worker.reader);
    store.ordered_index == OrderedIndexPolicy::Always
        || memory.used - memory.transient_bytes() + more_bytes <= memory.max - store.eviction.slack(memory.max)
}

/// Returns the number of keys in a database, and their total length.
fn size_of_keys(store: &EngineState, database: Database) -> (u64, u64) {
    let totals = store.sequencer.enter().databases()[database.index()];
    (totals.keys, totals.key_bytes)
}

fn run_bytes(store: &EngineState, database: Database) -> u64 {
    let (keys, key_bytes) = size_of_keys(store, database);
    RUN_BYTES_MIN.max((key_bytes + keys * SORT_BYTES_PER_KEY) / RUNS_MAX)
}

fn build(
    store: &EngineState,
    worker: &mut Worker,
    index: &Index,
    ordered: &Arc<OrderedIndex>,
    continues: impl Fn() -> bool,
) {
    let run_bytes = run_bytes(store, index.database);
    ordered.begin_build(run_bytes);
    match read_all_keys(store, worker, index, ordered, run_bytes, continues) {
        Some(tree) => ordered.end_build(tree),
        None => {
            ordered.invalidate();
            ordered.free();
        }
    }
}

/// Scans the table and inserts its keys in sorted runs. Returns `None` if the build was cancelled, or if the table was
/// cleared or rehashed.
///
/// The scan sees each bucket at a different time. That is harmless, because the logs hold every change since the build
/// began, and the logs are applied after each run.
fn read_all_keys(
    store: &EngineState,
    worker: &mut Worker,
    index: &Index,
    ordered: &Arc<OrderedIndex>,
    run_bytes: u64,
    continues: impl Fn() -> bool,
) -> Option<Tree> {
    // A scan needs all keys in one hash order, so finish any rehash first.
    rehash::move_all_at(store, worker, index.database, Newest);
    let is_keyed = index.is_keyed(Newest, &worker.reader.pin());

    let mut tree = Tree::default();
    let mut next = Some(0);
    while next.is_some() {
        let mut run = KeyLog::default();
        let mut sort_bytes = 0;
        while let Some(from) = next
            && run.bytes() + sort_bytes < run_bytes
        {
            if !ordered.is_logging() || !continues() {
                return None;
            }
            match index.scan_slots(ordered, (from, is_keyed), &mut run, &worker.reader.pin()) {
                Ok((keys, next_hash)) => {
                    sort_bytes += keys * SORT_BYTES_PER_KEY;
                    next = next_hash;
                }
                Err(Reordered) => return None,
            }
        }

        ordered.apply(&mut tree, &[run]);
        ordered.apply_logs(&mut tree, if next.is_some() { run_bytes } else { 0 });
    }
    Some(tree)
}
