//! Measures the memory that counts toward the limit, and frees memory that is no longer needed. `limit` enforces the
//! limit.

use kvd_journal::Error as JournalError;

use crate::memory::reclaim::Reader;
use crate::memory::version_gc;
use crate::request_thread;
use crate::store::{EngineState, Worker};
use crate::sync::yield_now;

/// The maximum number of keys whose old versions are collected in one cleanup slice.
const SETTLED_AT_ONCE: usize = 1_024;

/// The number of bytes of large objects that one cleanup step frees before it returns.
const FREED_AT_ONCE_BYTES: u64 = 16 << 20;

/// The edits of this size replace fewer nodes than one step of the memory account frees.
pub(crate) const EDIT_BYTES_PER_STEP: usize = 1 << 10;

/// During recovery, the store may exceed the memory limit by the limit divided by this number. A full store must be
/// able to restart, although its index size depends on insertion order. Writes are then rejected until memory is freed.
const LOADING_SHARE: u64 = 8;

/// A flush copies the small commits that are queued for the journal. The process has memory for a copy of this size beyond the
/// limit, and the rest of the copy counts towards the limit.
const UNCOUNTED_COPY_BYTES: u64 = 2 << 20;

/// The overhead of a record with a short key and value, in bytes.
pub(crate) const RECORD_HEADER_BYTES_MIN: u64 = 10;

/// Returns the most memory that recovery lets a store use under the memory limit `max`, in bytes.
pub fn tolerated_bytes(max: u64) -> u64 {
    max.saturating_add(max / LOADING_SHARE)
}

/// Checks that `needed` bytes of data may be loaded under the memory limit `max`.
pub(crate) fn check_loaded(needed: u64, max: u64) -> Result<(), JournalError> {
    if needed > tolerated_bytes(max) { Err(JournalError::MemoryFull { needed, max }) } else { Ok(()) }
}

/// Checks the data loaded so far against the memory limit, freeing what it can before it fails.
pub(crate) fn check_loading(store: &EngineState, worker: &mut Worker) -> Result<(), JournalError> {
    let max = store.memory_max.get();
    if max == u64::MAX {
        return Ok(());
    }

    loop {
        let memory = Memory::of(store, &mut worker.reader);
        if check_loaded(memory.used, max).is_ok() {
            return Ok(());
        }
        if clean_up(store, worker) {
            continue;
        }

        let unrounded = memory.used.saturating_sub(rounding_bytes_max(store, &memory));
        if check_loaded(unrounded, max).is_ok() {
            return Ok(());
        }
        if check_loaded(unrounded.saturating_sub(memory.retired), max).is_ok() {
            // Another recovery thread holds its pin for only a few keys, so the wait is short.
            yield_now();
            continue;
        }
        // Drop the history of deleted keys, as a write would. Replaying the journal may have restored history that had
        // been dropped.
        if !version_gc::forget_some(store, worker) && Memory::of(store, &mut worker.reader).used >= memory.used {
            return check_loaded(memory.used, max);
        }
    }
}

/// Returns an upper bound on the part of the used memory by which the allocator has rounded sizes up. Recovery tolerates it,
/// because older versions did not count it, and their full stores must open.
fn rounding_bytes_max(store: &EngineState, memory: &Memory) -> u64 {
    let totals = store.sequencer.enter().totals().0;
    let in_records = totals.record_bytes.saturating_sub(totals.inline_bytes + totals.keys * RECORD_HEADER_BYTES_MIN);
    in_records + totals.node_bytes / 5 + memory.held / 4
}

/// A breakdown of the memory in use, in bytes.
pub(crate) struct Memory {
    /// The most that the store may use now. In a pool, this depends on the other stores.
    pub(crate) max: u64,
    /// The total, which includes all later fields.
    pub(crate) used: u64,
    /// Old versions that are retained for readers and watches.
    pub(crate) held: u64,
    /// Unlinked objects that are waiting to be reclaimed.
    pub(crate) retired: u64,
    /// Commits that are queued for the journal, and the copy that a flush makes of a long queue.
    pub(crate) queue: u64,
    /// Memory that eviction cannot free, including `queue`.
    pub(crate) fixed: u64,
}

