//! Guarantees progress for work that keeps conflicting. See `docs/decisions/0037-isolation.md`.
//!
//! During a worker's *last attempt*, no other worker commits and the store's clock is frozen, so no key changes or expires.
//! Reads continue. The commit is still validated as usual, so a last attempt may end at any time without harm.

use kvd_types::Error;

use crate::request_thread;
use crate::store::{Engine, EngineState, Worker};

/// A commit of more keys takes longer than a step of the clock, so that a retry can fail like the attempt before it.
const FEW_KEYS: usize = 1_024;

/// The number of failures after which a commit of few keys makes its last attempt.
const FAILURES_MAX: u32 = 4;

/// Ends a last attempt when it is dropped, which can happen on any thread.
pub struct LastAttempt {
    engine: Engine,
    ticket: u64,
}

impl LastAttempt {
    /// Returns `None` if the worker is in its last attempt already, or if the store is a follower. No lock may be held.
    pub(crate) fn begin(worker: &Worker) -> Option<LastAttempt> {
        let engine = worker.engine();
        let ticket = engine.parts().sequencer.enter().begin_last_attempt(worker.number)?;
        Some(LastAttempt { engine, ticket })
    }

    /// Returns `false` if a change of the leader has ended the attempt.
    pub fn is_running(&self) -> bool {
        self.engine.parts().sequencer.enter().last_attempt() == Some(self.ticket)
    }
}

impl Drop for LastAttempt {
    fn drop(&mut self) {
        self.engine.parts().sequencer.enter().end_last_attempt(self.ticket);
    }
}

/// The failures of one commit, and its last attempt once they are too many.
#[derive(Default)]
pub(crate) struct Retries {
    failures: u32,
    last_attempt: Option<LastAttempt>,
}

impl Retries {
    /// Prepares the next attempt of a commit with this many keys. No lock may be held.
    #[cold]
    pub(crate) fn note_failure(&mut self, store: &EngineState, worker: &Worker, keys: usize) -> Result<(), Error> {
        self.failures += 1;
        let is_due = keys > FEW_KEYS || self.failures >= FAILURES_MAX;
        if !is_due || self.last_attempt.is_some() || worker.is_applying {
            return wait_unless_owner(store, worker);
        }

        check_wait(worker)?;
        self.last_attempt = LastAttempt::begin(worker);
        Ok(())
    }
}

/// Waits until the last attempt of another worker has ended, if one is running. No lock may be held.
pub(crate) fn wait_unless_owner(store: &EngineState, worker: &Worker) -> Result<(), Error> {
    if !store.sequencer.clocks.is_frozen() {
        return Ok(());
    }

    let seq = store.sequencer.enter();
    if seq.excludes(worker.number) {
        check_wait(worker)?;
        seq.wait_for_last_attempt();
    }
    Ok(())
}

fn check_wait(worker: &Worker) -> Result<(), Error> {
    if worker.is_maintaining { Err(request_thread::give_up()) } else { request_thread::check_wait() }
}
