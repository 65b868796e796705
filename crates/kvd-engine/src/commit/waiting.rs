//! Wake-ups for responses that wait for their commits, for the appender, which waits for such responses, and for the flusher,
//! which waits for commits.
//!
//! No wake-up is lost:
//!
//! - A response checks VISIBLE and APPENDED and registers under one lock. The thread that stores either then takes that lock.
//! - A response asks for an append under that lock too, after its commit was queued. The appender clears the request before it
//!   takes the queue.
//! - The flusher publishes the revision that should wake it, and then checks the queue under the sequencer lock. A
//!   commit is queued under the sequencer lock and then checks that revision.

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kvd_failpoints::failpoint;
use kvd_types::{Error, Revision};

use crate::commit::position::Position;
use crate::commit::sequencer::Sequencer;
use crate::request_thread;
use crate::sync::{AtomicU64, Condvar, Mutex, MutexGuard, Ordering, Padded, lock};

/// The value of `wakes_at` while the flusher is awake.
const AWAKE: u64 = u64::MAX;

/// The value of `appended` in a store whose responses only wait until their commits are visible.
const NOT_TRACKED: u64 = u64::MAX;

pub(crate) struct Waiting {
    /// The newest revision that survives a crash of the process (APPENDED). It is written with the journal's writer locked.
    appended: Padded<AtomicU64>,
    responses: Mutex<ResponseWaiters>,
    /// The condition variable on which threads block until a position is reached. It is used with the `responses` mutex.
    reached: Condvar,
    /// The condition variable on which the appender blocks. It is used with the `responses` mutex.
    appender: Condvar,
    /// The revision whose commit wakes the flusher. The flusher writes this value before checking the queue, and
    /// commits read it after queueing.
    wakes_at: AtomicU64,
    /// Used with `flusher_condvar`.
    flusher: Mutex<Flusher>,
    flusher_condvar: Condvar,
}

#[derive(Default)]
struct Flusher {
    /// Whether the flusher has a pending wake-up.
    is_notified: bool,
    /// Set if a task takes the place of the flusher thread.
    task: Option<Waker>,
}

#[derive(Default)]
struct ResponseWaiters {
    /// Wakers by revision and ticket. The ticket distinguishes waiters for the same revision.
    waiting: BTreeMap<(Revision, u64), Waker>,
    next: u64,
    /// The number of blocked threads. If it is 0, the system call to notify them is skipped.
    threads: usize,
    /// Whether the journal has stalled, in which case waiters get an error.
    halt: Halt,
    is_append_wanted: bool,
}

/// Whether responses have stopped being released, either temporarily or permanently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Halt {
    #[default]
    None,
    /// Commits stay unwritten until disk space is available.
    Temporary,
    /// No further commit will be written.
    Permanent,
}

impl Default for Waiting {
    fn default() -> Waiting {
        Waiting {
            appended: Padded(AtomicU64::new(NOT_TRACKED)),
            responses: Mutex::default(),
            reached: Condvar::default(),
            appender: Condvar::default(),
            wakes_at: AtomicU64::new(AWAKE),
            flusher: Mutex::default(),
            flusher_condvar: Condvar::default(),
        }
    }
}

impl Waiting {
    fn appended(&self) -> u64 {
        self.appended.load(Ordering::Acquire) // Acquire: pairs with the atomic store in `note_appended`
    }

    /// Records that the journal has the commits up to `revision`. From the first call on, responses wait for such a call.
    pub(crate) fn note_appended(&self, revision: Revision) {
        self.appended.store(revision.0, Ordering::Release); // Release: pairs with the load in `appended`
    }

    /// Returns whether a response at `position` may be sent, or `None` if commits were discarded since the position was taken.
    #[inline]
    pub(crate) fn is_reached(&self, sequencer: &Sequencer, position: Position) -> Option<bool> {
        let revision = position.revision().0;
        // The response to a read must not load a cache line that every append writes.
        if revision > 0 && revision > self.appended() {
            return Some(false);
        }
        sequencer.is_visible(position)
    }

    /// Returns the result for a response at `position`, or `None` if it must keep waiting.
    fn outcome(&self, sequencer: &Sequencer, position: Position, halt: Halt) -> Option<Result<(), Error>> {
        match self.is_reached(sequencer, position) {
            Some(true) => Some(Ok(())),
            Some(false) if halt == Halt::None => None,
            _ => Some(Err(Error::OutcomeUnknown)),
        }
    }

    /// Blocks until `position` is reached. Returns [`Error::OutcomeUnknown`] if the commit was discarded or the journal
    /// has stalled.
    pub(crate) fn wait(&self, sequencer: &Sequencer, position: Position) -> Result<(), Error> {
        request_thread::assert_may_block();
        if self.is_reached(sequencer, position) == Some(true) {
            return Ok(());
        }
        if position.revision().0 > self.appended() {
            self.wake_appender();
        }

        let mut responses = lock(&self.responses);
        loop {
            if let Some(outcome) = self.outcome(sequencer, position, responses.halt) {
                return outcome;
            }
            responses.threads += 1;
            responses = self.reached.wait(responses).unwrap_or_else(std::sync::PoisonError::into_inner);
            responses.threads -= 1;
        }
    }

    /// Wakes the waiters whose position is now reached, or all waiters if the journal has stalled.
    pub(crate) fn wake(&self, sequencer: &Sequencer, halt: Halt) {
        let mut responses = lock(&self.responses);
        if responses.halt != Halt::Permanent {
            responses.halt = halt;
        }

        let next = sequencer.visible().0.min(self.appended()).checked_add(1);
        let still_waiting = match next {
            Some(next) if responses.halt == Halt::None => responses.waiting.split_off(&(Revision(next), 0)),
            _ => BTreeMap::new(),
        };
        let reached = std::mem::replace(&mut responses.waiting, still_waiting);
        let threads = responses.threads;
        drop(responses);

        if threads > 0 {
            self.reached.notify_all();
        }
        for waker in reached.into_values() {
            waker.wake();
        }
    }