impl Memory {
    /// Measures the store, and publishes its size to its pool.
    pub(crate) fn of(store: &EngineState, reader: &mut Reader) -> Memory {
        let guard = reader.pin();
        let held = store.held_bytes(&guard) + store.recent_strings.plain_bytes();
        let retired = store.collector.retired_bytes();
        // A pool counts the commits for watches itself.
        let watched = if store.pool.is_some() { 0 } else { store.changes.bytes() };
        let keys = store.sequencer.used_bytes() + store.sequencer.node_bytes() + store.index_bytes(&guard);
        let queue = queue_bytes(store);
        let fixed = queue + store.buffers.limited_bytes() + watched + store.transactions_bytes();
        // The frequency sketch is not part of `fixed`, because it shrinks with the number of keys.
        let used = keys + store.eviction.bytes() + held + retired + fixed;

        let mut max = store.memory_max.get();
        if let Some(pool) = &store.pool {
            // Other stores must not evict keys or refuse writes because of memory that replication is about to free.
            pool.publish(used - retired - queue - if keeps_versions(store) { 0 } else { held });
            max = if store.eviction.evicts_any_key() { pool.cache_limit(max) } else { pool.limit() };
        }
        Memory { max, used, held, retired, queue, fixed }
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.max.saturating_sub(self.used)
    }

    /// Returns the bytes that will be freed without eviction, once readers finish and the journal is flushed.
    pub(crate) fn transient_bytes(&self) -> u64 {
        self.held + self.retired + self.queue
    }

    /// Returns the bytes that would remain after flushing the journal and evicting every key.
    pub(crate) fn permanent_bytes(&self) -> u64 {
        self.fixed - self.queue
    }
}

/// Returns the memory that the queued commits need until they have been flushed.
#[inline]
fn queue_bytes(store: &EngineState) -> u64 {
    let bytes = store.sequencer.queue_bytes();
    let is_copy_counted =
        bytes > UNCOUNTED_COPY_BYTES && store.durable.get().is_some_and(|journal| !journal.is_member());
    if is_copy_counted { 2 * bytes - UNCOUNTED_COPY_BYTES } else { bytes }
}

/// Returns whether old versions outlast the commits that replace them, because of the history or a reader.
pub(crate) fn keeps_versions(store: &EngineState) -> bool {
    store.keeps_history() || store.sequencer.oldest_read_point() < store.sequencer.visible().0
}

/// Frees one slice of unneeded versions and retired memory, which takes at most tens of milliseconds. Returns whether
/// more may remain.
pub(crate) fn clean_up(store: &EngineState, worker: &mut Worker) -> bool {
    let more_to_settle = version_gc::settle_due(store, worker, SETTLED_AT_ONCE);
    worker.trash.submit();
    let more_to_collect = store.collector.collect();

    if request_thread::is_current() && store.collector.has_heavy() {
        return true;
    }

    let mut freed = 0;
    while freed < FREED_AT_ONCE_BYTES {
        let Some(bytes) = store.collector.free_heavy() else {
            return store.account.free_some() || more_to_settle || more_to_collect;
        };
        freed += bytes;
    }
    true
}

/// Frees about as much as replaying `edit_bytes` of patches can have replaced. Replay is faster than maintenance, which does not
/// run at all during recovery. The caller must hold no lock and no pin.
pub(crate) fn free_after_replay(store: &EngineState, worker: &mut Worker, edit_bytes: usize) {
    worker.trash.submit_if_full();
    for _ in 0..edit_bytes.div_ceil(EDIT_BYTES_PER_STEP) {
        if store.account.waiting_bytes() == 0 {
            break;
        }
        store.account.free_some();
    }
}
