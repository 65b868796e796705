//! The recent commits, shared by all watches. Each watch only holds a cursor. A standalone store with a journal keeps the
//! commits on disk (`journaled`), and any other store keeps them in memory (`buffered`). The stores of a memory pool share one
//! limit on those commits (`shared_budget`).
//!
//! | Guarantee | Mechanism |
//! |---|---|
//! | No watch is ahead of readers | The flusher advances VISIBLE before it adds commits |
//! | Every commit is delivered once, in order | The feed has no gaps; a cursor that falls out of it gets an error |
//! | Memory is bounded | About `watch_bytes` is retained, in memory or on disk; older commits are dropped even if unread |
//! | No wake-up is lost | Watches check and register under the lock that adding or loading commits takes |
//!
//! A store without a journal queues no commits until the first watch starts. The feed does not survive a restart: it
//! starts after the newest commit and after any revisions that recovery skipped. A watch that had seen the newest
//! commit can resume there.

mod buffered;
mod journaled;
mod shared_budget;
mod skipped;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use kvd_failpoints::failpoint;
use kvd_journal::{Appended, Encoded, Jump};
use kvd_types::{Effect, Revision};

use self::buffered::Buffered;
pub(crate) use self::journaled::Extent;
use self::journaled::Journaled;
pub(crate) use self::shared_budget::SharedBudget;
use self::skipped::Skipped;
use crate::commit::queue::{Batch, Queue};
use crate::commit::sequencer::{EarlierGroups, Sequencer};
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
        cursor: &mut kvd_journal::EffectCursor,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> Option<Effect<'_>> {
        self.encoded.next_effect(cursor, wanted)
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
    state: Mutex<FeedState>,
    /// The number of bytes of commits to retain. It scales with the memory limit.
    bytes_min: AtomicU64,
    /// The budget of the store's pool, which decides in place of `bytes_min` when commits are dropped from memory.
    shared_budget: Option<Arc<SharedBudget>>,
    /// The memory that the retained commits use. It can be read without the lock.
    bytes: AtomicU64,
    watches: AtomicU64,
    /// The number of watches that fell behind the oldest retained commit.
    lagged: AtomicU64,
}

#[derive(Default)]
struct FeedState {
    /// The retained commits, which end just before revision `next`. A store uses only one of these two fields.
    buffered: Buffered,
    journaled: Journaled,
    /// The revision of the next commit.
    next: u64,
    /// The revisions that recovery skipped at startup.
    skipped: Skipped,
    /// Wakers of the waiting watches, by ticket.
    waiting: BTreeMap<u64, Waker>,
    next_ticket: u64,
    /// Wakes the thread that loads commits from the journal.
    loader: Option<Waker>,
    /// Whether the feed is closed. Watches end once they have read the remaining commits.
    is_closed: bool,
    /// A reusable queue buffer for stores without a journal.
    spare: Queue,
}

impl FeedState {
    fn oldest(&self) -> Revision {
        self.journaled.oldest().or(self.buffered.oldest()).unwrap_or(Revision(self.next))
    }

    fn memory_bytes(&self) -> u64 {
        self.buffered.memory_bytes() + self.journaled.memory_bytes()
    }
}

/// Commits retained for watches may use at most the memory limit divided by this value.
const WATCH_SHARE: u64 = 8;

/// Returns the size of the change feed: `wanted`, capped at its share of the memory limit.
pub(crate) fn watch_bytes(wanted: u64, memory_bytes_max: u64) -> u64 {
    wanted.min(memory_bytes_max / WATCH_SHARE)
}

impl ChangeFeed {
    pub(crate) fn new(bytes_min: u64, shared_budget: Option<Arc<SharedBudget>>) -> ChangeFeed {
        ChangeFeed {
            state: Mutex::new(FeedState { next: 1, ..FeedState::default() }),
            bytes_min: AtomicU64::new(bytes_min),
            shared_budget,
            bytes: AtomicU64::new(0),
            watches: AtomicU64::new(0),
            lagged: AtomicU64::new(0),
        }
    }

