//! SEQ, the one order of all commits: a small mutex in which a commit gets its revision, is queued for the journal, and becomes
//! visible. Owns revisions, read points and the sizes of what is stored; knows nothing of keys. What the time is, is `clocks`'.
//!
//! | number | what it says | who stores it |
//! |---|---|---|
//! | LAST | the newest commit | every commit |
//! | VISIBLE | the newest commit that readers see | every commit; with [`Visibility::WhenDurable`] the flusher |
//! | SEALED | the last commit of the group being synced | the flusher |
//! | NOW | the store's time, by both clocks | `tick` |
//!
//! All are stored inside SEQ, Release, and loaded outside, Acquire: who sees commit `r` sees all commits up to `r`.

mod following;
mod sizes;

use std::sync::Arc;

use kvd_types::{Database, Error, Now, Revision};

use self::sizes::Sizes;
use crate::commit::clocks::{Clocks, Guarded};
use crate::commit::queue::{Batch, Queue};
use crate::index::{Depth, Horizon, ReadPoints};
use crate::stats::Delta;
use crate::sync::{AtomicBool, AtomicU64, Mutex, MutexGuard, Ordering, Padded, lock};
use crate::txn::pinned::Pinned;

/// Room for pins from the start; more is made when it is needed, outside SEQ.
pub(crate) const PINS_AT_FIRST: usize = 64;

/// When readers see a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Visibility {
    /// At once.
    #[default]
    Immediate,
    /// When the journal says that it is on disk ([`Engine::make_visible`](crate::Engine::make_visible)).
    WhenDurable,
}

/// The order of commits. Each cache line that a commit stores to moves between cores, so the order of the fields is fixed: the
/// four behind SEQ share one line, and commits seldom store to those behind `clocks`.
#[repr(C)]
pub(crate) struct CommitOrder {
    /// SEQ.
    state: Padded<Mutex<State>>,
    visible: AtomicU64,
    last: AtomicU64,
    /// Bytes of records. Stored inside SEQ.
    used: AtomicU64,
    /// Bytes that were ever queued. Stored inside SEQ.
    queued: AtomicU64,
    pub(crate) clocks: Clocks,
    /// The oldest pin; all ones without any.
    oldest_pin: AtomicU64,
    /// Of the bytes that were queued, those that are in memory no more.
    unqueued: AtomicU64,
    /// Whether commits are queued: there is a journal, or someone watches. Stored inside SEQ, and never taken back.
    queues: AtomicBool,
    /// The queue is to get more memory. Stored inside SEQ.
    is_queue_short: AtomicBool,
    visibility: Visibility,
    history: usize,
    /// Commits are those of another store, which [`Engine::apply`](crate::Engine::apply) brings. Stored inside SEQ.
    follows: AtomicBool,
    /// How often commits were taken back. Stored inside SEQ.
    reign: AtomicU64,
    /// No history goes back to a deletion of this revision or an earlier one. Only grows, but for commits that are taken back.
    forgotten: AtomicU64,
    transactions_max: usize,
}

/// In this order, so that the mutex, LAST and database 0 share one cache line.
#[repr(C)]
struct State {
    last: u64,
    databases: [Sizes; Database::COUNT],
    sealed: u64,
    /// By revision, which only grows: new ones come at the end.
    pins: Vec<Arc<Pinned>>,
    /// How many of them are transactions'.
    transactions: usize,
    queue: Queue,
    time: Guarded,
}

/// The critical section.
pub(crate) struct Seq<'a> {
    state: MutexGuard<'a, State>,
    sequence: &'a CommitOrder,
}

/// Sees the commits up to VISIBLE, as it is at each look.
#[derive(Clone, Copy)]
pub(crate) struct Visible<'a>(pub(crate) &'a CommitOrder);

impl Horizon for Visible<'_> {
    fn shows(&self, revision: u64) -> bool {
        revision <= self.0.visible().0
    }
}

