//! The sequencer (SEQ): a short critical section that totally orders commits. In it, a commit gets its revision, is
//! queued for the journal and is published. The sequencer also tracks read points and data sizes.
//!
//! | Value | Meaning | Written by |
//! |---|---|---|
//! | LAST | The newest commit | Every commit |
//! | VISIBLE | The newest commit that readers see | Every commit, or the flusher with [`Visibility::WhenDurable`] |
//! | SEALED | The last commit of the latest group (see `groups`) | The flusher |
//! | NOW | The store's monotonic and system time | `tick` |
//!
//! These values are stored with Release under the lock and loaded with Acquire outside it, so a thread that sees commit
//! `r` sees all commits up to `r`.

mod access;
mod committing;
mod exclusion;
mod following;
mod groups;
mod sizes;

use std::sync::Arc;

use arrayvec::ArrayVec;
use kvd_failpoints::failpoint;
use kvd_types::{Database, Error, Now, ReadOnly, Revision};

pub use self::access::Writer;
use self::exclusion::Exclusion;
pub(crate) use self::groups::EarlierGroups;
pub use self::groups::GROUPS_MAX;
use self::groups::Group;
use self::sizes::Sizes;
use crate::commit::clocks::{Clocks, LockedClockState};
use crate::commit::queue::{Lanes, Queue};
use crate::index::{HistoryLimits, Horizon, ReadPoints};
use crate::sync::{AtomicBool, AtomicU64, Condvar, Mutex, MutexGuard, Ordering, lock};
use crate::txn::pinned::Pinned;

/// The initial capacity of the pin list. Larger lists are allocated outside the sequencer lock.
pub(crate) const INITIAL_PINS: usize = 64;

/// The most read points that are not pins: VISIBLE, and the end of each group in flight.
pub(crate) const UNPINNED_POINTS_MAX: usize = 1 + GROUPS_MAX;

/// The point at which a commit becomes visible to readers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Visibility {
    #[default]
    Immediate,
    /// Commits become visible once they are durable ([`Engine::make_visible`](crate::Engine::make_visible)).
    WhenDurable,
}

/// The sequencer. The field order minimizes the cache lines that a commit writes: the first four fields share one line with the
/// start of `state`, and commits rarely write the fields after `state`.
#[repr(C, align(128))]
pub(crate) struct Sequencer {
    visible: AtomicU64,
    last: AtomicU64,
    /// The total size of all records, in bytes. Written under the sequencer lock.
    used: AtomicU64,
    /// The memory of the newest versions of collections, in bytes. It is written like `used`.
    node_bytes: AtomicU64,
    /// The cumulative number of bytes queued. Written under the sequencer lock.
    queued: AtomicU64,
    /// The sequencer lock (SEQ).
    state: Mutex<State>,
    pub(crate) clocks: Clocks,
    /// The revision of the oldest pin, or `u64::MAX` if there is none.
    oldest_pin: AtomicU64,
    /// The cumulative number of queued bytes that have been freed.
    unqueued: AtomicU64,
    /// Whether commits are queued for a journal or a watch. Set under the sequencer lock and never cleared.
    queues: AtomicBool,
    /// Whether the queue needs another block. Written under the sequencer lock.
    is_queue_short: AtomicBool,
    visibility: Visibility,
    history: usize,
    /// Whether the store is a follower that only accepts commits through [`Engine::apply`](crate::Engine::apply).
    /// Written under the sequencer lock.
    follows: AtomicBool,
    /// Whether the store's own commits fail with [`Error::NotLeader`]. Written under the sequencer
    /// lock.
    refuses_commits: AtomicBool,
    /// The leadership epoch: the number of times that commits were discarded. Written under the sequencer lock.
    leadership_epoch: AtomicU64,
    /// The revision up to which the history of deleted keys is dropped. It only decreases when commits are discarded.
    forgotten: AtomicU64,
    transactions_max: usize,
    last_attempt_ended: Condvar,
}

