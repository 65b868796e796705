//! Wake-ups for responses that wait for a commit to become visible, and for the flusher, which waits for commits.
//!
//! No wake-up is lost:
//!
//! - A response checks VISIBLE and registers under one lock. The flusher stores VISIBLE and then takes that lock.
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
use crate::sync::{AtomicU64, Condvar, Mutex, Ordering, lock};

/// The value of `wakes_at` while the flusher is awake.
const AWAKE: u64 = u64::MAX;

pub(crate) struct Waiting {
    responses: Mutex<ResponseWaiters>,
    /// The condition variable on which threads block until a commit is visible. It is used with the `responses` mutex.
    reached: Condvar,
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
    /// Whether visibility has stalled, in which case waiters get an error.
    halt: Halt,
}

/// Whether commits have stopped becoming visible, either temporarily or permanently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Halt {
    #[default]
    None,
    /// Commits stay invisible until disk space is available.
    Temporary,
    /// No further commit will become visible.
    Permanent,
}

impl ResponseWaiters {
    /// Returns the result for a response at `position`, or `None` if it must keep waiting.
    fn outcome(&self, sequencer: &Sequencer, position: Position) -> Option<Result<(), Error>> {
        match sequencer.is_visible(position) {
            Some(true) => Some(Ok(())),
            Some(false) if self.halt == Halt::None => None,
            _ => Some(Err(Error::OutcomeUnknown)),
        }
    }
}

impl Default for Waiting {
    fn default() -> Waiting {
        Waiting {
            responses: Mutex::default(),
            reached: Condvar::default(),
            wakes_at: AtomicU64::new(AWAKE),
            flusher: Mutex::default(),
            flusher_condvar: Condvar::default(),
        }
    }
}

impl Waiting {
    /// Blocks until `position` is visible. Returns [`Error::OutcomeUnknown`] if the commit was discarded or visibility
    /// has stalled.
    pub(crate) fn wait(&self, sequencer: &Sequencer, position: Position) -> Result<(), Error> {
        request_thread::assert_may_block();
        if sequencer.is_visible(position) == Some(true) {
            return Ok(());
        }

        let mut responses = lock(&self.responses);
        loop {
            if let Some(outcome) = responses.outcome(sequencer, position) {
                return outcome;
            }
            responses.threads += 1;
            responses = self.reached.wait(responses).unwrap_or_else(std::sync::PoisonError::into_inner);
            responses.threads -= 1;
        }
    }

    /// Wakes the waiters whose revision is now visible, or all waiters if visibility has stalled.
    pub(crate) fn wake(&self, sequencer: &Sequencer, halt: Halt) {
        let mut responses = lock(&self.responses);
        if responses.halt != Halt::Permanent {
            responses.halt = halt;
        }

        let next = sequencer.visible().0.checked_add(1);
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

    /// Polls whether `position` is visible. If it is not, registers the task's waker under `ticket`.
    pub(crate) fn poll(
        &self,
        sequencer: &Sequencer,
        position: Position,
        ticket: &mut Option<u64>,
        context: &Context<'_>,
    ) -> Poll<Result<(), Error>> {
        if sequencer.is_visible(position) == Some(true) {
            return Poll::Ready(Ok(()));
        }

        let mut responses = lock(&self.responses);
        // The injected bug skips this second check under the lock.
        if !failpoint!(CheckedThenRegistered)
            && let Some(outcome) = responses.outcome(sequencer, position)
        {
            return Poll::Ready(outcome);
        }

        let number = *ticket.get_or_insert(responses.next);
        responses.next = responses.next.max(number + 1);
        responses.waiting.insert((position.revision(), number), context.waker().clone());
        Poll::Pending
    }

    /// Removes the waker of a cancelled wait.
    pub(crate) fn leave(&self, position: Position, ticket: u64) {
        lock(&self.responses).waiting.remove(&(position.revision(), ticket));
    }
}
