//! Keeps the results of recent changes to strings for watches.
//!
//! The journal has only the edits of a patch or a delta, but a watch delivers the whole value. Each such write therefore leaves
//! its result here. A result shares its pages or its bytes with the stored version. Deltas leave results only in a standalone
//! store with a journal, because any other store has their whole values in its change feed.
//!
//! The results are divided among several [queues](queue), each with its own lock. A change of the expiry goes to the queue of its
//! thread. A write with edits goes to the queue of its key, where it finds the previous result whichever thread wrote it. The
//! queues add their sizes to the store's totals only in steps, so all limits are approximate.
//!
//! A result is kept while the whole lengths of it and all later results fit into the retention of watches, and otherwise for a
//! short time. Results are dropped when memory is short. If a watch could therefore miss them, deltas are *suspended*: plain
//! strings are journaled whole.

mod queue;
mod volume;

// These are standard types even in model checker builds, because they synchronize no other data.
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kvd_types::{Collection, ContentType, Effect, Key, Revision, delta};
use rapidhash::v3::rapidhash_v3;

use self::queue::{Queue, Stamp, WriteId};
use self::volume::{TotalVolume, Volume};
use crate::commit::change_feed::ChangeFeed;
use crate::sync::Padded;

const QUEUES: usize = 32;

/// A queue updates the totals after this many writes, or when its sizes have changed by the retention divided by `STEP_SHARE`.
/// All queues together thus lag by at most 3% of the retention.
const STEP_WRITES: u64 = 16;
const STEP_SHARE: u64 = 1_024;

/// The limits on the results that are kept beyond the retention of watches. The newest result is kept whatever its size.
struct Limits {
    count: u64,
    bytes: u64,
    age_ms: u64,
}

const WATCHED: Limits = Limits { count: 8_192, bytes: 128 << 20, age_ms: 30_000 };

/// The limits while there is no watch. A watch that starts now can get commits that have already been made.
const UNWATCHED: Limits = Limits { count: 128, bytes: 8 << 20, age_ms: 1_000 };

/// While there is a watch, deltas may fill half of the retention in this time. A watch thus has this long to read a result.
const PERIOD_MS: u64 = 250;

/// The result of a delta may take the retention divided by this number.
const RESULT_SHARE: u64 = 8;

/// Decides which results are still needed. It is read before a standard mutex is locked, because a model checker can switch
/// threads at each atomic load.
struct Retention {
    bytes: u64,
    limits: &'static Limits,
    now_ms: u64,
    volume: Volume,
}

impl Retention {
    fn excludes(&self, stamp: &Stamp) -> bool {
        let since = self.volume.since(stamp.volume);
        let is_too_many =
            since.count > self.limits.count || since.count > 1 && since.memory_bytes() > self.limits.bytes;
        let is_too_old = stamp.time_ms + self.limits.age_ms < self.now_ms;
        since.whole_bytes() > self.bytes && (is_too_many || is_too_old)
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

/// The string that a delta produces, and how it is derived.
pub(crate) struct DeltaResult<'d> {
    pub(crate) value: Bytes,
    pub(crate) content_type: Option<ContentType>,
    /// The revision of the version that the edits change, and the address of its value.
    pub(crate) base: Revision,
    pub(crate) base_address: usize,
    pub(crate) edits: &'d [u8],
}

/// A number that synchronizes no other data.
#[derive(Default)]
struct Gauge(AtomicU64);

impl Gauge {
    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed) // Relaxed: the value synchronizes no other data
    }

    fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed); // Relaxed: the value synchronizes no other data
    }

    /// Adds `amount`, wrapping around, and returns the previous value.
    fn add(&self, amount: u64) -> u64 {
        self.0.fetch_add(amount, Ordering::Relaxed) // Relaxed: the value synchronizes no other data
    }
}

#[derive(Default)]
pub(crate) struct RecentStrings {
    queues: [Padded<Mutex<Queue>>; QUEUES],
    /// A bit for each queue that has ever had a write.
    used_queues: AtomicU64,
    volume: Padded<TotalVolume>,
    plain_bytes: Padded<Gauge>,
    /// The plain bytes of `volume` at the start of the current [`PERIOD_MS`].
    period_start_bytes: Gauge,
    /// The time until which the store counts as watched. A partition's watch exists only during each of its polls.
    watched_until_ms: Gauge,
    /// The time until which memory counts as short.
    short_until_ms: Gauge,
    /// The sum of the times reported to `age`. An idle cluster does not advance the store's own clock.
    now_ms: Gauge,
}

