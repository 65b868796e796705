//! The store's side of its journal: room before a commit, and the rounds that bring what was committed to the disk. Knows both
//! the order of commits and the journal's writer; knows nothing of keys, of clocks, or of the thread that calls it.
//!
//! | a round | |
//! |---|---|
//! | seal | takes what is queued; SEALED = LAST |
//! | append, sync if the policy asks | a failure is final: see below |
//! | VISIBLE = what is on disk | where readers wait for that; never LAST, which may have moved since |
//! | hand on to watches | after VISIBLE: no event is ahead of what readers see |
//! | wake who waits, make room for what comes | without room the next writes are refused, and it is tried again each round |
//!
//! A committer that finds no room runs a round itself, before it has locked anything, or waits for the thread that runs one.
//!
//! **Positions.** A command that looked at more than readers see leaves in its worker what its answer must wait for:
//! a commit its own, whatever was refused by a condition, or found nothing to do, LAST after its last look. So no answer tells of
//! anything that a power cut can take back. Reads look at VISIBLE and leave none.
//!
//! **Failure.** After a failed write or sync nobody knows what is on the disk: VISIBLE stays, reads go on at it, new writes are
//! refused, and answers that wait are told that their outcome is unknown.

use std::time::Duration;

use kvd_journal::{BatchSize, Error as JournalError, Policy, Purged, Purpose, Refused, Reservation, Writer};
use kvd_types::{Error, Limit, LimitExceeded, Revision};

use crate::commit::position::Position;
use crate::commit::queue::Batch;
use crate::commit::visibility::Reached;
use crate::commit::waiting::Halt;
use crate::durability::journal::{End, Journal};
use crate::durability::pause::Pause;
use crate::planted::{self, Bug};
use crate::store::{Engine, Store, Worker};
use crate::sync::{MutexGuard, Ordering, lock};

/// The writer in use. Whoever panics with it leaves commits that will never be written, and others who wait for them: a failure
/// like any other.
struct Alone<'a> {
    journal: &'a Journal,
    store: &'a Store,
    end: MutexGuard<'a, Option<End>>,
}

impl Drop for Alone<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            *self.end = None;
            self.journal.fail(self.store, "a mistake in kvd has ended who writes the journal: see the log".to_owned());
        }
    }
}

/// What a round has come to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flushed {
    /// Commits that it found.
    pub commits: usize,
    /// When there has to be another, whether there are commits or not: until then the policy lets the last ones wait for the
    /// disk.
    pub due_ms: Option<u64>,
}

/// How a store and its disk are doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Durability {
    /// The newest revision on disk.
    pub durable: Revision,
    /// The newest snapshot; none in the beginning.
    pub snapshot: Option<Revision>,
    /// Bytes of commits since then, as a start would read them.
    pub journal_bytes: u64,
    /// There is no room for further segments: writes are refused once the room in this one is used up.
    pub is_full: bool,
    /// What it waits for, as far as the last round has seen that.
    pub pause: Option<Pause>,
    /// Why no write is taken until restart.
    pub failure: Option<String>,
}

impl Journal {
    /// One round, by whoever comes; `must_sync` whatever the policy says.
    fn round(&self, store: &Store, now_ms: u64, must_sync: bool) -> Result<Flushed, JournalError> {
        if let Some(log) = self.log() {
            log.make_room();
            return Ok(Flushed::default());
        }
        self.write(store, |end| self.round_of(store, end, now_ms, must_sync))
    }

    /// Does what a writer is needed for, alone.
    fn write<T>(
        &self,
        store: &Store,
        work: impl FnOnce(&mut End) -> Result<T, JournalError>,
    ) -> Result<T, JournalError> {
        let mut alone = Alone { journal: self, store, end: lock(&self.end) };
        let Some(end) = &mut *alone.end else { return Err(JournalError::Closed) };
        self.note_failure(store, work(end))
    }

