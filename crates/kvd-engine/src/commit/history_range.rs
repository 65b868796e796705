//! Metadata for historical reads: the first revision with complete history, the revisions skipped by recovery, and the
//! deleted keys.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::OnceLock;

use kvd_journal::Jump;
use kvd_types::{Database, Revision};

use crate::sync::{AtomicU64, Mutex, Ordering, lock};

/// The maximum number of revision jumps to remember. Each restart after a crash adds one.
pub(crate) const JUMPS_MAX: usize = 1_000;

#[derive(Default)]
pub(crate) struct History {
    /// Whether recovery restores older versions.
    is_loaded: bool,
    /// The maximum number of deletions to remember.
    deleted_max: usize,
    /// Deleted keys as (revision, database, hash), oldest first. Entries for recreated or cleared keys are harmless.
    deleted: Mutex<BinaryHeap<Reverse<(u64, Database, u64)>>>,
    /// The first revision with complete history. It is only raised during recovery, before any read.
    begin: AtomicU64,
    /// Revision ranges that may have been assigned and then lost in a crash. Set before any read.
    jumps: OnceLock<Vec<Jump>>,
}

impl History {
    pub(crate) fn new(is_loaded: bool, deleted_max: usize) -> History {
        History { is_loaded, deleted_max, ..History::default() }
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// Records during recovery that history before `begin` is unavailable.
    pub(crate) fn begin_at(&self, begin: Revision) {
        self.begin.fetch_max(begin.0, Ordering::Relaxed); // Relaxed: recovery has no concurrent readers
    }

    /// Stores the revision jumps found by recovery, merging the oldest ones if there are too many.
    pub(crate) fn resume(&self, mut jumps: Vec<Jump>) {
        if let Some(oldest) = jumps.len().checked_sub(JUMPS_MAX).filter(|excess| *excess > 0) {
            let merged = Jump::unknown_before(jumps[oldest].to);
            jumps.splice(..=oldest, [merged]);
        }
        assert!(self.jumps.set(jumps).is_ok(), "a store is loaded once");
    }

    pub(crate) fn jumps(&self) -> &[Jump] {
        self.jumps.get().map_or(&[], |jumps| jumps)
    }

    /// Records the deletion of the key with this hash.
    pub(crate) fn note_deleted(&self, revision: Revision, database: Database, hash: u64) {
        lock(&self.deleted).push(Reverse((revision.0, database, hash)));
    }

    /// Forgets the deletions with a revision above `visible`.
    pub(crate) fn discard_uncommitted(&self, visible: Revision) {
        lock(&self.deleted).retain(|Reverse((revision, ..))| *revision <= visible.0);
    }

    pub(crate) fn deleted(&self) -> usize {
        lock(&self.deleted).len()
    }

    /// Returns how many deletions are remembered when there is no memory pressure.
    pub(crate) fn deleted_max(&self) -> usize {
        self.deleted_max
    }

    /// Returns the first revision for which the recovered history is complete.
    pub(crate) fn begin(&self) -> Revision {
        Revision(self.begin.load(Ordering::Relaxed)) // Relaxed: the value is only written during recovery
    }

    /// Removes and returns the oldest deletion if more than `kept` are stored or its revision is at most `forgotten`.
    pub(crate) fn pop_deleted(&self, kept: usize, forgotten: u64) -> Option<(Revision, Database, u64)> {
        let mut deleted = lock(&self.deleted);
        let Reverse((revision, ..)) = deleted.peek()?;
        if deleted.len() <= kept && *revision > forgotten {
            return None;
        }
        deleted.pop().map(|Reverse((revision, database, hash))| (Revision(revision), database, hash))
    }
}
