//! Answers that wait until readers see what they tell of, and a flusher that waits for commits. Owns who waits and who wakes
//! them; knows nothing of what is waited for but its revision.
//!
//! | no wake-up is lost, because | |
//! |---|---|
//! | who waits looks at VISIBLE and registers under one lock | the flusher stores VISIBLE, then takes that lock |
//! | the flusher says which commit wakes it, then looks at the queue in SEQ | a commit is queued in SEQ, then looks for that |

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kvd_types::{Error, Revision};

use crate::commit::position::Position;
use crate::commit::sequencer::CommitOrder;
use crate::planted::{self, Bug};
use crate::sync::{AtomicU64, Condvar, Mutex, Ordering, lock};

/// Of no commit: the flusher is awake.
const AWAKE: u64 = u64::MAX;

/// Everyone who waits.
pub(crate) struct Waiting {
    answers: Mutex<Answers>,
    /// Threads that wait for an answer; with `answers`.
    reached: Condvar,
    /// The revision of the commit that is to wake the flusher, which is asleep or about to be. Stored before it looks at the
    /// queue, loaded after a commit was queued.
    wakes_at: AtomicU64,
    /// The flusher is to wake; with `rung`.
    bell: Mutex<bool>,
    rung: Condvar,
}

#[derive(Default)]
struct Answers {
    /// By position; the ticket tells those of one position apart.
    waiting: BTreeMap<(Revision, u64), Waker>,
    /// The next ticket.
    next: u64,
    /// Threads that wait: without any, none is woken, which costs a call to the system.
    threads: usize,
    /// Whether VISIBLE moves: who waits beyond it is told if it does not.
    halt: Halt,
}

/// Whether commits become visible.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Halt {
    /// They do.
    #[default]
    None,
    /// Not before the disk has space for what it is to take: nobody knows when that is.
    ForNow,
    /// Never again.
    ForGood,
}

impl Answers {
    /// What an answer at `position` has come to, if anything.
    fn outcome(&self, sequence: &CommitOrder, position: Position) -> Option<Result<(), Error>> {
        match sequence.shows(position) {
            Some(true) => Some(Ok(())),
            Some(false) if self.halt == Halt::None => None,
            _ => Some(Err(Error::OutcomeUnknown)),
        }
    }
}

impl Default for Waiting {
    fn default() -> Waiting {
        Waiting {
            answers: Mutex::default(),
            reached: Condvar::default(),
            wakes_at: AtomicU64::new(AWAKE),
            bell: Mutex::default(),
            rung: Condvar::default(),
        }
    }
}

impl Waiting {
    /// Blocks until readers see `position`.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when they never will, or nobody knows when.
    pub(crate) fn wait(&self, sequence: &CommitOrder, position: Position) -> Result<(), Error> {
        if sequence.shows(position) == Some(true) {
            return Ok(());
        }
        let mut answers = lock(&self.answers);
        loop {
            if let Some(outcome) = answers.outcome(sequence, position) {
                return outcome;
            }
            answers.threads += 1;
            answers = self.reached.wait(answers).unwrap_or_else(std::sync::PoisonError::into_inner);
            answers.threads -= 1;
        }
    }

    /// VISIBLE has moved, or does not.
    pub(crate) fn wake(&self, sequence: &CommitOrder, halt: Halt) {
        let mut answers = lock(&self.answers);
        if answers.halt != Halt::ForGood {
            answers.halt = halt;
        }
        let rest = match sequence.visible().0.checked_add(1).filter(|_| answers.halt == Halt::None) {
            Some(next) => answers.waiting.split_off(&(Revision(next), 0)),
            None => BTreeMap::new(),
        };
        let (reached, threads) = (std::mem::replace(&mut answers.waiting, rest), answers.threads);
        drop(answers);
        if threads > 0 {
            self.reached.notify_all();
        }
        reached.into_values().for_each(Waker::wake);
    }

    /// Commits were taken back: everyone who waits for one is told.
    pub(crate) fn wake_all(&self) {
        let mut answers = lock(&self.answers);
        let (waiting, threads) = (std::mem::take(&mut answers.waiting), answers.threads);
        drop(answers);
        if threads > 0 {
            self.reached.notify_all();
        }
        waiting.into_values().for_each(Waker::wake);
    }

    /// A commit was queued: wakes the flusher if it sleeps and is to wake by now. One load while it doesn't.
    pub(crate) fn ring(&self, sequence: &CommitOrder) {
        // Acquire: pairs with the store in `wait_for_commits`. SEQ, in which both were, makes one of them see the other.
        let wakes_at = self.wakes_at.load(Ordering::Acquire);
        // AcqRel: of all who come before it is awake, one wakes it.
        if wakes_at != AWAKE && sequence.last().0 >= wakes_at && self.wakes_at.swap(AWAKE, Ordering::AcqRel) != AWAKE {
            self.ring_anyway();
        }
    }

    /// Wakes the flusher, now or when it next wants to sleep.
    pub(crate) fn ring_anyway(&self) {
        *lock(&self.bell) = true;
        self.rung.notify_one();
    }

    /// The flusher sleeps until `count` commits are queued or someone rings, for `timeout` at most. Returns whether it was woken.
    pub(crate) fn wait_for_commits(&self, sequence: &CommitOrder, count: u64, timeout: Duration) -> bool {
        let sealed = sequence.sealed();
        self.wakes_at.store(sealed.0 + count, Ordering::Release); // pairs with the load in `ring`
        let mut is_woken = sequence.queued_after(sealed) >= count;
        let mut bell = lock(&self.bell);
        while !is_woken && !*bell {
            let (guard, waited) =
                self.rung.wait_timeout(bell, timeout).unwrap_or_else(std::sync::PoisonError::into_inner);
            bell = guard;
            if waited.timed_out() {
                break;
            }
        }
        is_woken |= std::mem::take(&mut *bell);
        self.wakes_at.store(AWAKE, Ordering::Release); // pairs with the load in `ring`
        is_woken
    }

    /// Whether readers see `position`. If not, `context` is woken when they do; `ticket` tells answers of one position apart.
    pub(crate) fn poll(
        &self,
        sequence: &CommitOrder,
        position: Position,
        ticket: &mut Option<u64>,
        context: &Context<'_>,
    ) -> Poll<Result<(), Error>> {
        if sequence.shows(position) == Some(true) {
            return Poll::Ready(Ok(()));
        }
        let mut answers = lock(&self.answers);
        // The mistake: to look only before the lock.
        if !planted::is(Bug::CheckedThenRegistered)
            && let Some(outcome) = answers.outcome(sequence, position)
        {
            return Poll::Ready(outcome);
        }
        let number = *ticket.get_or_insert(answers.next);
        answers.next = answers.next.max(number + 1);
        answers.waiting.insert((position.revision(), number), context.waker().clone());
        Poll::Pending
    }

    /// Nobody waits for this answer any more.
    pub(crate) fn leave(&self, position: Position, ticket: u64) {
        lock(&self.answers).waiting.remove(&(position.revision(), ticket));
    }
}
