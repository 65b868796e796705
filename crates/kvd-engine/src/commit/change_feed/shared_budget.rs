//! One budget for the change feeds of all stores in a [`MemoryPool`](crate::MemoryPool). The feeds together retain the newest
//! commits, whichever stores made them, so a busy store displaces the old commits of idle ones.

use std::collections::VecDeque;
// These are standard types even in model checker builds. No other lock is taken while the mutex is held.
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use kvd_types::Revision;

use super::ChangeFeed;

/// The size up to which consecutive commits of one feed are recorded, and dropped, together.
const RUN_BYTES_MAX: u64 = 16 << 10;

/// The memory counted for a [`Run`], doubled because the queue may be half empty.
const RUN_OVERHEAD_BYTES: u64 = 2 * size_of::<Run>() as u64;

#[derive(Debug, Default)]
pub(crate) struct SharedBudget {
    /// The retained commits of all feeds, oldest first. Those of a closed store count until they are displaced.
    runs: Mutex<VecDeque<Run>>,
    /// The total size of `runs`. It changes only under their lock.
    bytes: AtomicU64,
    bytes_min: AtomicU64,
}

/// Consecutive commits of one feed.
#[derive(Debug)]
struct Run {
    feed: Weak<ChangeFeed>,
    last: Revision,
    bytes: u64,
}

impl SharedBudget {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) // Relaxed: only a size
    }

    /// Returns how many bytes the feeds retain together. They exceed it by at most one run or one commit.
    pub(super) fn bytes_min(&self) -> u64 {
        self.bytes_min.load(Ordering::Relaxed) // Relaxed: only a size
    }

    /// Changes how many bytes the feeds retain together, and drops any excess.
    pub(crate) fn set_bytes_min(&self, bytes: u64) {
        self.bytes_min.store(bytes, Ordering::Relaxed); // Relaxed: only a size
        self.trim(self.lock());
    }

    /// Records the revisions and sizes of commits that have been added to `feed`, which must not be locked.
    pub(super) fn add(&self, feed: &Arc<ChangeFeed>, commits: impl IntoIterator<Item = (Revision, u64)>) {
        let mut runs = self.lock();
        let mut added_bytes = 0;
        for (revision, bytes) in commits {
            let has_room = |run: &Run| run.feed.as_ptr() == Arc::as_ptr(feed) && run.bytes + bytes <= RUN_BYTES_MAX;
            if !runs.back().is_some_and(has_room) {
                runs.push_back(Run { feed: Arc::downgrade(feed), last: revision, bytes: RUN_OVERHEAD_BYTES });
                added_bytes += RUN_OVERHEAD_BYTES;
            }

            let run = runs.back_mut().expect("the feed has a run");
            run.last = run.last.max(revision);
            run.bytes += bytes;
            added_bytes += bytes;
        }

        self.bytes.fetch_add(added_bytes, Ordering::Relaxed); // Relaxed: only a size
        self.trim(runs);
    }

    /// Drops the oldest commits until at most `bytes` remain. Returns whether it dropped any.
    pub(super) fn shrink_to(&self, bytes: u64) -> bool {
        self.bytes() > bytes && self.drop_while(self.lock(), |_| self.bytes() > bytes)
    }

    fn trim(&self, runs: MutexGuard<'_, VecDeque<Run>>) {
        self.drop_while(runs, |oldest| self.bytes() - oldest.bytes >= self.bytes_min());
    }

    fn drop_while(&self, mut runs: MutexGuard<'_, VecDeque<Run>>, is_excess: impl Fn(&Run) -> bool) -> bool {
        let mut excess = Vec::new();
        while let Some(run) = runs.pop_front_if(|oldest| is_excess(oldest)) {
            self.bytes.fetch_sub(run.bytes, Ordering::Relaxed); // Relaxed: only a size
            excess.push(run);
        }
        let count = runs.len();
        if runs.capacity() > 3 * count {
            runs.shrink_to(2 * count);
        }
        drop(runs);

        for run in &excess {
            if let Some(feed) = run.feed.upgrade() {
                feed.drop_buffered_through(run.last);
            }
        }
        !excess.is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Run>> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
