//! Memory in use: what a limit counts, and what can be freed of it without losing anything. Which limit there is, and what is
//! given up for it, is told in `memory_limit`.

use kvd_journal::Error as JournalError;

use crate::memory::reclaim::Reader;
use crate::memory::version_gc;
use crate::store::{Store, Worker};
use crate::sync::yield_now;

/// Keys settled in one slice of cleaning up.
const SETTLED_AT_ONCE: usize = 1_024;

/// Bytes of big things freed in one slice of cleaning up, one thing more at most.
const FREED_AT_ONCE_BYTES: u64 = 16 << 20;

/// While a store is loaded, the part of the limit that it may exceed it by. A store that was full must come back, and its index
/// depends on the order in which keys came; writes then have to wait for deletes.
const LOADING_SHARE: u64 = 8;

/// Whether data that takes `needed` bytes may be loaded.
///
/// # Errors
/// [`JournalError::MemoryFull`].
pub(crate) fn check_loaded(needed: u64, max: u64) -> Result<(), JournalError> {
    if needed > max.saturating_add(max / LOADING_SHARE) {
        Err(JournalError::MemoryFull { needed, max })
    } else {
        Ok(())
    }
}

/// Whether what was loaded so far is not too much.
///
/// # Errors
/// [`JournalError::MemoryFull`].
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
            // A thread that loads beside this one holds its pin for a few keys: it is about to go on.
            yield_now();
            continue;
        }
        // As for a write: the past of what is deleted goes first, and may all be there again, out of the journal.
        if !version_gc::forget_some(store, worker) {
            return checked;
        }
    }
}

/// Memory in use, in bytes.
pub(crate) struct Memory {
    /// All of it.
    pub(crate) used: u64,
    /// Of that, versions beside the newest.
    pub(crate) held: u64,
    /// Of that, what is unlinked and waits for its last reader.
    pub(crate) retired: u64,
    /// Of that, what waits for the journal.
    pub(crate) queue: u64,
    /// Of that, what stays whatever is evicted.
    pub(crate) fixed: u64,
}

impl Memory {
    pub(crate) fn of(store: &Store, reader: &mut Reader) -> Memory {
        let guard = reader.pin();
        let held = store.held_bytes(&guard);
        let (retired, watched) = (store.collector.retired_bytes(), store.changes.bytes());
        let keys = store.sequence.used_bytes() + store.index_bytes(&guard);
        let queue = store.sequence.queue_bytes();
        let fixed = queue + store.buffers.bytes() + watched + store.transactions_bytes();
        // Frequencies take the less, the fewer keys there are.
        let used = keys + store.eviction.bytes() + held + retired + fixed;
        Memory { used, held, retired, queue, fixed }
    }

    /// What goes without any key being evicted: when readers have gone on, and commits are in the journal.
    pub(crate) fn leaving(&self) -> u64 {
        self.held + self.retired + self.queue
    }

    /// What stays when all that has gone, and every key.
    pub(crate) fn staying(&self) -> u64 {
        self.fixed - self.queue
    }
}

/// Frees what can be freed: versions that nobody reads any more, and retired memory. A slice of that, some tens of milliseconds
/// long at most. Returns whether there may be more.
pub(crate) fn clean_up(store: &Store, worker: &mut Worker) -> bool {
    let more_to_settle = version_gc::settle_due(store, worker, SETTLED_AT_ONCE);
    worker.trash.hand_over();
    let more_to_collect = store.collector.collect();
    let mut freed = 0;
    while freed < FREED_AT_ONCE_BYTES {
        let Some(bytes) = store.collector.free_heavy() else { return more_to_settle || more_to_collect };
        freed += bytes;
    }
    true
}