    /// Positions the feed after the recovered commits and revision jumps. Must be called before the store is shared.
    pub(crate) fn resume(&self, last: Revision, jumps: &[Jump]) {
        let mut state = lock(&self.state);
        state.next = last.0 + 1;
        state.skipped = Skipped::new(jumps, Revision(state.next));
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) // Relaxed: the value is only a statistic
    }

    pub(crate) fn watching(&self) -> WatchStats {
        // Relaxed: the counters change only under the lock, and other readers use them as statistics.
        let watches = self.watches.load(Ordering::Relaxed);
        WatchStats { watches, lagged: self.lagged.load(Ordering::Relaxed) } // Relaxed: the value is only a statistic
    }

    /// Appends commits, which must already be visible, and wakes the watches.
    pub(crate) fn add(self: &Arc<Self>, commits: Vec<(Revision, Encoded)>) {
        if !commits.is_empty() {
            self.add_locked(lock(&self.state), commits);
        }
    }

    fn add_locked(self: &Arc<Self>, mut state: MutexGuard<'_, FeedState>, commits: Vec<(Revision, Encoded)>) {
        let bytes_min = if self.shared_budget.is_some() { u64::MAX } else { self.bytes_min() };
        let mut dropped = Vec::new();
        let mut sizes = Vec::new();
        for (revision, encoded) in commits {
            let change = Change { revision, encoded };
            sizes.extend(self.shared_budget.is_some().then(|| (revision, change.bytes())));
            state.next = revision.0 + 1;
            state.buffered.add(change, bytes_min, &mut dropped);
        }
        self.wake_watches(state);

        if let Some(budget) = &self.shared_budget {
            budget.add(self, sizes);
        }
    }

    /// Drops the commits up to `revision` from memory.
    fn drop_buffered_through(&self, revision: Revision) {
        let mut dropped = Vec::new();
        let mut state = lock(&self.state);
        state.buffered.drop_through(revision, &mut dropped);
        self.note_bytes(&state);
    }

    /// Like `add`, for commits that can be read from the journal again.
    pub(crate) fn add_journaled(&self, appended: Vec<Appended>) {
        if appended.is_empty() {
            return;
        }

        let mut state = lock(&self.state);
        let is_watched = self.watching().watches > 0;
        for appended in appended {
            state.next = appended.commits.first().0 + appended.commits.count();
            state.journaled.add(appended, is_watched, self.bytes_min());
        }

        state.journaled.trim(self.bytes_min());
        self.wake_watches(state);
    }

    /// Releases the lock after a change of the retained commits, and wakes the watches.
    fn wake_watches(&self, mut state: MutexGuard<'_, FeedState>) {
        self.note_bytes(&state);
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);

        for waker in waiting.into_values() {
            waker.wake();
        }
    }

    fn note_bytes(&self, state: &FeedState) {
        self.bytes.store(state.memory_bytes(), Ordering::Relaxed); // Relaxed: the value is only a statistic
    }

    /// Returns commits that a watch needs from the journal. If there are none, `loader` is woken when there are.
    pub(crate) fn wanted(&self, loader: &Waker) -> Option<Extent> {
        let mut state = lock(&self.state);
        state.loader = Some(loader.clone());
        state.journaled.trim(self.bytes_min());
        self.note_bytes(&state);
        state.journaled.wanted()
    }

    /// Provides the commits of an [`Extent`] that starts at revision `first`.
    pub(crate) fn set_loaded(&self, first: Revision, commits: Vec<Encoded>) {
        let mut state = lock(&self.state);
        state.journaled.set_loaded(first, commits);
        self.wake_watches(state);
    }

    /// Gives up the commits of an unreadable [`Extent`] that starts at revision `first`, and all older ones.
    pub(crate) fn drop_through(&self, first: Revision) {
        let mut state = lock(&self.state);
        state.journaled.drop_through(first);
        self.wake_watches(state);
    }

    /// See [`Journaled::oldest_on_disk`].
    pub(crate) fn oldest_on_disk(&self) -> Option<Revision> {
        lock(&self.state).journaled.oldest_on_disk()
    }

    /// See [`Journaled::detach_through`].
    pub(crate) fn detach_through(&self, revision: Revision) -> Option<Extent> {
        lock(&self.state).journaled.detach_through(revision)
    }

    /// Returns the number of bytes to retain. A shared budget is divided in proportion to the feeds' current sizes, and
    /// each feed gets at least its own setting. The result then sizes only the [recent strings](super::recent_strings).
    pub(crate) fn bytes_min(&self) -> u64 {
        let bytes_min = self.bytes_min.load(Ordering::Relaxed); // Relaxed: the setting synchronizes no other data
        let Some(budget) = &self.shared_budget else { return bytes_min };

        let fraction = (self.bytes() as f64 / budget.bytes().max(1) as f64).min(1.0);
        bytes_min.max((budget.bytes_min() as f64 * fraction) as u64)
    }

    /// Changes how many bytes are retained, and drops any excess.
    pub(crate) fn set_bytes_min(&self, bytes: u64) {
        self.bytes_min.store(bytes, Ordering::Relaxed); // Relaxed: the setting synchronizes no other data
        self.shrink();
        let mut state = lock(&self.state);
        state.journaled.trim(bytes);
        self.wake_watches(state);
    }

    /// Reduces the feed's memory to `bytes_min` under memory pressure, even if that drops its only commit. Returns whether
    /// anything was freed.
    pub(crate) fn shrink(&self) -> bool {
        self.shrink_to(self.shared_budget.as_deref().map_or_else(|| self.bytes_min(), SharedBudget::bytes_min))
    }

    /// Reduces the feed's memory to at most `bytes`, which may be below `bytes_min`. Returns whether anything was freed.
    /// With a shared budget, `bytes` applies to all its feeds together.
    pub(crate) fn shrink_to(&self, bytes: u64) -> bool {
        if let Some(budget) = &self.shared_budget {
            return budget.shrink_to(bytes);
        }

        let mut dropped = Vec::new();
        let mut state = lock(&self.state);
        let before = state.memory_bytes();
        state.buffered.shrink_to(bytes, &mut dropped);
        state.journaled.shrink_to(bytes);

        let has_shrunk = state.memory_bytes() < before;
        if has_shrunk {
            // A watch may be waiting for commits that were dropped before they could be loaded.
            self.wake_watches(state);
        }
        has_shrunk
    }

    /// Makes the queued commits visible and adds them to the feed, for a store without a journal. Returns the number of
    /// commits.
    pub(crate) fn relay(self: &Arc<Self>, sequencer: &Sequencer) -> usize {
        // Lock the feed before the sequencer, so that concurrent callers add their commits in order.
        let mut state = lock(&self.state);
        let (sealed, batches) = sequencer.seal(EarlierGroups::Merge, &mut state.spare, None);
        sequencer.note_unqueued(batches.iter().map(Batch::memory_bytes).sum());
        sequencer.make_visible(sealed);

        let count = batches.len();
        if count > 0 {
            self.add_locked(state, batches.into_iter().map(Batch::into_change).collect());
        }
        count
    }

    /// Registers a watch that starts at revision `from`, or at the next commit. Fails if `from` is no longer retained
    /// or is in the future.
    pub(crate) fn join(&self, sequencer: &Sequencer, from: Option<Revision>) -> Result<FeedCursor, NotRetained> {
        let mut state = lock(&self.state);
        if !sequencer.queues() {
            state.next = sequencer.start_queueing().0 + 1;
        }

        let oldest = state.oldest();
        let newest = sequencer.visible();
        let upcoming = Revision(newest.0 + 1);
        // Revisions start at 1, so 0 means the first commit.
        let next = from.map_or(upcoming.max(oldest), |from| state.skipped.pass(from.max(Revision(1))));
        if next < oldest || next > upcoming.max(oldest) {
            return Err(NotRetained { wanted: next, oldest, newest });
        }

        self.watches.fetch_add(1, Ordering::Relaxed); // Relaxed: the count only changes under the lock
        Ok(FeedCursor { next, ticket: None, claim: None, has_lagged: false })
    }

    /// Polls for up to `count_max` commits. Returns an empty list when the feed is closed and fully read, and [`NotRetained`] if
    /// the watch has fallen too far behind.
    pub(crate) fn poll(
        &self,
        sequencer: &Sequencer,
        cursor: &mut FeedCursor,
        context: &Context<'_>,
        count_max: usize,
    ) -> Poll<Result<Vec<Change>, NotRetained>> {
        let mut state = lock(&self.state);
        let next = cursor.next;
        let oldest = state.oldest();
        state.journaled.claim(&mut cursor.claim, Some(next));
        if next < oldest {
            if !std::mem::replace(&mut cursor.has_lagged, true) {
                self.lagged.fetch_add(1, Ordering::Relaxed); // Relaxed: the value is only a statistic
            }
            return Poll::Ready(Err(NotRetained { wanted: next, oldest, newest: sequencer.visible() }));
        }

        if next.0 < state.next {
            match state.journaled.read(next, count_max).or_else(|| state.buffered.read(next, count_max)) {
                Some(commits) => return Poll::Ready(Ok(commits)),
                None => {
                    if let Some(loader) = &state.loader {
                        loader.wake_by_ref();
                    }
                }
            }
        } else if state.is_closed {
            return Poll::Ready(Ok(Vec::new()));
        }

        if failpoint!(CheckedThenRegistered) {
            drop(state);
            state = lock(&self.state);
        }
        let ticket = *cursor.ticket.get_or_insert(state.next_ticket);
        state.next_ticket = state.next_ticket.max(ticket + 1);
        state.waiting.insert(ticket, context.waker().clone());
        Poll::Pending
    }

    pub(crate) fn leave(&self, cursor: &mut FeedCursor) {
        let mut state = lock(&self.state);
        state.journaled.claim(&mut cursor.claim, None);
        // Relaxed: the count only changes under the lock.
        if self.watches.fetch_sub(1, Ordering::Relaxed) == 1 {
            state.journaled.unload_all_unused();
            self.note_bytes(&state);
        }

        let waker = cursor.ticket.and_then(|ticket| state.waiting.remove(&ticket));
        drop(state);
        // Drop the waker outside the lock, because it may hold the last reference to its task.
        drop(waker);
    }

    pub(crate) fn end(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        self.wake_watches(state);
    }
}

/// A watch's cursor in the change feed.
pub(crate) struct FeedCursor {
    /// The next revision to deliver.
    pub(crate) next: Revision,
    /// The key of this watch's waker in `FeedState::waiting`.
    ticket: Option<u64>,
    /// The first revision of the chunk that this watch keeps in memory.
    claim: Option<Revision>,
    has_lagged: bool,
}
