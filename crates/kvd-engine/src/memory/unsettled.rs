//! Keys whose older versions had to stay when they were overwritten, because a reader may still ask for them. Owns when it is
//! whose turn to be looked at again; what is done then is `version_gc`'s.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use kvd_types::{Database, Revision};

use crate::sync::{AtomicU64, Mutex, Ordering, lock};

/// Keys that wait, by the revision that the oldest read point must have reached. A slot with more than one version that waits
/// for that stands here; one that was settled meanwhile does no harm.
#[derive(Default)]
pub(crate) struct Settling {
    waiting: Mutex<BinaryHeap<Reverse<(u64, Database, u64)>>>,
    /// How many wait: who finds none doesn't take the lock.
    len: AtomicU64,
}

impl Settling {
    /// The key with this hash waits until no one reads below `revision`.
    pub(crate) fn note(&self, revision: Revision, database: Database, hash: u64) {
        let mut waiting = lock(&self.waiting);
        waiting.push(Reverse((revision.0, database, hash)));
        self.len.store(waiting.len() as u64, Ordering::Relaxed); // a hint, only stored under the lock
    }

    /// The next key whose turn has come.
    pub(crate) fn pop(&self, oldest_read_point: u64) -> Option<(Database, u64)> {
        // Relaxed: a hint; what is missed now is met by the next commit.
        if self.len.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut waiting = lock(&self.waiting);
        let Reverse((revision, ..)) = waiting.peek()?;
        if *revision > oldest_read_point {
            return None;
        }
        let Reverse((_, database, hash)) = waiting.pop()?;
        self.len.store(waiting.len() as u64, Ordering::Relaxed); // a hint, only stored under the lock
        Some((database, hash))
    }
}