impl CommitOrder {
    pub(crate) fn new(visibility: Visibility, history: usize, transactions_max: usize, queues: bool) -> CommitOrder {
        let (pins, queue) = (Vec::with_capacity(PINS_AT_FIRST), Queue::default());
        let state = State {
            last: 0,
            sealed: 0,
            databases: Default::default(),
            pins,
            transactions: 0,
            queue,
            time: Guarded::default(),
        };
        CommitOrder {
            state: Padded(Mutex::new(state)),
            visible: AtomicU64::new(0),
            last: AtomicU64::new(0),
            clocks: Clocks::default(),
            oldest_pin: AtomicU64::new(u64::MAX),
            used: AtomicU64::new(0),
            queued: AtomicU64::new(0),
            unqueued: AtomicU64::new(0),
            queues: AtomicBool::new(queues),
            is_queue_short: AtomicBool::new(true),
            visibility,
            history,
            follows: AtomicBool::new(false),
            reign: AtomicU64::new(0),
            forgotten: AtomicU64::new(0),
            transactions_max,
        }
    }

    pub(crate) fn enter(&self) -> Seq<'_> {
        Seq { state: lock(&self.state), sequence: self }
    }

    /// The newest commit that readers see.
    #[inline]
    pub(crate) fn visible(&self) -> Revision {
        Revision(self.visible.load(Ordering::Acquire)) // pairs with the stores in `commit` and `make_visible`
    }

    /// The newest commit.
    pub(crate) fn last(&self) -> Revision {
        Revision(self.last.load(Ordering::Acquire)) // pairs with the store in `commit`
    }

    /// The store's time.
    pub(crate) fn now(&self) -> Now {
        self.clocks.now()
    }

    /// Bytes of all records, as of some recent commit.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.used.load(Ordering::Relaxed) // a hint that stands for nothing but itself
    }

    /// How deep histories are.
    pub(crate) fn depth(&self) -> Depth {
        match self.history {
            0 => Depth::default(),
            // Acquire: pairs with the exchange in `forget`.
            older => Depth { older, forgotten: self.forgotten.load(Ordering::Acquire) },
        }
    }

    /// Whether any history is kept.
    pub(crate) fn keeps_history(&self) -> bool {
        self.history > 0
    }

    /// No history goes back to this deletion from now on.
    pub(crate) fn forget(&self, deletion: Revision) {
        self.forgotten.fetch_max(deletion.0, Ordering::AcqRel); // pairs with the load in `depth`
    }

    /// Bytes of commits that are queued, or were taken from the queue and are still in memory.
    pub(crate) fn queue_bytes(&self) -> u64 {
        // Relaxed, both: figures. The smaller first, since what is queued in between is taken later.
        let unqueued = self.unqueued.load(Ordering::Relaxed);
        self.queued.load(Ordering::Relaxed).saturating_sub(unqueued) // as above
    }

    /// Of what was queued, so many bytes are in memory no more.
    pub(crate) fn note_unqueued(&self, bytes: u64) {
        self.unqueued.fetch_add(bytes, Ordering::Relaxed); // a figure, see `queue_bytes`
    }

    /// Whether readers see a commit at once.
    pub(crate) fn shows_at_once(&self) -> bool {
        self.visibility == Visibility::Immediate
    }

    /// Whether commits are queued. Outside SEQ a hint: `Seq::queues` decides.
    #[inline]
    pub(crate) fn queues(&self) -> bool {
        self.queues.load(Ordering::Relaxed) // a hint, see above
    }

    /// From now on every commit is queued. Returns the newest one that may not have been.
    pub(crate) fn start_queueing(&self) -> Revision {
        // For those who were on their way before.
        self.add_block();
        let seq = self.enter();
        self.queues.store(true, Ordering::Relaxed); // SEQ makes it known to the commit that decides, see `Seq::queues`
        Revision(seq.state.last)
    }

    /// Whether versions are kept now, for someone who reads below the newest. A hint: `Seq::keeps_versions` decides.
    pub(crate) fn keeps_versions(&self) -> bool {
        self.visibility == Visibility::WhenDurable
            || self.history > 0
            || self.oldest_pin.load(Ordering::Relaxed) != u64::MAX // a hint, see above
    }

    /// No one reads below this revision.
    pub(crate) fn oldest_read_point(&self) -> u64 {
        // Acquire: pairs with the stores in `pin` and `unpin`; a pin that comes later is not older than VISIBLE.
        self.visible().0.min(self.oldest_pin.load(Ordering::Acquire))
    }

    /// Moves the store's time: elapsed time forward only, the system clock either way.
    pub(crate) fn tick(&self, now: impl FnOnce(Now) -> Now) {
        let mut seq = self.enter();
        let (now, is_decided) = (now(self.now()), seq.is_decided());
        self.clocks.tick(&mut seq.state.time, now, is_decided);
    }

    /// The disk takes nothing for now, or never again: readers' time waits for no commit.
    pub(crate) fn free_readers(&self) {
        self.clocks.free_readers(&mut self.enter().state.time);
    }

    /// A read point for a transaction: at VISIBLE, or at LAST.
    ///
    /// # Errors
    /// As many are open as there may be.
    pub(crate) fn pin(&self, at_last: bool) -> Result<Arc<Pinned>, Error> {
        let revision = |state: &State| if at_last { state.last } else { self.visible().0 };
        self.pin_at(true, at_last, revision).ok_or(Error::TooManyTransactions { max: self.transactions_max })
    }

    /// A read point at VISIBLE for the length of one call.
    pub(crate) fn pin_briefly(&self) -> Arc<Pinned> {
        self.pin_at(false, false, |_| self.visible().0).expect("calls are not counted")
    }

    /// The same at LAST, for one attempt.
    pub(crate) fn pin_last(&self) -> Arc<Pinned> {
        self.pin_at(false, true, |state| state.last).expect("attempts are not counted")
    }

    /// None for a transaction too many.
    fn pin_at(&self, is_transaction: bool, at_last: bool, revision: impl Fn(&State) -> u64) -> Option<Arc<Pinned>> {
        // All memory comes from outside SEQ, and what is left over goes back there.
        let mut pinned = Arc::new(Pinned::new(is_transaction));
        let mut room = Vec::new();
        loop {
            let mut seq = self.enter();
            let state = &mut *seq.state;
            if is_transaction && state.transactions >= self.transactions_max {
                return None;
            }
            let pins = state.pins.len();
            if pins == state.pins.capacity() {
                if room.capacity() <= pins {
                    drop(seq);
                    room = Vec::with_capacity(2 * (pins + 1));
                    continue;
                }
                room.append(&mut state.pins);
                std::mem::swap(&mut room, &mut state.pins);
            }
            let new = Arc::get_mut(&mut pinned).expect("nobody else has it yet");
            new.reign = self.reign();
            (new.revision, new.now) = match self.follows() {
                false => (Revision(revision(state)), if at_last { self.now() } else { self.clocks.readers() }),
                // Of another store's commits nobody looks at more than readers see: they may be taken back.
                true => (self.visible(), self.clocks.readers()),
            };
            let at = state.pins.partition_point(|other| other.revision <= new.revision);
            state.pins.insert(at, Arc::clone(&pinned));
            state.transactions += usize::from(is_transaction);
            seq.note_oldest();
            drop(seq);
            return Some(pinned);
        }
    }

    /// Gives a read point up. One that was revoked is gone already.
    pub(crate) fn unpin(&self, pinned: &Arc<Pinned>) {
        let mut seq = self.enter();
        if let Some(at) = seq.state.pins.iter().position(|other| Arc::ptr_eq(other, pinned)) {
            seq.take_out(at);
        }
    }

    /// Takes the oldest read point from its reader. Returns whether there was one.
    pub(crate) fn revoke_oldest(&self) -> bool {
        let mut seq = self.enter();
        let Some(oldest) = seq.state.pins.first() else { return false };
        oldest.revoke();
        seq.take_out(0);
        true
    }

    /// Before a commit: memory for it in the queue, so that none is asked for inside SEQ.
    pub(crate) fn make_place(&self) {
        // Relaxed: a hint, some commits before there is no place left.
        if self.queues() && self.is_queue_short.load(Ordering::Relaxed) {
            self.add_block();
        }
    }

    fn add_block(&self) {
        let mut block = Some(Box::new(Queue::with_room()));
        let mut seq = self.enter();
        if seq.state.queue.is_short() {
            seq.state.queue.go_on_in(block.take().expect("nobody has taken it"));
        }
        self.is_queue_short.store(false, Ordering::Relaxed); // a hint, see `make_place`
        drop(seq);
        // One that somebody else was quicker with goes here, outside.
    }

    /// Ends the group of commits to be synced next: takes what is queued. `spare` is an empty queue, whose memory changes places
    /// with that of this one: who calls often keeps it.
    pub(crate) fn seal(&self, spare: &mut Queue) -> (Revision, Vec<Batch>) {
        if spare.is_short() {
            *spare = Queue::with_room();
        }
        let mut seq = self.enter();
        seq.state.sealed = seq.state.last;
        self.clocks.seal(&mut seq.state.time);
        let sealed = Revision(seq.state.sealed);
        std::mem::swap(&mut seq.state.queue, spare);
        self.is_queue_short.store(false, Ordering::Relaxed); // a hint, see `make_place`
        drop(seq);
        (sealed, spare.take_all())
    }

    /// A mistake to be planted: readers see what came while the group was synced.
    pub(crate) fn make_all_visible(&self) {
        let mut seq = self.enter();
        self.visible.store(seq.state.last, Ordering::Release); // pairs with the load in `visible`
        self.clocks.show(&mut seq.state.time, true);
    }

    /// The end of the newest group.
    pub(crate) fn sealed(&self) -> Revision {
        Revision(self.enter().state.sealed)
    }

    /// How many commits are queued, if the newest group ends at `sealed`.
    pub(crate) fn queued_after(&self, sealed: Revision) -> u64 {
        let seq = self.enter();
        // The group may have been taken back meanwhile.
        if seq.state.queue.is_empty() { 0 } else { seq.state.last - sealed.0.min(seq.state.sealed) }
    }

    /// Begins where a store was left: all that was loaded is visible. Before anyone else knows the store.
    pub(crate) fn resume(&self, last: Revision, now: Now) {
        let mut seq = self.enter();
        (seq.state.last, seq.state.sealed) = (last.0, last.0);
        seq.state.databases.iter_mut().for_each(|sizes| sizes.changed_at = last);
        // Release, both: pair with the loads in `last` and `visible`.
        self.last.store(last.0, Ordering::Release);
        self.visible.store(last.0, Ordering::Release); // as above
        self.clocks.resume(now);
    }

    /// The commits up to `revision` are on disk. Readers see them when all of their group are.
    pub(crate) fn make_visible(&self, revision: Revision) {
        let mut seq = self.enter();
        assert!(revision.0 <= seq.state.sealed, "only what was sealed can be on disk");
        if revision.0 < seq.state.sealed {
            return; // of the commits inside a group, versions are gone that nobody could read
        }
        if revision > self.visible() {
            self.visible.store(revision.0, Ordering::Release); // Release: pairs with the load in `visible`
            let is_decided = seq.is_decided();
            self.clocks.show(&mut seq.state.time, is_decided);
        }
    }
}

