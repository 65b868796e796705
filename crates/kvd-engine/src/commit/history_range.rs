//! What is known of the past beside the versions of keys: from when on they tell everything, which revisions a start has
//! skipped, and which keys were deleted. What is answered from that is `history`'s.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::OnceLock;

use kvd_journal::Jump;
use kvd_types::{Database, Revision};

use crate::sync::{AtomicU64, Mutex, Ordering, lock};

/// Jumps of revisions that are remembered, the newest ones: there is one for each start after a crash.
pub(crate) const JUMPS_MAX: usize = 1_000;

/// What is known of the past beside the versions.
#[derive(Default)]
pub(crate) struct History {
    /// A start brings older versions back.
    is_loaded: bool,
    /// So many deletions are remembered.
    deleted_max: usize,
    /// Keys that were deleted, by revision and hash, the oldest first. One that is back, or was cleared, does no harm.
    deleted: Mutex<BinaryHeap<Reverse<(u64, Database, u64)>>>,
    /// What was loaded is known from here on. Raised before anyone reads.
    begin: AtomicU64,
    /// Revisions that may have been given and lost. Set before anyone reads.
    jumps: OnceLock<Vec<Jump>>,
}

impl History {
    pub(crate) fn new(is_loaded: bool, deleted_max: usize) -> History {
        History { is_loaded, deleted_max, ..History::default() }
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// While a store is loaded: its past is not known before `begin`.
    pub(crate) fn begin_at(&self, begin: Revision) {
        self.begin.fetch_max(begin.0, Ordering::Relaxed); // nobody reads it yet
    }

    /// The store goes on after these jumps.
    pub(crate) fn resume(&self, mut jumps: Vec<Jump>) {
        if let Some(oldest) = jumps.len().checked_sub(JUMPS_MAX).filter(|more| *more > 0) {
            let known = Jump::unknown_before(jumps[oldest].to);
            jumps.splice(..=oldest, [known]);
        }
        assert!(self.jumps.set(jumps).is_ok(), "a store is loaded once");
    }

    pub(crate) fn jumps(&self) -> &[Jump] {
        self.jumps.get().map_or(&[], |jumps| jumps)
    }

    /// The key with this hash was deleted.
    pub(crate) fn note_deleted(&self, revision: Revision, database: Database, hash: u64) {
        lock(&self.deleted).push(Reverse((revision.0, database, hash)));
    }

    /// Deletions above `visible` never were.
    pub(crate) fn take_back(&self, visible: Revision) {
        lock(&self.deleted).retain(|Reverse((revision, ..))| *revision <= visible.0);
    }

    /// How many deletions are remembered.
    pub(crate) fn deleted(&self) -> usize {
        lock(&self.deleted).len()
    }

    /// So many are, while memory is not short.
    pub(crate) fn deleted_max(&self) -> usize {
        self.deleted_max
    }

    /// From which revision on what was loaded is known.
    pub(crate) fn begin(&self) -> Revision {
        Revision(self.begin.load(Ordering::Relaxed)) // raised before anyone reads
    }

    /// The oldest deletion, if there are more than `kept` or if one of its commit is forgotten.
    pub(crate) fn pop_deleted(&self, kept: usize, forgotten: u64) -> Option<(Revision, Database, u64)> {
        let mut deleted = lock(&self.deleted);
        let Reverse((revision, ..)) = deleted.peek()?;
        if deleted.len() <= kept && *revision > forgotten {
            return None;
        }
        deleted.pop().map(|Reverse((revision, database, hash))| (Revision(revision), database, hash))
    }
}
