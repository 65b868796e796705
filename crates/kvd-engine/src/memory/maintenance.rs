//! Frees memory outside of a client's write: in the background, and on followers, which never refuse a commit.

use crate::memory::limit::{
    drop_caches, in_flight_bytes_max, is_pool_nearly_full, is_pool_overdrawn, is_refusing, is_replicated, revoke_reader,
};
use crate::memory::pool::PoolAccount;
use crate::memory::usage::{Memory, clean_up};
use crate::memory::{evict, version_gc};
use crate::store::{Engine, EngineState, Worker};
use crate::{ordering, rehash};

/// The number of buckets rehashed in one maintenance slice.
const MOVED_AT_ONCE: usize = 1_024;

impl Engine {
    /// Frees the memory that a follower can do without, if it is above its limit. Call this after applying commits, which are
    /// never refused. Each step that can take tens of milliseconds is passed to `run_slow_step`.
    pub fn limit_follower_memory(&self, worker: &mut Worker, run_slow_step: impl Fn(&mut dyn FnMut() -> bool) -> bool) {
        let store = self.store(worker);
        if store.memory_max.get() != u64::MAX {
            // Large values that were replaced otherwise wait for maintenance, which does not run while a member replays its log.
            while has_excess_garbage(store, worker) && run_slow_step(&mut || clean_up(store, worker)) {}

            while shed(store, worker) {
                run_slow_step(&mut || clean_up(store, worker));
            }
        }
    }

    /// Returns whether commits are being delayed, so that the freeing of memory can keep up.
    pub fn is_throttled(&self) -> bool {
        self.parts().heap.write_rate().is_some()
    }
}

/// Returns whether the store is full, and a significant part of its memory is only waiting to be freed.
fn has_excess_garbage(store: &EngineState, worker: &mut Worker) -> bool {
    store.collector.retired_bytes() > in_flight_bytes_max(store)
        && Memory::of(store, &mut worker.reader).free_bytes() == 0
}

/// Frees some memory that no write of this store would ask for, because the store is a follower or because other stores of its
/// pool need the memory. Returns whether it freed any.
fn shed(store: &EngineState, worker: &mut Worker) -> bool {
    let memory = Memory::of(store, &mut worker.reader);
    let excess = excess_bytes(&memory);
    let is_needed = excess > 0 || is_pool_nearly_full(store) && !store.eviction.evicts_any_key();
    if is_needed
        && (store.changes.shrink() || version_gc::forget_some(store, worker) || ordering::release_memory(store, worker))
    {
        return true;
    }
    excess > in_flight_bytes_max(store) && (drop_caches(store, worker) || revoke_reader(store, &memory))
}

/// Drops some history of deleted keys if the store is above its limit, and returns whether it dropped any. A restart restores
/// that history, even where an eviction had dropped it.
fn forget_excess_history(store: &EngineState, worker: &mut Worker) -> bool {
    if store.history.deleted() == 0 {
        return false;
    }
    excess_bytes(&Memory::of(store, &mut worker.reader)) > 0 && version_gc::forget_some(store, worker)
}

/// Returns how far a store is above its limit, without the memory that is about to be freed.
fn excess_bytes(memory: &Memory) -> u64 {
    (memory.used - memory.retired - memory.queue).saturating_sub(memory.max)
}

/// Evicts keys if old versions keep the store above its limit, which background eviction disregards. This does not wait for
/// replication, because one thread maintains all stores of the pool.
fn evict_for_old_versions(store: &EngineState, worker: &mut Worker) {
    if store.sequencer.follows() || store.sequencer.visible() < store.sequencer.last() {
        return;
    }

    let memory = Memory::of(store, &mut worker.reader);
    let excess = excess_bytes(&memory);
    if excess > 0 && !revoke_reader(store, &memory) {
        // An evicted key also frees its history. Client writes report any error.
        let _ = evict::at_least(store, worker, excess / 2);
    }
}

/// Runs one slice of background rehashing, eviction and cleanup. Returns whether more work remains.
pub(crate) fn maintain(store: &EngineState, worker: &mut Worker) -> bool {
    let shed_request = store.pool.as_ref().map_or(0, PoolAccount::newest_shed_request);
    let free_excess = if is_replicated(store) || store.pool.is_some() { shed } else { forget_excess_history };

    store.recent_strings.trim(&store.changes);
    let more_to_move = rehash::move_some(store, worker, MOVED_AT_ONCE);
    let more_to_evict = evict::evict_in_background(store, worker);
    let more_to_free = clean_up(store, worker) || free_excess(store, worker);

    if !more_to_free && !more_to_evict && is_pool_overdrawn(store) {
        evict_for_old_versions(store, worker);
    }

    let memory = Memory::of(store, &mut worker.reader);
    store.recent_strings.note_free_memory(memory.free_bytes(), &store.changes);
    // Forget a refusal whose cause has gone, even if nobody asks for the status.
    is_refusing(store, &memory);

    if let Some(pool) = store.pool.as_ref().filter(|_| !more_to_free && store.check_open().is_ok()) {
        pool.note_shed(shed_request);
    }
    more_to_free || more_to_move || more_to_evict
}
