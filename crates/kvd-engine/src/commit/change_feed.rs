//! A buffer of recent commits, shared by all watches. Each watch only holds a cursor into the buffer.
//!
//! | Guarantee | Mechanism |
//! |---|---|
//! | No watch is ahead of readers | The flusher advances VISIBLE before it adds commits |
//! | Every commit is delivered once, in order | The buffer has no gaps; a cursor that falls out of it gets an error |
//! | Memory is bounded | `watch_bytes` plus at most one commit are kept; the oldest is dropped even if unread |
//! | No wake-up is lost | Watches check and register under the lock that `add` takes |
//!
//! A store without a journal queues no commits until the first watch starts. The buffer does not survive a restart: it
//! starts after the newest commit and after any revisions that recovery skipped. A watch that had seen the newest
//! commit can resume there.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::task::{Context, Poll, Waker};

use kvd_failpoints::failpoint;
use kvd_journal::{Encoded, Jump};
use kvd_types::{Effect, Revision};

use crate::commit::queue::{Batch, Queue};
use crate::commit::sequencer::Sequencer;
use crate::stats::WatchStats;
use crate::sync::{AtomicU64, Mutex, MutexGuard, Ordering, lock};

/// A commit as delivered to a watch.
#[derive(Clone, Debug)]
pub struct Change {
    revision: Revision,
    encoded: Encoded,
}

impl Change {
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the memory held by this commit, in bytes.
    pub fn bytes(&self) -> u64 {
        self.encoded.memory_bytes() as u64
    }

    pub fn effects_count(&self) -> usize {
        self.encoded.count()
    }

    pub fn effects(&self) -> Vec<Effect<'static>> {
        self.encoded.effects()
    }

    /// Returns the next effect that is a clear or whose key satisfies `wanted`.
    pub fn next_effect(
        &self,
        place: &mut kvd_journal::EffectCursor,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> Option<Effect<'_>> {
        self.encoded.next_effect(place, wanted)
    }
}

/// The error returned when the commit that a watch needs is not in the change feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotRetained {
    /// The revision that the watch needs next.
    pub wanted: Revision,
    /// The oldest retained revision, or the next revision if the feed is empty.
    pub oldest: Revision,
    /// The newest visible revision.
    pub newest: Revision,
}

impl std::error::Error for NotRetained {}

impl fmt::Display for NotRetained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NotRetained { wanted, oldest, newest } = self;
        if wanted > newest {
            return write!(
                f,
                "revision {wanted} does not exist yet, the newest is {newest}: check that it comes from this store"
            );
        }
        write!(
            f,
            "revision {wanted} is no longer retained, the oldest is {oldest}: read the current data, then watch \
             from the next revision"
        )
    }
}

pub(crate) struct ChangeFeed {
    kept: Mutex<FeedState>,
    /// The number of bytes of commits to retain. It scales with the memory limit.
    bytes_min: AtomicU64,
    /// A copy of `FeedState::bytes` that can be read without the lock.
    bytes: AtomicU64,
    watches: AtomicU64,
    /// The number of watches that fell behind the oldest retained commit.
    lagged: AtomicU64,
}

struct FeedState {
    /// Consecutive commits, ending just before revision `next`.
    commits: VecDeque<Change>,
    /// The revision of the next commit.
    next: u64,
    /// The revisions that recovery skipped at startup.
    skipped: Skipped,
    bytes: u64,
    /// Wakers of the waiting watches, by ticket.
    waiting: BTreeMap<u64, Waker>,
    next_ticket: u64,
    /// Whether the feed is closed. Watches end once they have read the remaining commits.
    is_closed: bool,
    /// A reusable queue buffer for stores without a journal.
    spare: Queue,
}

/// The unused revisions just before the first commit after startup.
#[derive(Default)]
struct Skipped {
    /// The first revision of each skipped range. A watch that asks for one of these revisions continues at `to`.
    from: Vec<Revision>,
    to: Revision,
}

impl Skipped {
    /// Collects the adjacent ranges of skipped revisions that end at `to`. There are several if the store restarted
    /// without a commit in between.
    fn new(jumps: &[Jump], to: Revision) -> Skipped {
        let mut from: Vec<Revision> = Vec::new();
        for jump in jumps.iter().rev() {
            if after(jump.to) != *from.last().unwrap_or(&to) {
                break;
            }
            from.push(after(jump.from));
        }
        Skipped { from, to }
    }

