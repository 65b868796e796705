//! Keeps the results of recent changes to strings for watches.
//!
//! The journal has only the edits of a patch or a delta, but a watch delivers the whole value. Each such write therefore leaves
//! its result here. A result shares its pages or its bytes with the stored version. Deltas leave results only in a standalone
//! store with a journal, because any other store has their whole values in its change feed.
//!
//! A result is kept while the whole lengths of it and all later results fit into the retention of watches, and otherwise for a
//! short time. Results are dropped when memory is short. If a watch could therefore miss them, deltas are *suspended*: plain
//! strings are journaled whole.

use std::collections::{BTreeMap, VecDeque};
// These are standard types even in model checker builds, because they synchronize no other data.
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kvd_tree::allocated_bytes;
use kvd_types::{Collection, ContentType, Key, Revision};

use crate::commit::change_feed::ChangeFeed;

/// The limits on the results that are kept beyond the retention of watches. The newest result is kept whatever its size.
struct Limits {
    count: usize,
    bytes: usize,
    age_ms: u64,
}

const WATCHED: Limits = Limits { count: 8_192, bytes: 128 << 20, age_ms: 30_000 };

/// The limits while there is no watch. A watch that starts now can get commits that have already been made.
const UNWATCHED: Limits = Limits { count: 128, bytes: 8 << 20, age_ms: 1_000 };

/// While there is a watch, deltas may fill half of the retention in this time. A watch thus has this long to read a result.
const PERIOD_MS: u64 = 250;

/// The result of a delta may take the retention divided by this number.
const RESULT_SHARE: u64 = 8;

/// The memory of a result, apart from its key and its string: its place in a queue that may be half empty, and in the index.
const WRITE_BYTES: usize = 2 * size_of::<Write>() + size_of::<(WriteId, u64)>();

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

/// The string that a write has produced.
#[derive(Clone)]
pub(crate) enum WholeString {
    Plain(Bytes, Option<ContentType>),
    Paged(Collection),
}

impl WholeString {
    pub(crate) fn len(&self) -> usize {
        match self {
            WholeString::Plain(value, _) => value.len(),
            WholeString::Paged(pages) => pages.len(),
        }
    }
}