/// The state under the sequencer lock. `last` and the start of database 0 share a cache line with the mutex.
#[repr(C)]
struct State {
    last: u64,
    databases: [Sizes; Database::COUNT],
    sealed: u64,
    /// The pinned read points, sorted by revision.
    pins: Vec<Arc<Pinned>>,
    /// The number of pins that belong to transactions.
    transactions: usize,
    queue: Queue,
    lanes: Lanes,
    time: LockedClockState,
    read_only: Option<Arc<ReadOnly>>,
    exclusion: Exclusion,
    /// The groups that are sealed but not visible, oldest first.
    groups: ArrayVec<Group, GROUPS_MAX>,
}

/// A guard for the sequencer lock.
pub(crate) struct SequencerGuard<'a> {
    state: MutexGuard<'a, State>,
    sequencer: &'a Sequencer,
}

/// A read horizon that reloads the visible revision on every check.
#[derive(Clone, Copy)]
pub(crate) struct Visible<'a>(pub(crate) &'a Sequencer);

impl Horizon for Visible<'_> {
    fn sees(&self, revision: u64) -> bool {
        revision <= self.0.visible().0
    }
}

impl Sequencer {
    pub(crate) fn new(visibility: Visibility, history: usize, transactions_max: usize, queues: bool) -> Sequencer {
        let state = State {
            last: 0,
            sealed: 0,
            databases: Default::default(),
            pins: Vec::with_capacity(INITIAL_PINS),
            transactions: 0,
            queue: Queue::default(),
            lanes: Lanes::default(),
            time: LockedClockState::default(),
            read_only: None,
            exclusion: Exclusion::default(),
            groups: ArrayVec::new(),
        };

        Sequencer {
            state: Mutex::new(state),
            visible: AtomicU64::new(0),
            last: AtomicU64::new(0),
            clocks: Clocks::default(),
            oldest_pin: AtomicU64::new(u64::MAX),
            used: AtomicU64::new(0),
            node_bytes: AtomicU64::new(0),
            queued: AtomicU64::new(0),
            unqueued: AtomicU64::new(0),
            queues: AtomicBool::new(queues),
            is_queue_short: AtomicBool::new(true),
            visibility,
            history,
            follows: AtomicBool::new(false),
            refuses_commits: AtomicBool::new(false),
            leadership_epoch: AtomicU64::new(0),
            forgotten: AtomicU64::new(0),
            transactions_max,
            last_attempt_ended: Condvar::new(),
        }
    }