    /// Returns the revision at which a watch continues: `to` if `wanted` starts a skipped range, and `wanted`
    /// otherwise.
    fn pass(&self, wanted: Revision) -> Revision {
        if self.from.contains(&wanted) { self.to } else { wanted }
    }
}

fn after(revision: Revision) -> Revision {
    Revision(revision.0 + 1)
}

impl FeedState {
    fn oldest(&self) -> u64 {
        self.next - self.commits.len() as u64
    }

    fn drop_oldest(&mut self) -> Option<Change> {
        let oldest = self.commits.pop_front()?;
        self.bytes -= oldest.bytes();
        Some(oldest)
    }
}

impl ChangeFeed {
    pub(crate) fn new(bytes_min: u64) -> ChangeFeed {
        let commits = VecDeque::new();
        let (skipped, waiting) = (Skipped::default(), BTreeMap::new());
        let kept = FeedState {
            commits,
            next: 1,
            skipped,
            bytes: 0,
            waiting,
            next_ticket: 0,
            is_closed: false,
            spare: Queue::default(),
        };
        ChangeFeed {
            kept: Mutex::new(kept),
            bytes_min: AtomicU64::new(bytes_min),
            bytes: AtomicU64::new(0),
            watches: AtomicU64::new(0),
            lagged: AtomicU64::new(0),
        }
    }