    fn round_of(&self, store: &Store, end: &mut End, now_ms: u64, must_sync: bool) -> Result<Flushed, JournalError> {
        let (_, batches) = store.sequence.seal(&mut end.spare);
        let commits = batches.len();
        if commits > 0 || end.writer.has_unwritten() {
            let bytes: u64 = batches.iter().map(|batch| batch.encoded.size().bytes() as u64).sum();
            self.bytes.fetch_add(bytes, Ordering::Relaxed); // a figure that stands for nothing else
            end.is_marked = false;
            end.unwritten_bytes += batches.iter().map(Batch::memory_bytes).sum::<u64>();
            let result = end.writer.append(batches.into_iter().map(into_journal).collect(), store.wall_ms(now_ms));
            if !end.writer.has_unwritten() {
                store.sequence.note_unqueued(std::mem::take(&mut end.unwritten_bytes));
            }
            end.unshown.extend(result?);
        }
        if planted::is_at_disk(Bug::WatchedBeforeSync) {
            store.changes.add(std::mem::take(&mut end.unshown));
        }
        if must_sync {
            end.writer.sync()?;
        } else {
            end.writer.sync_if_due(now_ms)?;
        }
        self.publish(store, end);
        let pause = match end.writer.make_room(|| store.snapshot_bytes()) {
            Ok(has_begun) => {
                // A new segment begins after the old one was synced.
                if has_begun {
                    self.publish(store, end);
                }
                None
            }
            Err(error) => Some(Pause::of(&error).ok_or(error)?),
        };
        *lock(&self.pause) = pause;
        Ok(Flushed { commits, due_ms: end.writer.sync_due_ms() })
    }

    /// Readers see what is on disk, then watches do, and who waited for it is woken.
    fn publish(&self, store: &Store, end: &mut End) {
        // A start would not find it, until a snapshot has what somebody has removed; or keys would go at a wrong time.
        let is_held = end.writer.lost() > self.newest_snapshot() || store.sequence.clocks.hold_syncs();
        if !is_held {
            self.make_visible(store, &end.writer);
        }
        // Of a group that the disk had no room for as a whole, readers see nothing yet.
        let is_seen = !is_held && store.sequence.visible() >= end.writer.durable();
        if is_seen || store.sequence.shows_at_once() {
            store.changes.add(std::mem::take(&mut end.unshown));
        }
    }

    fn make_visible(&self, store: &Store, writer: &Writer) {
        let durable = writer.durable();
        self.durable.store(durable.0, Ordering::Relaxed); // a figure; what readers see is VISIBLE
        if planted::is_at_disk(Bug::VisibleIsLast) {
            store.sequence.make_all_visible();
        } else {
            store.sequence.make_visible(durable);
        }
        let halt = if writer.has_unwritten() { Halt::ForNow } else { Halt::None };
        if halt == Halt::ForNow {
            store.sequence.free_readers();
        }
        store.waiting.wake(&store.sequence, halt);
    }

    /// A failure is final: from here on no commit passes SEQ, and nobody waits for what will not come.
    fn note_failure<T>(&self, store: &Store, result: Result<T, JournalError>) -> Result<T, JournalError> {
        if let Err(error) = &result {
            self.fail(store, error.to_string());
        }
        result
    }

    fn fail(&self, store: &Store, why: String) {
        if self.failure.set(why).is_ok() {
            store.fail();
            if planted::is_at_disk(Bug::FailureShowsAll) {
                store.sequence.make_all_visible();
            }
            store.waiting.wake(&store.sequence, Halt::ForGood);
        }
    }

    /// Readers see what is on disk: also what was kept from them until there was a snapshot.
    pub(crate) fn publish_again(&self, store: &Store) -> Result<(), JournalError> {
        if self.is_member() {
            return Ok(()); // what readers see is for most members to say
        }
        self.write(store, |end| {
            self.publish(store, end);
            Ok(())
        })
    }

    /// Goes on in a new segment, where the one in use was found damaged: a snapshot that begins now needs nothing of that.
    ///
    /// # Errors
    /// One that passes; all others are final.
    pub(crate) fn leave_segment(&self, store: &Store) -> Result<(), JournalError> {
        self.write(store, |end| match end.writer.leave_segment() {
            Err(error) if error.is_passing() => Ok(Err(error)),
            left => {
                left?;
                self.publish(store, end);
                Ok(Ok(()))
            }
        })?
    }

    /// Whether there is a segment of this process: a start on a full disk begins none before there is room. Until then the disk
    /// does not know the revision to go on after, and no snapshot may be of it.
    pub(crate) fn has_begun(&self) -> bool {
        self.is_member() || lock(&self.end).as_ref().is_some_and(|end| end.writer.has_begun())
    }