impl Seq<'_> {
    pub(crate) fn now(&self) -> Now {
        self.sequence.now()
    }

    /// Whether readers see every commit.
    fn is_decided(&self) -> bool {
        self.sequence.visible().0 == self.state.last
    }

    /// The commit that comes next gives a key a duration.
    pub(crate) fn note_duration(&mut self) {
        self.state.time.note_duration();
    }

    /// Whether this commit must be queued. One that began without knowing begins again.
    pub(crate) fn queues(&self) -> bool {
        self.sequence.queues() // stored inside SEQ, where this is
    }

    /// Whether someone may read below the commit that comes next.
    pub(crate) fn keeps_versions(&self) -> bool {
        self.sequence.visibility == Visibility::WhenDurable || self.sequence.history > 0 || !self.state.pins.is_empty()
    }

    /// The commit: it gets the next revision, is queued, and `publish` makes it known. Nothing can fail any more.
    pub(crate) fn commit(&mut self, delta: &Delta, batch: Option<Batch>, publish: impl FnOnce(Revision)) -> Revision {
        self.count(delta);
        let revision = self.commit_batch(batch, publish);
        delta.parts().for_each(|part| self.state.databases[part.database.index()].changed_at = revision);
        revision
    }

    fn commit_batch(&mut self, batch: Option<Batch>, publish: impl FnOnce(Revision)) -> Revision {
        let revision = Revision(self.state.last + 1);
        self.state.last = revision.0;
        self.queue(batch, revision);
        publish(revision);
        self.sequence.last.store(revision.0, Ordering::Release); // pairs with the load in `last`
        if self.sequence.visibility == Visibility::Immediate {
            // After `publish`: who sees this revision sees what it changed. Release: pairs with the load in `visible`.
            self.sequence.visible.store(revision.0, Ordering::Release); // as above
        }
        revision
    }

    /// Queues a commit for the journal and for watches, if there is either.
    pub(crate) fn queue(&mut self, batch: Option<Batch>, revision: Revision) {
        if let Some(mut batch) = batch {
            batch.revision = revision;
            // Relaxed, both: a figure, only stored inside SEQ.
            let queued = self.sequence.queued.load(Ordering::Relaxed) + batch.memory_bytes();
            self.sequence.queued.store(queued, Ordering::Relaxed); // as above
            self.state.queue.push(batch);
            if self.state.queue.is_short() {
                self.sequence.is_queue_short.store(true, Ordering::Relaxed); // a hint, see `make_place`
            }
        }
    }

    /// The revisions at which someone may still read; ends the section. Where `points` has too little room it gets more outside,
    /// and those of then are taken: later ones serve as well, if the lock of the key's bucket is held all the while.
    pub(crate) fn read_points(mut self, points: &mut ReadPoints) {
        // The pins, VISIBLE and SEALED.
        while points.points.capacity() < self.state.pins.len() + 2 {
            let (sequence, needed) = (self.sequence, self.state.pins.len() + 2);
            drop(self);
            points.points = Vec::with_capacity(2 * needed);
            self = sequence.enter();
        }
        let visible = self.sequence.visible().0;
        let sealed = self.state.sealed.max(visible);
        points.points.clear();
        points.points.extend(self.state.pins.iter().map(|pin| pin.revision.0));
        for point in [visible, sealed] {
            if let Err(at) = points.points.binary_search(&point) {
                points.points.insert(at, point);
            }
        }
        points.visible = visible;
        let depth = self.sequence.depth();
        (points.history, points.forgotten) = (depth.older, depth.forgotten);
    }

    /// Takes a pin out of the list. Who holds it frees it: it has its own reference as long as it is listed.
    fn take_out(&mut self, at: usize) {
        let pinned = self.state.pins.remove(at);
        self.state.transactions -= usize::from(pinned.is_transaction);
        self.note_oldest();
    }

    fn note_oldest(&mut self) {
        let oldest = self.state.pins.first().map_or(u64::MAX, |pin| pin.revision.0);
        self.sequence.oldest_pin.store(oldest, Ordering::Release); // pairs with the load in `oldest_read_point`
    }
}