/// Identifies a write by the revision that it changed and by its key.
type WriteId = (Revision, Key<'static>);

#[derive(Default)]
pub(crate) struct RecentStrings {
    state: Mutex<State>,
    /// Copies of the state that can be read without the lock.
    plain_bytes: AtomicU64,
    are_deltas_suspended: AtomicBool,
}

#[derive(Default)]
struct State {
    /// The writes, oldest first. Their serial numbers start at `first_serial`.
    writes: VecDeque<Write>,
    first_serial: u64,
    /// The serial numbers of the writes below `indexed_serial`. Lookups extend this index, so that writers need not.
    serials: BTreeMap<WriteId, u64>,
    indexed_serial: u64,
    /// The revision of the newest write whose result has been dropped.
    dropped_through: u64,
    /// The total size of the writes, and of those that have a plain string.
    bytes: usize,
    plain_bytes: usize,
    /// The total [`Write::whole_bytes`].
    whole_bytes: u64,
    /// The total size of the plain results since the start of the current [`PERIOD_MS`].
    period_bytes: u64,
    /// The time until which the store counts as watched. A partition's watch exists only during each of its polls.
    watched_until_ms: u64,
    /// The time until which memory counts as short.
    short_until_ms: u64,
    /// The sum of the times reported to `age`. An idle cluster does not advance the store's own clock.
    now_ms: u64,
}

struct Write {
    id: WriteId,
    /// The revision that the write gets, unless a concurrent commit comes first.
    revision: Revision,
    result: WholeString,
    time_ms: u64,
    /// The most memory that the result can keep allocated.
    bytes: usize,
}

impl Write {
    /// Returns the size that counts towards the retention.
    fn whole_bytes(&self) -> u64 {
        match &self.result {
            WholeString::Plain(..) => self.bytes as u64,
            WholeString::Paged(pages) => pages.len() as u64,
        }
    }
}

impl RecentStrings {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, drops the results that are no longer needed, and publishes the state.
    fn update<T>(&self, feed: &ChangeFeed, change: impl FnOnce(&mut State) -> T) -> T {
        let retention = Retention::of(feed);
        let mut state = self.lock();
        let result = change(&mut state);
        state.trim(&retention);

        let is_at_risk = state.now_ms < state.short_until_ms || state.period_bytes > retention.bytes / 2;
        // Relaxed: the flag synchronizes no other data.
        self.are_deltas_suspended.store(state.is_watched() && is_at_risk, Ordering::Relaxed);
        self.plain_bytes.store(state.plain_bytes as u64, Ordering::Relaxed); // Relaxed: the value is only a size
        result
    }

    /// Returns an upper bound on the memory of the plain results. The store's memory account counts the pages of the others.
    pub(crate) fn plain_bytes(&self) -> u64 {
        self.plain_bytes.load(Ordering::Relaxed) // Relaxed: the value is only a size
    }

    /// Returns whether a write that produces a plain string of `len` bytes may be journaled as a delta.
    pub(crate) fn accepts(&self, len: usize, feed: &ChangeFeed) -> bool {
        // Relaxed: the flag synchronizes no other data.
        !self.are_deltas_suspended.load(Ordering::Relaxed) && len as u64 <= feed.bytes_min() / RESULT_SHARE
    }

    /// Keeps the result of a write that is about to commit. The key's bucket must be locked. If the write does not commit, the
    /// next write with the same base supersedes its result. `previous` is the write's expected predecessor.
    pub(crate) fn add(
        &self,
        key: &Key<'_>,
        base: Revision,
        result: WholeString,
        previous: Revision,
        feed: &ChangeFeed,
    ) {
        let id = (base, key.borrow().into_owned());
        let revision = Revision(previous.0 + 1);
        let bytes = match &result {
            WholeString::Plain(value, _) => WRITE_BYTES + 2 * key.len() + allocated_bytes(value.len()),
            WholeString::Paged(pages) => pages.node_bytes() - pages.inherited_bytes(),
        };
        self.update(feed, |state| state.push(Write { id, revision, result, time_ms: state.now_ms, bytes }));
    }

    /// Returns the result of the committed write that changed revision `base` of `key`.
    pub(crate) fn get(&self, key: &Key<'_>, base: Revision) -> Option<WholeString> {
        let mut state = self.lock();
        state.extend_index();

        let serial = state.serials.get(&(base, key.borrow().into_owned()))?;
        Some(state.writes[(serial - state.first_serial) as usize].result.clone())
    }

    /// Returns the revision from which on no result has been dropped.
    pub(crate) fn complete_from(&self) -> Revision {
        Revision(self.lock().dropped_through + 1)
    }

    pub(crate) fn age(&self, elapsed_ms: u64) {
        let mut state = self.lock();
        let period = state.now_ms / PERIOD_MS;
        state.now_ms += elapsed_ms;
        if state.now_ms / PERIOD_MS > period {
            state.period_bytes = 0;
        }
    }

    /// Drops the results that are too old.
    pub(crate) fn trim(&self, feed: &ChangeFeed) {
        self.update(feed, |state| {
            if state.writes.capacity() > 2 * state.writes.len() + UNWATCHED.count {
                state.writes.shrink_to_fit();
            }
        });
    }

    /// Drops the older half of the results to free memory. Returns whether there were any.
    pub(crate) fn shrink(&self, feed: &ChangeFeed) -> bool {
        self.update(feed, State::halve)
    }

    /// Notes a shortage before any result has to be dropped for it.
    pub(crate) fn note_free_memory(&self, free_bytes: u64, feed: &ChangeFeed) {
        if free_bytes.saturating_add(self.plain_bytes()) < feed.bytes_min() {
            self.update(feed, |state| state.short_until_ms = state.now_ms + WATCHED.age_ms);
        }
    }
}

impl State {
    fn is_watched(&self) -> bool {
        self.now_ms < self.watched_until_ms
    }

    fn push(&mut self, write: Write) {
        self.bytes += write.bytes;
        self.whole_bytes += write.whole_bytes();
        if matches!(write.result, WholeString::Plain(..)) {
            self.plain_bytes += write.bytes;
            self.period_bytes += write.whole_bytes();
        }
        self.writes.push_back(write);
    }

    fn extend_index(&mut self) {
        self.indexed_serial = self.indexed_serial.max(self.first_serial);
        for write in self.writes.range((self.indexed_serial - self.first_serial) as usize..) {
            self.serials.insert(write.id.clone(), self.indexed_serial);
            self.indexed_serial += 1;
        }
    }

    fn halve(&mut self) -> bool {
        let count = self.writes.len();
        while self.writes.len() > count / 2 {
            self.drop_oldest();
        }
        count > 0
    }

    fn trim(&mut self, retention: &Retention) {
        if retention.is_watched {
            self.watched_until_ms = self.now_ms + WATCHED.age_ms;
        }
        let limits = if self.is_watched() { WATCHED } else { UNWATCHED };

        while let Some(oldest) = self.writes.front() {
            let is_too_many = self.writes.len() > limits.count || self.writes.len() > 1 && self.bytes > limits.bytes;
            let is_too_old = oldest.time_ms + limits.age_ms < self.now_ms;
            if self.whole_bytes <= retention.bytes || !(is_too_many || is_too_old) {
                break;
            }
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let Some(oldest) = self.writes.pop_front() else { return };
        if self.serials.get(&oldest.id) == Some(&self.first_serial) {
            self.serials.remove(&oldest.id);
        }
        self.first_serial += 1;
        self.dropped_through = self.dropped_through.max(oldest.revision.0);

        self.bytes -= oldest.bytes;
        self.whole_bytes -= oldest.whole_bytes();
        if matches!(oldest.result, WholeString::Plain(..)) {
            self.plain_bytes -= oldest.bytes;
        }
    }
}