    /// Puts everything up to now on disk. Returns how far that is.
    pub(crate) fn sync(&self, store: &Store, now_ms: u64) -> Result<Revision, JournalError> {
        self.write(store, |end| {
            self.round_of(store, end, now_ms, true)?;
            Ok(end.writer.durable())
        })
    }
}

fn into_journal(batch: Batch) -> kvd_journal::Batch {
    let reservation = batch.reservation.expect("a commit takes room where there is a journal");
    kvd_journal::Batch { revision: batch.revision, term: 0, encoded: batch.encoded, reservation }
}

/// Takes room in the journal, if there is one: with `memory_limit`, the only step of a commit that waits or is refused. No lock
/// is held.
pub(crate) fn reserve(
    store: &Store,
    worker: &Worker,
    size: BatchSize,
    purpose: Purpose,
) -> Result<Option<Reservation>, Error> {
    // What is applied is in the log already.
    let Some(journal) = store.durable.get().filter(|_| !worker.is_applying) else { return Ok(None) };
    let size = if store.keeps_history() { size.timed() } else { size };
    let size = if journal.is_member() { size.in_entry() } else { size };
    let size = worker.mark.as_ref().map_or(size, |mark| size.put(0, mark.len(), 0));
    size.check().map_err(|large| {
        let (max, actual) = (large.max as u64, Some(large.actual as u64));
        Error::LimitExceeded(LimitExceeded { limit: Limit::BatchBytes, max, actual, item: None })
    })?;
    let mut has_tried = false;
    loop {
        let refused = match journal.room.reserve(size, purpose, store.sequence.last()) {
            Ok(reservation) => return Ok(Some(reservation)),
            Err(refused) => refused,
        };
        let must_sync = match refused {
            Refused::Wait { .. } => false,
            Refused::Behind => true,
            Refused::DiskFull { needed } => match *lock(&journal.pause) {
                // A shortage passes within moments, and to try again costs next to nothing.
                Some(Pause::System(_)) if !std::mem::replace(&mut has_tried, true) => false,
                Some(Pause::System(_)) => return Err(Error::Shortage),
                _ => return Err(Error::DiskFull { needed }),
            },
            Refused::Failed => {
                store.check_open()?;
                return Err(Error::JournalFailed);
            }
        };
        // What it finds, a failure too, the next look at the room shows.
        let _ = journal.round(store, store.sequence.now().elapsed_ms, must_sync);
    }
}

/// Brings what was committed to the journal, and to the disk where readers wait for that: so that what is kept until then can go.
/// Returns false where it can't go yet: someone else takes what is queued, or readers are shown nothing before there is a
/// snapshot or space on the disk.
///
/// # Errors
/// The store takes no commit any more.
pub(crate) fn catch_up(store: &Store) -> Result<bool, Error> {
    let Some(journal) = store.durable.get() else { return Ok(store.sequence.shows_at_once()) };
    let (must_sync, last) = (!store.sequence.shows_at_once(), store.sequence.last());
    // What it finds, the next line shows.
    let _ = journal.round(store, store.sequence.now().elapsed_ms, must_sync);
    store.check_writable().map(|()| store.sequence.visible() >= last)
}

impl Engine {
    /// The flusher's round: what was committed goes to the journal, to the disk as the policy has it, then to readers, and then
    /// to watches. Without a journal to these two alone. For the thread that also calls
    /// [`sleep_until_commits`](Engine::sleep_until_commits).
    ///
    /// # Errors
    /// All are final; a full disk is none, nor is a shortage of the system's.
    pub fn flush(&self, now_ms: u64) -> Result<Flushed, JournalError> {
        let store = self.parts();
        match store.durable.get() {
            Some(journal) => journal.round(store, now_ms, false),
            None => {
                let commits = store.changes.relay(&store.sequence);
                store.waiting.wake(&store.sequence, Halt::None);
                Ok(Flushed { commits, due_ms: None })
            }
        }
    }

    /// The store is idle: says on disk how far the journal is durable, so that rot in its last group is told from a power cut.
    ///
    /// # Errors
    /// All are final.
    ///
    /// # Panics
    /// Without a journal.
    pub fn mark(&self, now_ms: u64) -> Result<(), JournalError> {
        let (store, journal) = (self.parts(), self.journal());
        journal.write(store, |end| {
            if end.is_marked || journal.policy == Policy::Off {
                return Ok(());
            }
            end.is_marked = end.writer.mark(store.wall_ms(now_ms))?;
            journal.publish(store, end);
            Ok(())
        })
    }

