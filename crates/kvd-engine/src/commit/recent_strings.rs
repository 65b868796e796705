//! Keeps recent versions of paged strings for watches.
//!
//! The journal has only the bytes that a commit wrote to a paged string, but a watch delivers the whole value. Each write
//! therefore leaves its result here for a short time. Versions share their pages, so a version costs a few kilobytes.

use std::collections::{BTreeMap, VecDeque};
// This is a standard mutex even in model checker builds, because it synchronizes no other data.
use std::sync::{Mutex, MutexGuard, PoisonError};

use kvd_types::{Collection, Key, Revision};

/// How many versions are kept, and for how many milliseconds, while there are watches.
const WATCHED: (usize, u64) = (8_192, 30_000);

/// The limits while there is no watch. A watch that starts now can get commits that have already been made.
const UNWATCHED: (usize, u64) = (128, 1_000);

/// Identifies a write by the revision that it changed and by its key.
type WriteId = (Revision, Key<'static>);

#[derive(Default)]
pub(crate) struct RecentStrings(Mutex<State>);

#[derive(Default)]
struct State {
    versions: BTreeMap<WriteId, Collection>,
    /// The writes and their times on the monotonic clock, oldest first.
    order: VecDeque<(WriteId, u64)>,
    /// The time until which the store counts as watched. A partition's watch exists only during each of its polls.
    watched_until_ms: u64,
}

impl RecentStrings {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the result of a write that is about to commit. The key's bucket must be locked. If the write does not commit, the
    /// next write with the same base replaces its result.
    pub(crate) fn add(&self, key: &Key<'_>, base: Revision, result: &Collection, now_ms: u64, is_watched: bool) {
        let (id, mut state) = ((base, key.borrow().into_owned()), self.lock());
        if state.versions.insert(id.clone(), result.clone()).is_none() {
            state.order.push_back((id, now_ms));
        }
        state.trim(now_ms, is_watched);
    }

    /// Returns the result of the committed write that changed revision `base` of `key`.
    pub(crate) fn get(&self, key: &Key<'_>, base: Revision) -> Option<Collection> {
        self.lock().versions.get(&(base, key.borrow().into_owned())).cloned()
    }

    /// Drops the versions that are too old.
    pub(crate) fn trim(&self, now_ms: u64, is_watched: bool) {
        self.lock().trim(now_ms, is_watched);
    }

    /// Drops the older half of the versions to free memory. Returns whether there were any.
    pub(crate) fn shrink(&self) -> bool {
        let mut state = self.lock();
        let count = state.order.len();
        state.drop_while(|len, _| len > count / 2);
        count > 0
    }
}

impl State {
    fn trim(&mut self, now_ms: u64, is_watched: bool) {
        if is_watched {
            self.watched_until_ms = now_ms + WATCHED.1;
        }
        let (count_max, age_max_ms) = if now_ms < self.watched_until_ms { WATCHED } else { UNWATCHED };
        self.drop_while(|count, time_ms| count > count_max || time_ms + age_max_ms < now_ms);
    }

    /// Drops the oldest version while `is_excess` holds for the number of versions and that version's time.
    fn drop_while(&mut self, is_excess: impl Fn(usize, u64) -> bool) {
        while let Some((id, _)) = self.order.front().filter(|(_, time_ms)| is_excess(self.order.len(), *time_ms)) {
            self.versions.remove(id);
            self.order.pop_front();
        }
    }
}
