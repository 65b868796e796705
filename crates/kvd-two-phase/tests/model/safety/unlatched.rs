//! The steps of a read without a latch, after its first check of the locks. Any other step can come between them.

use super::case::{Bug, Case};
use super::operation::Operation;
use super::state::{Coordinator, Phase, State};

impl State {
    /// Returns whether the client's read has a next step that need not wait.
    pub(super) fn can_read(&self, client: usize, partition: usize) -> bool {
        match self.coordinators[client].phase {
            Phase::Unlocked | Phase::Unconfirmed => true,
            Phase::Latching => self.partitions[partition].participant.is_free(),
            _ => false,
        }
    }

    pub(super) fn read(&mut self, client: usize, partition: usize) {
        let coordinator = &mut self.coordinators[client];
        match coordinator.phase {
            Phase::Unconfirmed if coordinator.is_disturbed => {
                *coordinator = Coordinator { phase: Phase::Latching, ..Coordinator::default() }
            }
            Phase::Unconfirmed => self.end(client, Phase::Done),
            phase => {
                coordinator.read[partition] = self.partitions[partition].value;
                coordinator.phase = if phase == Phase::Latching { Phase::Done } else { Phase::Unconfirmed };
            }
        }
    }

    /// Notes what the second check of each read in progress will find. `before` is the state before the latest step.
    pub(super) fn disturb_reads(&mut self, case: &Case, before: &State) {
        for (coordinator, operation) in self.coordinators.iter_mut().zip(&case.operations) {
            if let (Operation::UnlatchedGet(at), Phase::Unlocked | Phase::Unconfirmed) = (*operation, coordinator.phase)
            {
                let is_locked = !self.partitions[at].participant.is_free() && case.bug != Bug::UnlatchedPassesHolds;
                coordinator.is_disturbed |=
                    is_locked || self.partitions[at].leadership != before.partitions[at].leadership;
            }
        }
    }
}