    pub(crate) fn enter(&self) -> SequencerGuard<'_> {
        SequencerGuard { state: lock(&self.state), sequencer: self }
    }

    /// Returns the newest revision that readers see (VISIBLE).
    #[inline]
    pub(crate) fn visible(&self) -> Revision {
        Revision(self.visible.load(Ordering::Acquire)) // Acquire: pairs with the atomic stores in `advance` and `make_visible`
    }

    /// Returns the revision of the newest commit (LAST), which may not be visible yet.
    pub(crate) fn last(&self) -> Revision {
        Revision(self.last.load(Ordering::Acquire)) // Acquire: pairs with the atomic store in `advance`
    }

    pub(crate) fn now(&self) -> Now {
        self.clocks.now()
    }

    /// Returns the total size of all records as of a recent commit, in bytes.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.used.load(Ordering::Relaxed) // Relaxed: a stale value is harmless
    }

    pub(crate) fn node_bytes(&self) -> u64 {
        self.node_bytes.load(Ordering::Relaxed) // Relaxed: a stale value is harmless
    }

    /// Returns the current limits on per-key history.
    pub(crate) fn depth(&self) -> HistoryLimits {
        match self.history {
            0 => HistoryLimits::default(),
            // Acquire: pairs with the exchange in `forget`.
            older => HistoryLimits { older, forgotten: self.forgotten.load(Ordering::Acquire) },
        }
    }

    pub(crate) fn keeps_history(&self) -> bool {
        self.history > 0
    }

    /// Drops the history of all deletions up to revision `deletion`.
    pub(crate) fn forget(&self, deletion: Revision) {
        self.forgotten.fetch_max(deletion.0, Ordering::AcqRel); // AcqRel: pairs with the load in `depth`
    }

    /// Returns the bytes of commits that are queued, or dequeued but still in memory.
    pub(crate) fn queue_bytes(&self) -> u64 {
        // Relaxed: both counters are statistics. Load `unqueued` first, because it trails `queued`.
        let unqueued = self.unqueued.load(Ordering::Relaxed);
        self.queued.load(Ordering::Relaxed).saturating_sub(unqueued) // Relaxed: the value is only a statistic
    }

    /// Records that `bytes` of dequeued commits have been freed.
    pub(crate) fn note_unqueued(&self, bytes: u64) {
        self.unqueued.fetch_add(bytes, Ordering::Relaxed); // Relaxed: the value is only a statistic
    }

    pub(crate) fn is_visibility_immediate(&self) -> bool {
        self.visibility == Visibility::Immediate
    }

    /// Returns whether commits are queued. Outside the sequencer lock this is only a hint; `SequencerGuard::queues` is
    /// authoritative.
    #[inline]
    pub(crate) fn queues(&self) -> bool {
        self.queues.load(Ordering::Relaxed) // Relaxed: commits check the flag again under the sequencer lock
    }

    /// Turns on queueing for all later commits. Returns the newest revision that may not have been queued.
    pub(crate) fn start_queueing(&self) -> Revision {
        // Allocate queue space for in-flight commits, which skipped `reserve_queue_slot` while queueing was off.
        self.add_block();
        let seq = self.enter();
        self.queues.store(true, Ordering::Relaxed); // Relaxed: the sequencer lock publishes the flag
        Revision(seq.state.last)
    }

    /// Returns whether old versions must be kept for readers. This is only a hint; `SequencerGuard::keeps_versions` is
    /// authoritative.
    pub(crate) fn keeps_versions(&self) -> bool {
        self.visibility == Visibility::WhenDurable
            || self.history > 0
            || self.oldest_pin.load(Ordering::Relaxed) != u64::MAX // Relaxed: commits check the pins again under the lock
    }

    /// Returns the lowest revision at which any reader can still read.
    pub(crate) fn oldest_read_point(&self) -> u64 {
        // Acquire: pairs with the atomic store in `note_oldest`. A pin created later is never older than the visible
        // revision.
        self.visible().0.min(self.oldest_pin.load(Ordering::Acquire))
    }

    /// Updates the store's time. Monotonic time only advances, but system time can move in either direction.
    pub(crate) fn tick(&self, now: impl FnOnce(Now) -> Now) {
        let mut seq = self.enter();
        let now = now(self.now());
        let is_all_visible = seq.is_all_visible();
        self.clocks.tick(&mut seq.state.time, now, is_all_visible);
        seq.advance_group_time();
    }

    /// Lets the reader time advance without waiting for commits, while the journal is stalled or has failed.
    pub(crate) fn detach_reader_time(&self) {
        self.clocks.detach_reader_time(&mut self.enter().state.time);
    }

    /// Pins a read point for a transaction, at the visible revision or, with `at_last`, at the newest one. Fails if too
    /// many transactions are open.
    pub(crate) fn pin(&self, at_last: bool) -> Result<Arc<Pinned>, Error> {
        let stale = failpoint!(PinWithoutSeq).then(|| self.visible().0);
        let revision = |state: &State| stale.unwrap_or(if at_last { state.last } else { self.visible().0 });
        self.pin_at(true, at_last, revision).ok_or(Error::TooManyTransactions { max: self.transactions_max })
    }

    /// Pins the visible revision for the duration of one call.
    pub(crate) fn pin_briefly(&self) -> Arc<Pinned> {
        self.pin_at(false, false, |_| self.visible().0).expect("only transaction pins are limited")
    }

    /// Pins the newest revision for one optimistic transaction, and sets `key_counts` to the sizes of the databases at that
    /// revision.
    pub(crate) fn pin_last(&self, key_counts: &mut [u64; Database::COUNT]) -> Arc<Pinned> {
        let revision = |state: &State| {
            *key_counts = state.databases.each_ref().map(Sizes::key_count);
            state.last
        };
        self.pin_at(false, true, revision).expect("only transaction pins are limited")
    }

    /// Registers a pin. Returns `None` if it would exceed the transaction limit.
    fn pin_at(&self, is_transaction: bool, at_last: bool, revision: impl FnOnce(&State) -> u64) -> Option<Arc<Pinned>> {
        // Allocate and free only outside the sequencer lock.
        let mut pinned = Arc::new(Pinned::new(is_transaction));
        let mut spare_pins = Vec::new();
        loop {
            let mut seq = self.enter();
            let state = &mut *seq.state;
            if is_transaction && state.transactions >= self.transactions_max {
                return None;
            }

            let pin_count = state.pins.len();
            if pin_count == state.pins.capacity() {
                if spare_pins.capacity() <= pin_count {
                    drop(seq);
                    spare_pins = Vec::with_capacity(2 * (pin_count + 1));
                    continue;
                }
                spare_pins.append(&mut state.pins);
                std::mem::swap(&mut spare_pins, &mut state.pins);
            }

            let pin = Arc::get_mut(&mut pinned).expect("the pin is not shared yet");
            pin.leadership_epoch = self.leadership_epoch();
            let wanted_revision = Revision(revision(state));
            if self.follows() {
                // A follower never reads above the visible revision, because those commits may be discarded.
                pin.revision = self.visible();
                pin.now = self.clocks.readers();
            } else {
                pin.revision = wanted_revision;
                pin.now = if at_last { self.now() } else { self.clocks.readers() };
            }

            let at = state.pins.partition_point(|other| other.revision <= pin.revision);
            state.pins.insert(at, Arc::clone(&pinned));
            state.transactions += usize::from(is_transaction);
            seq.note_oldest();
            drop(seq);
            return Some(pinned);
        }
    }

    /// Releases a pin. Does nothing if the pin was revoked.
    pub(crate) fn unpin(&self, pinned: &Arc<Pinned>) {
        let mut seq = self.enter();
        if let Some(at) = seq.state.pins.iter().position(|other| Arc::ptr_eq(other, pinned)) {
            seq.remove_pin(at);
        }
    }

    /// Revokes the oldest pin that `may_revoke` accepts. Returns whether there was one.
    pub(crate) fn revoke_oldest(&self, may_revoke: impl Fn(&Pinned) -> bool) -> bool {
        let mut seq = self.enter();
        let Some(at) = seq.state.pins.iter().position(|pinned| may_revoke(pinned)) else { return false };
        seq.state.pins[at].revoke();
        seq.remove_pin(at);
        true
    }

    /// Grows the queue before a commit if needed, so that the commit does not allocate under the sequencer lock.
    pub(crate) fn reserve_queue_slot(&self) {
        // Relaxed: the flag is a hint that is set well before the queue is full.
        if self.queues() && self.is_queue_short.load(Ordering::Relaxed) {
            self.add_block();
        }
    }

    fn add_block(&self) {
        let mut block = Some(Box::new(Queue::with_block()));
        let mut seq = self.enter();
        if seq.state.queue.is_nearly_full() {
            seq.state.queue.push_block(block.take().expect("the block is unused"));
        }
        self.is_queue_short.store(false, Ordering::Relaxed); // Relaxed: the flag only suggests growing the queue
        drop(seq);
        // If another thread added a block first, the unused block is freed here, outside the lock.
    }

    /// Initializes the sequencer after recovery, with all recovered commits visible. Must be called before the store is
    /// shared.
    pub(crate) fn resume(&self, last: Revision, now: Now) {
        let mut seq = self.enter();
        seq.state.last = last.0;
        seq.state.sealed = last.0;
        for sizes in &mut seq.state.databases {
            sizes.changed_at = last;
        }

        // Release: these atomic stores pair with the loads in `last` and `visible`.
        self.last.store(last.0, Ordering::Release);
        self.visible.store(last.0, Ordering::Release); // Release: pairs with the load in `visible`
        self.clocks.resume(now);
    }
}

