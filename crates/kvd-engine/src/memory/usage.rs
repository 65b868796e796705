//! Measures the memory that counts toward the limit, and frees memory that is no longer needed. `limit` enforces the
//! limit.

use kvd_journal::Error as JournalError;

use crate::memory::reclaim::Reader;
use crate::memory::version_gc;
use crate::store::{Store, Worker};
use crate::sync::yield_now;

/// The maximum number of keys whose old versions are collected in one cleanup slice.
const SETTLED_AT_ONCE: usize = 1_024;

/// The number of bytes of large objects that one cleanup step frees before it returns.
const FREED_AT_ONCE_BYTES: u64 = 16 << 20;

/// During recovery, the store may exceed the memory limit by the limit divided by this number. A full store must be
/// able to restart, although its index size depends on insertion order. Writes are then rejected until memory is freed.
const LOADING_SHARE: u64 = 8;

/// Checks that `needed` bytes of data may be loaded under the memory limit `max`.
pub(crate) fn check_loaded(needed: u64, max: u64) -> Result<(), JournalError> {
    if needed > max.saturating_add(max / LOADING_SHARE) {
        Err(JournalError::MemoryFull { needed, max })
    } else {
        Ok(())
    }
}

/// Checks the data loaded so far against the memory limit, freeing what it can before it fails.
pub(crate) fn check_loading(store: &Store, worker: &mut Worker) -> Result<(), JournalError> {
    let max = store.memory_max.get();
    if max == u64::MAX {
        return Ok(());
    }
    loop {
        let memory = Memory::of(store, &mut worker.reader);
        let checked = check_loaded(memory.used, max);
        if checked.is_ok() {
            return checked;
        }
        if clean_up(store, worker) {
            continue;
        }
        if check_loaded(memory.used - memory.retired, max).is_ok() {
            // Another recovery thread holds its pin for only a few keys, so the wait is short.
            yield_now();
            continue;
        }
        // Drop the history of deleted keys, as a write would. Replaying the journal may have restored history that had
        // been dropped.
        if !version_gc::forget_some(store, worker) {
            return checked;
        }
    }
}

/// A breakdown of the memory in use, in bytes.
pub(crate) struct Memory {
    /// The total, which includes all other fields.
    pub(crate) used: u64,
    /// Old versions that are retained for readers.
    pub(crate) held: u64,
    /// Unlinked objects that are waiting to be reclaimed.
    pub(crate) retired: u64,
    /// Commits that are queued for the journal.
    pub(crate) queue: u64,
    /// Memory that eviction cannot free, including `queue`.
    pub(crate) fixed: u64,
}

impl Memory {
    pub(crate) fn of(store: &Store, reader: &mut Reader) -> Memory {
        let guard = reader.pin();
        let held = store.held_bytes(&guard);
        let (retired, watched) = (store.collector.retired_bytes(), store.changes.bytes());
        let keys = store.sequencer.used_bytes() + store.sequencer.node_bytes() + store.index_bytes(&guard);
        let queue = store.sequencer.queue_bytes();
        let fixed = queue + store.buffers.bytes() + watched + store.transactions_bytes();
        // The frequency sketch is not part of `fixed`, because it shrinks with the number of keys.
        let used = keys + store.eviction.bytes() + held + retired + fixed;
        Memory { used, held, retired, queue, fixed }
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

/// Frees one slice of unneeded versions and retired memory, which takes at most tens of milliseconds. Returns whether
/// more may remain.
pub(crate) fn clean_up(store: &Store, worker: &mut Worker) -> bool {
    let more_to_settle = version_gc::settle_due(store, worker, SETTLED_AT_ONCE);
    worker.trash.submit();
    let more_to_collect = store.collector.collect();
    let mut freed = 0;
    while freed < FREED_AT_ONCE_BYTES {
        let Some(bytes) = store.collector.free_heavy() else {
            return store.account.free_some() || more_to_settle || more_to_collect;
        };
        freed += bytes;
    }
    true
}