    /// Wakes all waiters after commits were discarded.
    pub(crate) fn wake_all(&self) {
        let mut responses = lock(&self.responses);
        let waiting = std::mem::take(&mut responses.waiting);
        let threads = responses.threads;
        drop(responses);

        if threads > 0 {
            self.reached.notify_all();
        }
        for waker in waiting.into_values() {
            waker.wake();
        }
    }

    /// Wakes the appender, or makes its next sleep return immediately.
    pub(crate) fn wake_appender(&self) {
        self.request_append(lock(&self.responses));
    }

    fn request_append(&self, mut responses: MutexGuard<'_, ResponseWaiters>) {
        let was_wanted = std::mem::replace(&mut responses.is_append_wanted, true);
        drop(responses);

        if !was_wanted {
            self.appender.notify_one();
        }
    }

    /// Blocks the appender until it is woken or `timeout` passes. Returns false on a timeout.
    pub(crate) fn wait_for_append_request(&self, timeout: Duration) -> bool {
        let mut responses = lock(&self.responses);
        while !responses.is_append_wanted {
            let (guard, waited) =
                self.appender.wait_timeout(responses, timeout).unwrap_or_else(std::sync::PoisonError::into_inner);
            responses = guard;
            if waited.timed_out() {
                break;
            }
        }
        std::mem::take(&mut responses.is_append_wanted)
    }

    /// Wakes the flusher if enough commits are queued. This costs a single load while the flusher is awake.
    pub(crate) fn notify_flusher(&self, sequencer: &Sequencer) {
        // Acquire: pairs with the atomic store in `wait_for_commits`. Both threads pass the sequencer lock, so at least
        // one sees the other's write.
        let wakes_at = self.wakes_at.load(Ordering::Acquire);
        // AcqRel: the swap lets only one of the concurrent commits wake the flusher.
        if wakes_at != AWAKE && sequencer.last().0 >= wakes_at && self.wakes_at.swap(AWAKE, Ordering::AcqRel) != AWAKE {
            self.wake_flusher();
        }
    }

    /// Wakes the flusher, or makes its next sleep return immediately.
    pub(crate) fn wake_flusher(&self) {
        let mut flusher = lock(&self.flusher);
        flusher.is_notified = true;
        let task = flusher.task.take();
        drop(flusher);

        match task {
            Some(task) => task.wake(),
            None => self.flusher_condvar.notify_one(),
        }
    }

    /// Like `wait_for_commits`, for a task.
    pub(crate) fn poll_commits(&self, sequencer: &Sequencer, count: u64, context: &Context<'_>) -> Poll<()> {
        let sealed = sequencer.sealed();
        self.wakes_at.store(sealed.0 + count, Ordering::Release); // Release: pairs with the load in `notify_flusher`
        let is_queued = sequencer.queued_after(sealed) >= count;

        let mut flusher = lock(&self.flusher);
        if !std::mem::take(&mut flusher.is_notified) && !is_queued {
            flusher.task = Some(context.waker().clone());
            return Poll::Pending;
        }

        self.wakes_at.store(AWAKE, Ordering::Release); // Release: pairs with the load in `notify_flusher`
        Poll::Ready(())
    }

    /// Blocks the flusher until `count` commits are queued, it is woken explicitly, or `timeout` passes. Returns false
    /// on a timeout.
    pub(crate) fn wait_for_commits(&self, sequencer: &Sequencer, count: u64, timeout: Duration) -> bool {
        let sealed = sequencer.sealed();
        self.wakes_at.store(sealed.0 + count, Ordering::Release); // Release: pairs with the load in `notify_flusher`
        let mut is_woken = sequencer.queued_after(sealed) >= count;

        let mut flusher = lock(&self.flusher);
        while !is_woken && !flusher.is_notified {
            let (guard, waited) =
                self.flusher_condvar.wait_timeout(flusher, timeout).unwrap_or_else(std::sync::PoisonError::into_inner);
            flusher = guard;
            if waited.timed_out() {
                break;
            }
        }

        is_woken |= std::mem::take(&mut flusher.is_notified);
        self.wakes_at.store(AWAKE, Ordering::Release); // Release: pairs with the load in `notify_flusher`
        is_woken
    }

    /// Polls whether `position` is reached. If it is not, registers the task's waker under `ticket`.
    pub(crate) fn poll(
        &self,
        sequencer: &Sequencer,
        position: Position,
        ticket: &mut Option<u64>,
        context: &Context<'_>,
    ) -> Poll<Result<(), Error>> {
        if self.is_reached(sequencer, position) == Some(true) {
            return Poll::Ready(Ok(()));
        }

        let mut responses = lock(&self.responses);
        // The injected bug skips this second check under the lock.
        if !failpoint!(CheckedThenRegistered)
            && let Some(outcome) = self.outcome(sequencer, position, responses.halt)
        {
            return Poll::Ready(outcome);
        }

        let number = *ticket.get_or_insert(responses.next);
        responses.next = responses.next.max(number + 1);
        responses.waiting.insert((position.revision(), number), context.waker().clone());
        if position.revision().0 > self.appended() {
            self.request_append(responses);
        }
        Poll::Pending
    }

    /// Removes the waker of a cancelled wait.
    pub(crate) fn leave(&self, position: Position, ticket: u64) {
        lock(&self.responses).waiting.remove(&(position.revision(), ticket));
    }
}