impl SequencerGuard<'_> {
    pub(crate) fn now(&self) -> Now {
        self.sequencer.now()
    }

    pub(crate) fn clock_state(&self) -> &LockedClockState {
        &self.state.time
    }

    /// Returns whether all commits are visible.
    fn is_all_visible(&self) -> bool {
        self.sequencer.visible().0 == self.state.last
    }

    /// Records that the next commit sets a relative TTL.
    pub(crate) fn note_duration(&mut self) {
        self.state.time.note_duration();
    }

    /// Returns whether this commit must be queued. A commit that has prepared no batch must then retry.
    pub(crate) fn queues(&self) -> bool {
        self.sequencer.queues() // the flag cannot change here, because it is written under the sequencer lock
    }

    /// Returns whether a reader may need the versions that the next commit replaces.
    pub(crate) fn keeps_versions(&self) -> bool {
        self.sequencer.visibility == Visibility::WhenDurable
            || self.sequencer.history > 0
            || !self.state.pins.is_empty()
    }

    /// Copies the revisions at which readers may still read into `points`, and releases the sequencer lock.
    ///
    /// If `points` is too small, the lock is released while it grows. The later read points are equally valid as long
    /// as the key's bucket stays locked.
    pub(crate) fn read_points(mut self, points: &mut ReadPoints) {
        while points.points.capacity() < self.state.pins.len() + UNPINNED_POINTS_MAX {
            let sequencer = self.sequencer;
            let needed = self.state.pins.len() + UNPINNED_POINTS_MAX;
            drop(self);
            points.points = Vec::with_capacity(2 * needed);
            self = sequencer.enter();
        }

        let visible = self.sequencer.visible().0;
        points.points.clear();
        points.points.push(visible);
        if !failpoint!(PruneIgnoresSealed) {
            points.points.extend(self.state.groups.iter().map(|group| group.last));
        }
        if failpoint!(PruneIgnoresEarlierGroups) {
            points.points.retain(|point| [visible, self.state.sealed].contains(point));
        }

        // There can be many pins, so insert the other points among them.
        if !self.state.pins.is_empty() {
            let unpinned: ArrayVec<u64, UNPINNED_POINTS_MAX> = points.points.drain(..).collect();
            points.points.extend(self.state.pins.iter().map(|pin| pin.revision.0));
            for point in unpinned {
                if let Err(at) = points.points.binary_search(&point) {
                    points.points.insert(at, point);
                }
            }
        }

        points.visible = visible;
        let depth = self.sequencer.depth();
        points.history = depth.older;
        points.forgotten = depth.forgotten;
    }

    /// Removes a pin from the list. Its owner still holds a reference, so nothing is freed under the lock.
    fn remove_pin(&mut self, at: usize) {
        let pinned = self.state.pins.remove(at);
        self.state.transactions -= usize::from(pinned.is_transaction);
        self.note_oldest();
    }

    fn note_oldest(&mut self) {
        let oldest = self.state.pins.first().map_or(u64::MAX, |pin| pin.revision.0);
        self.sequencer.oldest_pin.store(oldest, Ordering::Release); // Release: pairs with the load in `oldest_read_point`
    }
}
