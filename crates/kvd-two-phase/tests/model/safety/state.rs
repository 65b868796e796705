//! The model's global state: partitions, coordinators, the network and the remaining faults.

use super::case::{Case, FAULT_KINDS, Fault};
use super::message::{AttemptId, Message, Response};
use super::operation::{AT_FIRST, Values};
use super::participant_state::{ParticipantState, Record};
use super::sorted::{insert, take};
use crate::PARTITIONS;

pub(super) const CLIENTS_MAX: usize = 3;

#[derive(Clone, Default, Hash)]
pub(super) struct Partition {
    /// The value of the partition's only key.
    pub(super) value: u8,
    /// The number of writes, used to validate optimistic reads.
    pub(super) version: u8,
    /// The number of leader changes.
    pub(super) leadership: u8,
    /// The log, which survives leader changes.
    pub(super) records: Vec<Record>,
    /// The leader's in-memory state, which is lost on a leader change.
    pub(super) participant: ParticipantState,
}

/// A coordinator's phase. The last three variants are final responses to the client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Unasked,
    Looking,
    Checking,
    /// A read without a latch has found no lock, and looks up its key next.
    Unlocked,
    /// A read without a latch has its value, and checks the locks and the leadership next.
    Unconfirmed,
    /// A read without a latch has failed, and waits for a latch.
    Latching,
    Beginning,
    Holding,
    Deciding,
    Done,
    Busy,
    Unknown,
}

#[derive(Clone, Copy, Default, Hash)]
pub(super) struct Coordinator {
    pub(super) phase: Phase,
    /// The zero-based attempt number, used to ignore late responses to earlier attempts.
    pub(super) attempt: u8,
    /// The attempt's ID, known once the primary partition has responded. The coordinator renews the lease of this ID.
    pub(super) name: Option<AttemptId>,
    /// One bit for each partition that has not responded yet.
    pub(super) missing: u8,
    /// The values read so far, which become the response to the client.
    pub(super) read: Values,
    /// The versions returned by the first phase of an optimistic read.
    pub(super) versions: Values,
    /// Whether the partition has had a prepared lock or a new leader since a read without a latch checked it.
    pub(super) is_disturbed: bool,
}

#[derive(Clone, Default, Hash)]
pub(super) struct State {
    pub(super) partitions: [Partition; PARTITIONS],
    /// Former leaders, each with its partition number and its state when it was deposed.
    pub(super) deposed: Vec<(u8, Partition)>,
    pub(super) coordinators: [Coordinator; CLIENTS_MAX],
    /// In-flight messages, each with its destination partition.
    pub(super) network: Vec<(u8, Message)>,
    /// The responses produced by the current step, each with its partition and request. Empty between steps.
    pub(super) responses: Vec<(u8, Message, Response)>,
    /// The number of attempt IDs issued to each operation.
    pub(super) names: [u8; CLIENTS_MAX],
    /// The remaining number of faults of each kind.
    pub(super) faults: [u8; FAULT_KINDS],
    /// The remaining number of faults in total.
    pub(super) faults_max: u8,
    /// The real-time order: for each operation, a bit set of the operations that completed before it started.
    pub(super) after: [u8; CLIENTS_MAX],
    /// For each operation, how many times it decided to write each key.
    pub(super) decided_writes: [Values; CLIENTS_MAX],
    /// The number of applied changes to each key, per operation.
    pub(super) applied_writes: [Values; CLIENTS_MAX],
}

impl State {
    pub(super) fn at_first(case: &Case) -> State {
        let partitions = AT_FIRST.map(|value| Partition { value, ..Partition::default() });
        let mut state = State { partitions, faults_max: case.faults_max, ..State::default() };
        for fault in &case.faults {
            state.faults[*fault as usize] += 1;
        }
        state
    }

    pub(super) fn send(&mut self, partition: usize, message: Message) {
        insert(&mut self.network, (partition as u8, message));
    }

    pub(super) fn write(&mut self, operation: u8, partition: usize, value: u8) {
        self.partitions[partition].value = value;
        self.partitions[partition].version += 1;
        self.applied_writes[operation as usize][partition] += 1;
    }

    pub(super) fn may(&self, fault: Fault) -> bool {
        self.faults[fault as usize] > 0
    }

    pub(super) fn spend(&mut self, fault: Fault) {
        self.faults[fault as usize] -= 1;
        self.faults_max -= 1;
        self.faults = self.faults.map(|remaining| remaining.min(self.faults_max));
    }

    /// Discards data that no later step can observe, so that equivalent states compare equal.
    pub(super) fn tidy(&mut self) {
        if !self.may(Fault::Deposed) {
            self.deposed.clear();
        }
        if !self.may(Fault::Leader) {
            for Partition { records, participant, .. } in &mut self.partitions {
                for record in participant.erased.drain(..) {
                    take(records, &record);
                }
            }
        }
    }
}
