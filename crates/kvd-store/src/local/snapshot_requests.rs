//! Snapshot requests and their results, shared between the requesters and the snapshot thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use kvd_engine::{Engine, SnapshotResult};
use kvd_journal::Error;
use tokio::sync::watch;

use crate::util::{locked, wall_ms};

/// The error for a snapshot that was interrupted by shutdown.
const STOPPED: &str = "the server is being stopped";

/// Returns whether the current data fits within the memory limit, so that a restart could load it.
fn fits(engine: &Engine) -> bool {
    engine.memory_limit().is_none_or(|(max, _)| engine.stats().totals.memory_bytes() <= max)
}

/// Snapshot requests and the latest result, shared between requesters and the snapshot thread.
pub struct SnapshotRequests {
    /// The latest request, and the latest request that the thread has started.
    tickets: Mutex<Tickets>,
    is_asked: Condvar,
    outcome: watch::Sender<SnapshotStatus>,
    /// Set if the memory limit was lowered after the latest snapshot, which may now be too large to load. A new
    /// snapshot is due as soon as the data fits.
    is_outgrown: AtomicBool,
}

/// Sequence numbers of snapshot requests, starting at 1.
#[derive(Default)]
struct Tickets {
    requested: u64,
    started: u64,
    /// The latest request for a throttled snapshot.
    paced: u64,
}

/// The status of the latest snapshot.
#[derive(Clone, Debug)]
pub struct SnapshotStatus {
    /// All requests up to this number have completed.
    ticket: u64,
    /// Whether a snapshot is in progress.
    is_in_progress: bool,
    /// Set at shutdown to release all waiters.
    is_ending: bool,
    /// The time of the last successful snapshot, in milliseconds since 1970. Initially the start time of the process.
    pub made_ms: u64,
    /// The error of the latest attempt, if it failed.
    pub failure: Option<String>,
}

impl Default for SnapshotRequests {
    fn default() -> SnapshotRequests {
        let outcome =
            SnapshotStatus { ticket: 0, is_in_progress: false, is_ending: false, made_ms: wall_ms(), failure: None };
        let is_asked = Condvar::new();
        let is_outgrown = AtomicBool::new(false);
        SnapshotRequests { tickets: Mutex::default(), is_asked, outcome: watch::Sender::new(outcome), is_outgrown }
    }
}

impl SnapshotRequests {
    /// Requests a snapshot that starts after this call. Returns the request number to wait for.
    pub fn request(&self) -> u64 {
        self.next_ticket(false)
    }

    /// Requests a throttled snapshot, which interferes less with clients.
    pub(crate) fn request_throttled(&self) -> u64 {
        self.next_ticket(true)
    }

    /// Returns whether a request is waiting for a snapshot to start.
    pub(crate) fn is_requested(&self) -> bool {
        let tickets = locked(&self.tickets);
        tickets.requested > tickets.started
    }

    pub(crate) fn is_paced(&self, ticket: u64) -> bool {
        locked(&self.tickets).paced == ticket
    }

    fn next_ticket(&self, is_paced: bool) -> u64 {
        let mut tickets = locked(&self.tickets);
        tickets.requested += 1;
        let ticket = tickets.requested;
        if is_paced {
            tickets.paced = ticket;
        }
        drop(tickets);

        self.is_asked.notify_all();
        ticket
    }

    /// Records that the memory limit was lowered, so the latest snapshot may be too large to load.
    pub(crate) fn limit_is_lowered(&self) {
        self.is_outgrown.store(true, Ordering::Release); // Release: pairs with the swap in `take_outgrown`
    }

    /// Returns whether a snapshot is due because the memory limit was lowered. It returns `true` only once, so a failed
    /// snapshot is retried on the normal schedule.
    pub(crate) fn take_outgrown(&self, engine: &Engine) -> bool {
        // Acquire: pairs with `limit_is_lowered`. Clear the flag before checking the data, so that a concurrent change
        // is not missed.
        let is_outgrown = self.is_outgrown.swap(false, Ordering::Acquire);
        let fits = !is_outgrown || fits(engine);
        if !fits {
            self.limit_is_lowered();
        }
        is_outgrown && fits
    }

    /// Waits for the result of a snapshot request.
    pub(crate) async fn wait_for_result(&self, ticket: u64) -> Result<(), String> {
        let mut outcomes = self.outcome.subscribe();
        let outcome = outcomes.wait_for(|outcome| outcome.ticket >= ticket || outcome.is_ending).await;
        let failure = match outcome {
            Ok(outcome) if outcome.ticket >= ticket => outcome.failure.clone(),
            _ => Some(STOPPED.to_owned()),
        };
        failure.map_or(Ok(()), Err)
    }

    /// Fails all pending waits at shutdown.
    pub(crate) fn end_waiting(&self) {
        self.outcome.send_modify(|outcome| outcome.is_ending = true);
    }

    /// Returns the status of the latest snapshot.
    pub fn last(&self) -> SnapshotStatus {
        self.outcome.borrow().clone()
    }

    pub(crate) fn is_in_progress(&self) -> bool {
        self.outcome.borrow().is_in_progress
    }

    /// Waits up to `timeout` for a new request, and returns the latest request number.
    pub fn wait(&self, timeout: Duration) -> Option<u64> {
        let waited = self
            .is_asked
            .wait_timeout_while(locked(&self.tickets), timeout, |tickets| tickets.requested == tickets.started);
        let mut tickets = waited.unwrap_or_else(PoisonError::into_inner).0;

        let is_new = tickets.requested > tickets.started;
        tickets.started = tickets.requested;
        is_new.then_some(tickets.started)
    }

    /// Runs `make`, and publishes its progress and result to waiters.
    pub(crate) fn while_made(
        &self,
        ticket: Option<u64>,
        make: impl FnOnce() -> Result<Option<SnapshotResult>, Error>,
    ) -> Result<Option<SnapshotResult>, Error> {
        self.outcome.send_modify(|outcome| outcome.is_in_progress = true);
        let result = make();

        self.outcome.send_modify(|outcome| {
            outcome.is_in_progress = false;
            outcome.ticket = ticket.unwrap_or(outcome.ticket);
            match &result {
                Ok(Some(_)) => {
                    outcome.made_ms = wall_ms();
                    outcome.failure = None;
                }
                Ok(None) => outcome.failure = Some(STOPPED.to_owned()),
                Err(error) => outcome.failure = Some(error.to_string()),
            }
        });
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn shutdown_releases_snapshot_waiters() {
        let requests = SnapshotRequests::default();
        let before = requests.request();
        let after = requests.request();

        requests.while_made(Some(before), || Err(Error::Closed)).unwrap_err();
        requests.end_waiting();

        assert_eq!(
            requests.wait_for_result(before).await,
            Err(Error::Closed.to_string()),
            "a completed request keeps its result"
        );
        assert_eq!(requests.wait_for_result(after).await, Err(STOPPED.to_owned()));
    }
}
