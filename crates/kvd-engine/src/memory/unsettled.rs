//! Tracks keys whose old versions could not be freed because a reader may still need them. `version_gc` revisits these
//! keys.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use kvd_types::{Database, Revision};

use crate::sync::{AtomicU64, Mutex, Ordering, lock};

/// A min-heap of keys, ordered by the revision that the oldest reader must reach before their old versions can be
/// freed. Every key with such versions is listed, and stale entries are harmless.
#[derive(Default)]
pub(crate) struct GcQueue {
    waiting: Mutex<BinaryHeap<Reverse<(u64, Database, u64)>>>,
    /// The length of the heap, so that an empty heap can be detected without the lock.
    len: AtomicU64,
}

impl GcQueue {
    /// Schedules the key with this hash to be revisited once no reader is below `revision`.
    pub(crate) fn note(&self, revision: Revision, database: Database, hash: u64) {
        let mut waiting = lock(&self.waiting);
        waiting.push(Reverse((revision.0, database, hash)));
        self.len.store(waiting.len() as u64, Ordering::Relaxed); // Relaxed: `pop` tolerates a stale length
    }

    pub(crate) fn is_empty(&self) -> bool {
        // Relaxed: a stale length is harmless, because the next commit picks up any entry that is missed now.
        self.len.load(Ordering::Relaxed) == 0
    }

    /// Removes and returns the next key whose old versions are no longer needed.
    pub(crate) fn pop(&self, oldest_read_point: u64) -> Option<(Database, u64)> {
        if self.is_empty() {
            return None;
        }

        let mut waiting = lock(&self.waiting);
        let Reverse((revision, ..)) = waiting.peek()?;
        if *revision > oldest_read_point {
            return None;
        }

        let Reverse((_, database, hash)) = waiting.pop()?;
        self.len.store(waiting.len() as u64, Ordering::Relaxed); // Relaxed: the unlocked check tolerates a stale length
        Some((database, hash))
    }
}