fn queue_of_thread() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static INDEX: usize = THREADS.fetch_add(1, Ordering::Relaxed) % QUEUES; // Relaxed: any number is correct
    }
    INDEX.with(|index| *index)
}

fn queue_of_key(key: &Key<'_>) -> usize {
    rapidhash_v3(key.as_bytes()) as usize % QUEUES
}

impl RecentStrings {
    fn lock(&self, index: usize) -> MutexGuard<'_, Queue> {
        self.queues[index].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the queues that can have writes, one at a time.
    fn each_queue(&self) -> impl Iterator<Item = MutexGuard<'_, Queue>> {
        // Relaxed: a watch learns of a commit through the sequencer lock, which the writer takes after setting the bit.
        let used = self.used_queues.load(Ordering::Relaxed);
        (0..QUEUES).filter(move |index| used & 1 << index != 0).map(|index| self.lock(index))
    }

    fn is_watched(&self, feed: &ChangeFeed) -> bool {
        self.now_ms.get() < self.watched_until_ms.get() || feed.watching().watches > 0
    }

    fn retention(&self, feed: &ChangeFeed) -> Retention {
        let limits = if self.is_watched(feed) { &WATCHED } else { &UNWATCHED };
        Retention { bytes: feed.bytes_min(), limits, now_ms: self.now_ms.get(), volume: self.volume.get() }
    }

    /// Returns the memory of the plain results, without taking a lock. The store's memory account counts the pages of the others.
    pub(crate) fn plain_bytes(&self) -> u64 {
        self.plain_bytes.get()
    }

    /// Like [`plain_bytes`](Self::plain_bytes), but includes the latest writes.
    pub(crate) fn exact_plain_bytes(&self) -> u64 {
        self.each_queue().map(|queue| queue.plain_bytes).sum()
    }

    fn publish_plain_bytes(&self, queue: &mut Queue) {
        self.plain_bytes.add(queue.plain_bytes.wrapping_sub(queue.published_bytes));
        queue.published_bytes = queue.plain_bytes;
    }

    /// Returns whether a write that produces a plain string of `len` bytes may be journaled as a delta.
    pub(crate) fn accepts(&self, len: usize, feed: &ChangeFeed) -> bool {
        let retained_bytes = feed.bytes_min();
        let is_at_risk = || {
            let period_bytes = self.volume.get().plain_bytes.saturating_sub(self.period_start_bytes.get());
            self.now_ms.get() < self.short_until_ms.get() || period_bytes > retained_bytes / 2
        };
        len as u64 <= retained_bytes / RESULT_SHARE && !(self.is_watched(feed) && is_at_risk())
    }

    /// Keeps the result of a delta that is about to commit. The key's bucket must be locked. If the write does not commit, the
    /// next write with the same base supersedes its result. `previous` is the write's expected predecessor.
    pub(crate) fn add_delta(&self, key: &Key<'_>, delta: DeltaResult<'_>, previous: Revision, feed: &ChangeFeed) {
        let is_expiry_change = delta.edits.is_empty();
        let id = WriteId { base: delta.base, key: key.borrow().into_owned(), is_expiry_change };

        let index = if is_expiry_change { queue_of_thread() } else { queue_of_key(key) };
        self.add(index, previous, feed, |queue, stamp| {
            if !is_expiry_change {
                queue.link_next(delta.base_address, delta.edits, delta.value.as_ptr().addr());
            }
            queue.push(id, stamp, WholeString::Plain(delta.value, delta.content_type));
        });
    }

    /// Like [`add_delta`](Self::add_delta), for a patch of revision `base` of a paged string.
    pub(crate) fn add_pages(
        &self,
        key: &Key<'_>,
        base: Revision,
        pages: Collection,
        previous: Revision,
        feed: &ChangeFeed,
    ) {
        // Even a change of the expiry uses the key's queue. A cluster reuses the revisions of discarded commits, so the write
        // may have to supersede one with another value.
        let id = WriteId { base, key: key.borrow().into_owned(), is_expiry_change: false };
        self.add(queue_of_key(key), previous, feed, |queue, stamp| queue.push(id, stamp, WholeString::Paged(pages)));
    }

    /// Calls `push` to add a write to a queue, and drops the results that the queue no longer needs.
    fn add(&self, index: usize, previous: Revision, feed: &ChangeFeed, push: impl FnOnce(&mut Queue, Stamp)) {
        // Relaxed: see `each_queue`.
        if self.used_queues.load(Ordering::Relaxed) & 1 << index == 0 {
            self.used_queues.fetch_or(1 << index, Ordering::Relaxed); // Relaxed: see `each_queue`
        }

        let mut retention = self.retention(feed);
        let stamp = Stamp { revision: Revision(previous.0 + 1), time_ms: retention.now_ms, volume: retention.volume };
        let mut queue = self.lock(index);
        push(&mut queue, stamp);

        let step_bytes = retention.bytes / STEP_SHARE;
        if queue.unpublished.count >= STEP_WRITES || queue.unpublished.whole_bytes() > step_bytes {
            let unpublished = std::mem::take(&mut queue.unpublished);
            self.volume.add(unpublished);
            retention.volume += unpublished;
        }

        queue.trim(|stamp| retention.excludes(stamp));
        if queue.plain_bytes.abs_diff(queue.published_bytes) > step_bytes {
            self.publish_plain_bytes(&mut queue);
        }
    }

    /// Returns the result of a committed patch or delta.
    pub(crate) fn get(&self, partial: &Effect<'_>) -> Option<WholeString> {
        let is_expiry_change = matches!(partial, Effect::Delta { edits, .. } if edits.is_empty());
        let id = WriteId { base: partial.base()?, key: partial.key()?.borrow().into_owned(), is_expiry_change };

        // All changes of the expiry of one version have the same result, so any of them will do.
        let (string, undo) = if is_expiry_change {
            self.each_queue().find_map(|mut queue| queue.find(&id))?
        } else {
            self.lock(queue_of_key(&id.key)).find(&id)?
        };

        Some(match string {
            WholeString::Plain(later, content_type) if !undo.is_empty() => {
                let value = delta::apply(&later, &undo).expect("the edits undo the deltas that led to this value");
                WholeString::Plain(value, content_type)
            }
            whole => whole,
        })
    }

    /// Returns the revision from which on no result has been dropped.
    pub(crate) fn complete_from(&self) -> Revision {
        let dropped_through = self.each_queue().map(|queue| queue.dropped_through).max().unwrap_or_default();
        Revision(dropped_through.0 + 1)
    }

    pub(crate) fn age(&self, elapsed_ms: u64) {
        let before_ms = self.now_ms.add(elapsed_ms);
        if (before_ms + elapsed_ms) / PERIOD_MS > before_ms / PERIOD_MS {
            self.period_start_bytes.set(self.volume.get().plain_bytes);
        }
    }

    /// Notes whether there is a watch, and drops the results that are too old.
    pub(crate) fn trim(&self, feed: &ChangeFeed) {
        if feed.watching().watches > 0 {
            self.watched_until_ms.set(self.now_ms.get() + WATCHED.age_ms);
        }

        let retention = self.retention(feed);
        for mut queue in self.each_queue() {
            queue.trim(|stamp| retention.excludes(stamp));
            queue.release_spare_capacity();
            self.publish_plain_bytes(&mut queue);
        }
    }

    /// Drops the older half of the results to free memory. Returns whether there were any.
    pub(crate) fn shrink(&self) -> bool {
        let mut has_shrunk = false;
        for mut queue in self.each_queue() {
            has_shrunk |= queue.halve();
            self.publish_plain_bytes(&mut queue);
        }
        has_shrunk
    }

    /// Notes a shortage before any result has to be dropped for it.
    pub(crate) fn note_free_memory(&self, free_bytes: u64, feed: &ChangeFeed) {
        if free_bytes.saturating_add(self.plain_bytes()) < feed.bytes_min() {
            self.short_until_ms.set(self.now_ms.get() + WATCHED.age_ms);
        }
    }
}
