//! Keeps recent versions of paged strings for watches.
//!
//! The journal has only the bytes that a commit wrote to a paged string, but a watch delivers the whole value. Each write
//! therefore leaves its result here. Versions share their pages, so a version costs only the pages that its write touched.
//!
//! A version is kept while the whole lengths of it and all later versions fit into the retention of watches, and otherwise for
//! a short time.

use std::collections::{BTreeMap, VecDeque};
// This is a standard mutex even in model checker builds, because it synchronizes no other data.
use std::sync::{Mutex, MutexGuard, PoisonError};

use kvd_types::{Collection, Key, Revision};

use crate::commit::change_feed::ChangeFeed;

/// The limits on the versions that are kept beyond the retention of watches. The newest version is kept whatever its size.
struct Limits {
    count: usize,
    bytes: usize,
    age_ms: u64,
}

const WATCHED: Limits = Limits { count: 8_192, bytes: 128 << 20, age_ms: 30_000 };

/// The limits while there is no watch. A watch that starts now can get commits that have already been made.
const UNWATCHED: Limits = Limits { count: 128, bytes: 8 << 20, age_ms: 1_000 };

/// The change feed's retention. It is read before the standard mutex is locked, because a model checker can switch threads
/// at each atomic load.
struct Retention {
    is_watched: bool,
    bytes: u64,
}

impl Retention {
    fn of(feed: &ChangeFeed) -> Retention {
        Retention { is_watched: feed.watching().watches > 0, bytes: feed.bytes_min() }
    }
}

/// Identifies a write by the revision that it changed and by its key.
type WriteId = (Revision, Key<'static>);

#[derive(Default)]
pub(crate) struct RecentStrings(Mutex<State>);

#[derive(Default)]
struct State {
    versions: BTreeMap<WriteId, Collection>,
    /// The writes, oldest first.
    order: VecDeque<Write>,
    /// The total size of the writes.
    bytes: usize,
    /// The total length of the versions.
    whole_bytes: u64,
    /// The time until which the store counts as watched. A partition's watch exists only during each of its polls.
    watched_until_ms: u64,
    /// The sum of the times reported to `age`. An idle cluster does not advance the store's own clock.
    now_ms: u64,
}

struct Write {
    id: WriteId,
    time_ms: u64,
    /// The size of the nodes that the write allocated.
    bytes: usize,
    /// The length of the result.
    whole_bytes: u64,
}

impl RecentStrings {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the result of a write that is about to commit. The key's bucket must be locked. If the write does not commit, the
    /// next write with the same base replaces its result.
    pub(crate) fn add(&self, key: &Key<'_>, base: Revision, result: &Collection, feed: &ChangeFeed) {
        let id = (base, key.borrow().into_owned());
        let retention = Retention::of(feed);

        let mut state = self.lock();
        if state.versions.insert(id.clone(), result.clone()).is_none() {
            let bytes = result.node_bytes() - result.inherited_bytes();
            let whole_bytes = result.len() as u64;
            state.bytes += bytes;
            state.whole_bytes += whole_bytes;
            let time_ms = state.now_ms;
            state.order.push_back(Write { id, time_ms, bytes, whole_bytes });
        }
        state.trim(retention);
    }

    /// Returns the result of the committed write that changed revision `base` of `key`.
    pub(crate) fn get(&self, key: &Key<'_>, base: Revision) -> Option<Collection> {
        self.lock().versions.get(&(base, key.borrow().into_owned())).cloned()
    }

    pub(crate) fn age(&self, elapsed_ms: u64) {
        self.lock().now_ms += elapsed_ms;
    }

    /// Drops the versions that are too old.
    pub(crate) fn trim(&self, feed: &ChangeFeed) {
        let retention = Retention::of(feed);
        self.lock().trim(retention);
    }

    /// Drops the older half of the versions to free memory. Returns whether there were any.
    pub(crate) fn shrink(&self) -> bool {
        let mut state = self.lock();
        let count = state.order.len();
        state.drop_while(|state, _| state.order.len() > count / 2);
        count > 0
    }
}

impl State {
    fn trim(&mut self, retention: Retention) {
        let now_ms = self.now_ms;
        if retention.is_watched {
            self.watched_until_ms = now_ms + WATCHED.age_ms;
        }
        let limits = if now_ms < self.watched_until_ms { WATCHED } else { UNWATCHED };

        self.drop_while(|State { order, bytes, whole_bytes, .. }, oldest| {
            let is_too_many = order.len() > limits.count || order.len() > 1 && *bytes > limits.bytes;
            let is_too_old = oldest.time_ms + limits.age_ms < now_ms;
            *whole_bytes > retention.bytes && (is_too_many || is_too_old)
        });
    }

    /// Drops the oldest version while `is_excess` holds for it.
    fn drop_while(&mut self, is_excess: impl Fn(&State, &Write) -> bool) {
        while let Some(oldest) = self.order.front().filter(|oldest| is_excess(self, oldest)) {
            self.versions.remove(&oldest.id);
            self.bytes -= oldest.bytes;
            self.whole_bytes -= oldest.whole_bytes;
            self.order.pop_front();
        }
    }
}