    /// Positions the feed after the recovered commits and revision jumps. Must be called before the store is shared.
    pub(crate) fn resume(&self, last: Revision, jumps: &[Jump]) {
        let mut kept = lock(&self.kept);
        kept.next = last.0 + 1;
        kept.skipped = Skipped::new(jumps, after(last));
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) // Relaxed: the value is only a statistic
    }

    pub(crate) fn watching(&self) -> WatchStats {
        // Relaxed: both counters are only statistics.
        let watches = self.watches.load(Ordering::Relaxed);
        WatchStats { watches, lagged: self.lagged.load(Ordering::Relaxed) } // Relaxed: the value is only a statistic
    }

    /// Appends commits, which must already be visible, and wakes the watches.
    pub(crate) fn add(&self, commits: Vec<(Revision, Encoded)>) {
        if !commits.is_empty() {
            self.add_locked(lock(&self.kept), commits);
        }
    }

    fn add_locked(&self, mut kept: MutexGuard<'_, FeedState>, commits: Vec<(Revision, Encoded)>) {
        let mut gone = Vec::new();
        for (revision, encoded) in commits {
            if revision.0 != kept.next {
                // Another consumer of the commit queue took the preceding commits. Drop all buffered commits, so that
                // the feed has no gap.
                while let Some(oldest) = kept.drop_oldest() {
                    gone.push(oldest);
                }
            }
            let change = Change { revision, encoded };
            kept.next = revision.0 + 1;
            kept.bytes += change.bytes();
            kept.commits.push_back(change);
            while kept.commits.front().is_some_and(|oldest| kept.bytes - oldest.bytes() >= self.bytes_min()) {
                gone.extend(kept.drop_oldest());
            }
        }
        self.bytes.store(kept.bytes, Ordering::Relaxed); // Relaxed: the value is only a statistic
        let waiting = std::mem::take(&mut kept.waiting);
        drop(kept);
        // Free the commits and wake the watches outside the lock.
        drop(gone);
        waiting.into_values().for_each(Waker::wake);
    }

    pub(crate) fn bytes_min(&self) -> u64 {
        self.bytes_min.load(Ordering::Relaxed) // Relaxed: the setting synchronizes no other data
    }

    /// Changes how many bytes are retained, and drops any excess.
    pub(crate) fn set_bytes_min(&self, bytes: u64) {
        self.bytes_min.store(bytes, Ordering::Relaxed); // Relaxed: the setting synchronizes no other data
        self.shrink();
    }

    /// Trims the feed to `bytes_min` under memory pressure, even if that drops its only commit. Returns whether
    /// anything was dropped.
    pub(crate) fn shrink(&self) -> bool {
        self.shrink_to(self.bytes_min())
    }

    /// Trims the feed to at most `bytes`, which may be below `bytes_min`. Returns whether anything was dropped.
    pub(crate) fn shrink_to(&self, bytes: u64) -> bool {
        let mut kept = lock(&self.kept);
        let mut gone = Vec::new();
        while kept.bytes > bytes {
            gone.extend(kept.drop_oldest());
        }
        self.bytes.store(kept.bytes, Ordering::Relaxed); // Relaxed: the value is only a statistic
        drop(kept);
        !gone.is_empty()
    }

    /// Makes the queued commits visible and adds them to the feed, for a store without a journal. Returns the number of
    /// commits.
    pub(crate) fn relay(&self, sequence: &Sequencer) -> usize {
        // Lock the feed before the sequencer, so that concurrent callers add their commits in order.
        let mut kept = lock(&self.kept);
        let (sealed, batches) = sequence.seal(&mut kept.spare);
        sequence.note_unqueued(batches.iter().map(Batch::memory_bytes).sum());
        sequence.make_visible(sealed);
        let count = batches.len();
        if count > 0 {
            self.add_locked(kept, batches.into_iter().map(|batch| (batch.revision, batch.encoded)).collect());
        }
        count
    }

    /// Registers a watch that starts at revision `from`, or at the next commit. Fails if `from` is no longer retained
    /// or is in the future.
    pub(crate) fn join(&self, sequence: &Sequencer, from: Option<Revision>) -> Result<FeedCursor, NotRetained> {
        let mut kept = lock(&self.kept);
        if !sequence.queues() {
            kept.next = sequence.start_queueing().0 + 1;
        }
        let (oldest, newest) = (Revision(kept.oldest()), sequence.visible());
        let upcoming = Revision(newest.0 + 1);
        // Revisions start at 1, so 0 means the first commit.
        let next = from.map_or(upcoming.max(oldest), |from| kept.skipped.pass(from.max(Revision(1))));
        if next < oldest || next > upcoming.max(oldest) {
            return Err(NotRetained { wanted: next, oldest, newest });
        }
        self.watches.fetch_add(1, Ordering::Relaxed); // Relaxed: the value is only a statistic
        Ok(FeedCursor { next, ticket: None, has_lagged: false })
    }

    /// Polls for up to `most` commits. Returns an empty list when the feed is closed and fully read, and [`NotRetained`] if
    /// the watch has fallen too far behind.
    pub(crate) fn poll(
        &self,
        sequence: &Sequencer,
        place: &mut FeedCursor,
        context: &Context<'_>,
        most: usize,
    ) -> Poll<Result<Vec<Change>, NotRetained>> {
        let mut kept = lock(&self.kept);
        let (next, oldest) = (place.next.0, kept.oldest());
        if next < oldest {
            if !std::mem::replace(&mut place.has_lagged, true) {
                self.lagged.fetch_add(1, Ordering::Relaxed); // Relaxed: the value is only a statistic
            }
            let newest = sequence.visible();
            return Poll::Ready(Err(NotRetained { wanted: place.next, oldest: Revision(oldest), newest }));
        }
        if next < kept.next {
            let from = usize::try_from(next - oldest).expect("an index into the feed fits in usize");
            return Poll::Ready(Ok(kept.commits.range(from..).take(most).cloned().collect()));
        }
        if kept.is_closed {
            return Poll::Ready(Ok(Vec::new()));
        }
        if failpoint!(CheckedThenRegistered) {
            drop(kept);
            kept = lock(&self.kept);
        }
        let ticket = *place.ticket.get_or_insert(kept.next_ticket);
        kept.next_ticket = kept.next_ticket.max(ticket + 1);
        kept.waiting.insert(ticket, context.waker().clone());
        Poll::Pending
    }

    pub(crate) fn leave(&self, place: &FeedCursor) {
        self.watches.fetch_sub(1, Ordering::Relaxed); // Relaxed: the value is only a statistic
        if let Some(ticket) = place.ticket {
            let waker = lock(&self.kept).waiting.remove(&ticket);
            // Drop the waker outside the lock, because it may hold the last reference to its task.
            drop(waker);
        }
    }

    pub(crate) fn end(&self) {
        let mut kept = lock(&self.kept);
        kept.is_closed = true;
        let waiting = std::mem::take(&mut kept.waiting);
        drop(kept);
        waiting.into_values().for_each(Waker::wake);
    }
}

/// A watch's cursor in the change feed.
pub(crate) struct FeedCursor {
    /// The next revision to deliver.
    pub(crate) next: Revision,
    /// The key of this watch's waker in `FeedState::waiting`.
    ticket: Option<u64>,
    has_lagged: bool,
}