    /// Blocks until there are commits to flush, for `timeout` at most. Returns whether there may be some.
    pub fn sleep_until_commits(&self, timeout: Duration) -> bool {
        self.sleep_until_many_commits(1, timeout)
    }

    /// The same until there are so many commits, for callers that have reason to think that they are about to come.
    pub fn sleep_until_many_commits(&self, count: usize, timeout: Duration) -> bool {
        self.parts().waiting.wait_for_commits(&self.parts().sequence, count as u64, timeout)
    }

    /// Wakes who sleeps until there are commits, now or next time.
    pub fn wake_flusher(&self) {
        self.parts().waiting.ring_anyway();
    }

    /// Blocks until readers see `position`, of [`Worker::position`](crate::Worker::position): then its answer may leave.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when the journal has failed, or the commit was taken back.
    pub fn wait(&self, position: Position) -> Result<(), Error> {
        self.parts().waiting.wait(&self.parts().sequence, position)
    }

    /// Whether readers see what stands at `position`, and an answer may tell of it.
    #[inline]
    pub fn shows(&self, position: Position) -> bool {
        self.parts().sequence.shows(position) == Some(true)
    }

    /// The same for callers with a waker instead of a thread.
    pub fn reached(&self, position: Position) -> Reached {
        Reached::new(self.clone(), position)
    }

    /// Ends the journal in order, after [`close`](Engine::close): everything is on disk, and the next start has nothing to cut.
    ///
    /// # Errors
    /// The stop was not in order: the journal has failed, now or before.
    ///
    /// # Panics
    /// Without a journal.
    pub fn finish(&self, now_ms: u64) -> Result<(), JournalError> {
        let (store, journal) = (self.parts(), self.journal());
        journal.round(store, now_ms, true)?;
        let Some(end) = lock(&journal.end).take() else { return Err(JournalError::Closed) };
        journal.note_failure(store, end.writer.close(store.wall_ms(now_ms)))
    }

    /// Removes what the two newest snapshots don't need, for callers that can't make another.
    ///
    /// # Errors
    /// What the operating system says.
    ///
    /// # Panics
    /// Without a journal.
    pub fn purge(&self) -> Result<Purged, JournalError> {
        self.journal().snapshots.purge()
    }

    /// A file that a start would need and that someone has removed, or cut to nothing, and what that costs. The store has it all:
    /// a snapshot takes its place. Not while one is being made.
    ///
    /// # Panics
    /// Without a journal.
    pub fn lost_file(&self) -> Option<(String, String)> {
        let (store, journal) = (self.parts(), self.journal());
        // The one in use first: when the journal goes on in another, the gap shows. A failure is noted there.
        let _ = journal.write(store, |end| end.writer.check_name());
        match journal.snapshots.check_files() {
            Err(JournalError::Missing { file, what } | JournalError::Damaged { file, what, .. }) => Some((file, what)),
            // What else is wrong, whoever writes will come upon.
            _ => None,
        }
    }

    /// Bytes that the disk has left; all ones where that is not known.
    ///
    /// # Panics
    /// Without a journal.
    pub fn disk_free_bytes(&self) -> u64 {
        self.journal().snapshots.disk_free_bytes()
    }

    /// How the store and its disk are doing; none without a journal.
    pub fn durability(&self) -> Option<Durability> {
        let journal = self.parts().durable.get()?;
        // Relaxed, all: figures that stand for nothing else.
        let snapshot = journal.snapshot.load(Ordering::Relaxed);
        Some(Durability {
            durable: Revision(journal.durable.load(Ordering::Relaxed)), // as above
            snapshot: (snapshot > 0).then_some(Revision(snapshot)),
            journal_bytes: journal.bytes().saturating_sub(journal.bytes_in_snapshot.load(Ordering::Relaxed)), // as above
            is_full: journal.room.is_full(),
            // A round notes a pause or a failure last, when clients have been refused already.
            pause: journal.room.stall_reason().map(Pause::Unwritten).or_else(|| lock(&journal.pause).clone()),
            failure: journal.failure.get().or(journal.room.failure().filter(|_| !journal.is_member())).cloned(),
        })
    }
}
