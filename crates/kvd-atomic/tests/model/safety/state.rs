//! The whole world at one moment: partitions, coordinators, the network, and the faults that are left. It takes no steps.

use super::case::{Case, FAULT_KINDS, Fault};
use super::ledger::{Ledger, Record};
use super::message::{Answer, Message, Name};
use super::operation::{AT_FIRST, Values};
use super::sorted::{insert, take};
use crate::PARTITIONS;

pub(super) const CLIENTS_MAX: usize = 3;

#[derive(Clone, Default, Hash)]
pub(super) struct Partition {
    /// Of the one key.
    pub(super) value: u8,
    /// Counts writes, for the second reading.
    pub(super) version: u8,
    /// Counts changes of the leader.
    pub(super) reign: u8,
    /// The log, which outlasts a leader.
    pub(super) records: Vec<Record>,
    /// Ends with the reign.
    pub(super) ledger: Ledger,
}

/// How far a coordinator is. The last three are answers to the client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Unasked,
    Looking,
    Checking,
    Beginning,
    Holding,
    Deciding,
    Done,
    Busy,
    Unknown,
}

#[derive(Clone, Copy, Default, Hash)]
pub(super) struct Coordinator {
    /// Says which answers the coordinator waits for.
    pub(super) phase: Phase,
    /// Counts from 0, and tells late answers from awaited ones.
    pub(super) attempt: u8,
    /// Known once home has answered. The coordinator renews the lease of this name.
    pub(super) name: Option<Name>,
    /// A bit for each partition that has yet to answer.
    pub(super) missing: u8,
    /// In the end the answer to the client.
    pub(super) read: Values,
    /// What the first reading has seen.
    pub(super) versions: Values,
}

#[derive(Clone, Default, Hash)]
pub(super) struct State {
    /// Each with its present leader.
    pub(super) partitions: [Partition; PARTITIONS],
    /// Earlier leaders with the number of their partition, each as it was at the end of its reign.
    pub(super) deposed: Vec<(u8, Partition)>,
    /// One for each operation.
    pub(super) coordinators: [Coordinator; CLIENTS_MAX],
    /// Messages on their way, each with the partition that it goes to.
    pub(super) network: Vec<(u8, Message)>,
    /// The answers of the present step: from which partition, and to which message. Empty between steps.
    pub(super) answers: Vec<(u8, Message, Answer)>,
    /// How many names each operation has got.
    pub(super) names: [u8; CLIENTS_MAX],
    /// How many faults of each kind may still happen.
    pub(super) faults: [u8; FAULT_KINDS],
    /// How many faults may still happen in all.
    pub(super) faults_max: u8,
    /// For the verdict: each operation has a bit for every one that was answered before it began.
    pub(super) after: [u8; CLIENTS_MAX],
    /// For the verdict: how often each operation was to change each key.
    pub(super) meant: [Values; CLIENTS_MAX],
    /// For the verdict: how often each operation has changed each key.
    pub(super) made: [Values; CLIENTS_MAX],
}

impl State {
    pub(super) fn at_first(case: &Case) -> State {
        let partitions = AT_FIRST.map(|value| Partition { value, ..Partition::default() });
        let mut state = State { partitions, faults_max: case.faults_max, ..State::default() };
        case.faults.iter().for_each(|fault| state.faults[*fault as usize] += 1);
        state
    }

    pub(super) fn send(&mut self, partition: usize, message: Message) {
        insert(&mut self.network, (partition as u8, message));
    }

    pub(super) fn write(&mut self, operation: u8, partition: usize, value: u8) {
        self.partitions[partition].value = value;
        self.partitions[partition].version += 1;
        self.made[operation as usize][partition] += 1;
    }

    pub(super) fn may(&self, fault: Fault) -> bool {
        self.faults[fault as usize] > 0
    }

    pub(super) fn spend(&mut self, fault: Fault) {
        self.faults[fault as usize] -= 1;
        self.faults_max -= 1;
        self.faults = self.faults.map(|left| left.min(self.faults_max));
    }

    /// Forgets what no later step can see, so that equal states meet.
    pub(super) fn tidy(&mut self) {
        if !self.may(Fault::Deposed) {
            self.deposed.clear();
        }
        if !self.may(Fault::Leader) {
            for Partition { records, ledger, .. } in &mut self.partitions {
                for record in ledger.erased.drain(..) {
                    take(records, &record);
                }
            }
        }
    }
}
