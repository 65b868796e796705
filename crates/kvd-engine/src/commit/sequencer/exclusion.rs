//! The sequencer's part of a [last attempt](crate::LastAttempt): who may commit, and the queue of further last attempts.

use std::sync::PoisonError;

use kvd_failpoints::failpoint;

use super::SequencerGuard;
use crate::request_thread;

/// A ticket lock. It belongs to the sequencer's state.
#[derive(Default)]
pub(super) struct Exclusion {
    /// The number of the only worker that may commit, if a last attempt is running.
    owner: Option<usize>,
    current_ticket: u64,
    next_ticket: u64,
}

impl SequencerGuard<'_> {
    /// Returns whether another worker's last attempt keeps this worker from committing.
    #[inline]
    pub(crate) fn excludes(&self, worker_number: usize) -> bool {
        self.state.exclusion.owner.is_some_and(|owner| owner != worker_number) && !failpoint!(LastAttemptAdmitsWrites)
    }

    /// Waits for the earlier last attempts, starts one and returns its ticket. Returns `None` if the worker has one already, or
    /// if the store is a follower, whose commits and time must follow the leader.
    pub(crate) fn begin_last_attempt(mut self, worker_number: usize) -> Option<u64> {
        if self.state.exclusion.owner == Some(worker_number) {
            return None;
        }

        let ticket = self.state.exclusion.next_ticket;
        self.state.exclusion.next_ticket += 1;
        self = self.wait_for_ticket(ticket);
        if self.sequencer.follows() {
            self.end_last_attempt(ticket);
            return None;
        }

        self.state.exclusion.owner = Some(worker_number);
        self.sequencer.clocks.freeze(&mut self.state.time);
        Some(ticket)
    }

    /// Ends a last attempt, unless it has ended already. The time catches up before any other worker can commit.
    pub(crate) fn end_last_attempt(&mut self, ticket: u64) {
        if self.state.exclusion.current_ticket != ticket {
            return;
        }

        self.state.exclusion.owner = None;
        self.state.exclusion.current_ticket += 1;
        let is_all_visible = self.is_all_visible();
        self.sequencer.clocks.thaw(&mut self.state.time, is_all_visible);
        self.advance_group_time();
        self.sequencer.last_attempt_ended.notify_all();
    }

    /// Returns the ticket of the running last attempt, if there is one.
    pub(crate) fn last_attempt(&self) -> Option<u64> {
        self.state.exclusion.owner.map(|_| self.state.exclusion.current_ticket)
    }

    /// Waits until the running last attempt has ended, if there is one.
    pub(crate) fn wait_for_last_attempt(self) {
        if let Some(ticket) = self.last_attempt() {
            self.wait_for_ticket(ticket + 1);
        }
    }

    fn wait_for_ticket(self, ticket: u64) -> Self {
        request_thread::assert_may_block();
        let SequencerGuard { mut state, sequencer } = self;
        while state.exclusion.current_ticket < ticket {
            state = sequencer.last_attempt_ended.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        SequencerGuard { state, sequencer }
    }
}
