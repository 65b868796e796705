//! The rules by which nodes with the same list of addresses form one cluster, in any start order.
//!
//! An empty node probes every listed address in rounds:
//!
//! 1. It finds its own address, because each answer has the random ID of the answering process.
//! 2. Once any node has reported data, or a member has connected to it, it only tries to join.
//! 3. Only the first listed node creates a cluster. All nodes must have answered "empty" in two consecutive rounds, with the same
//!    process IDs and settings. All were then empty at the instant between the rounds. Silence never counts as empty.
//! 4. A new cluster refuses clients until every listed node is a voter. If the first node runs twice, at most one of the two
//!    clusters gets that far.
//!
//! This module has no I/O. The tests explore every order of probes, joins and lost disks.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

/// A node's answer to a probe.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Probe {
    /// A random number that identifies the node's process.
    #[n(0)]
    pub process: u64,
    #[n(1)]
    pub state: NodeState,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub enum NodeState {
    /// The node has no data. The text describes the cluster that it would form.
    #[n(0)]
    Empty(#[n(0)] String),
    /// The node belongs to a cluster that does not serve clients yet.
    #[n(1)]
    Forming,
    #[n(2)]
    Formed,
}

/// The next action of an empty node after a round of probes. The numbers are positions in the list of nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FormationStep {
    Create,
    /// Join as the node at position `index`. `is_formed` means that the cluster already serves clients.
    Join {
        index: usize,
        is_formed: bool,
    },
    Wait(Obstacle),
}

/// The reason why an empty node must keep waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// These nodes have not answered.
    Silent(Vec<usize>),
    /// Every node has answered, but none of them is this process.
    NotListed,
    /// This node has other settings, which the text describes.
    OtherSettings(usize, String),
    /// Two addresses lead to the same process.
    SameProcess,
    /// A cluster has existed, but no listed node reports data.
    DataVanished,
    /// All nodes are empty, and the first is about to create the cluster.
    Creation,
}

/// The state that an empty node keeps between rounds of probes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Survey {
    local: Probe,
    /// The process IDs of the previous round, if all nodes were empty in it.
    all_empty: Option<Vec<u64>>,
    has_seen_data: bool,
}

impl Survey {
    /// `local` is the answer that this node gives to probes.
    pub fn new(local: Probe) -> Survey {
        Survey { local, all_empty: None, has_seen_data: false }
    }

    /// Notes that a member of a cluster has connected to this node.
    pub fn note_member(&mut self) {
        self.has_seen_data = true;
    }

    /// Decides on the answers of one round, which must have started after the previous round ended.
    pub fn step(&mut self, answers: &[Option<Probe>]) -> FormationStep {
        let previous = self.all_empty.take();
        let position =
            answers.iter().position(|answer| answer.as_ref().is_some_and(|probe| probe.process == self.local.process));
        let any = |state: NodeState| answers.iter().flatten().any(|answer| answer.state == state);
        let is_formed = any(NodeState::Formed);
        let is_forming = any(NodeState::Forming);
        self.has_seen_data |= is_formed || is_forming;
        if let Some(position) = position
            && (is_formed || is_forming)
        {
            return FormationStep::Join { index: position, is_formed };
        }

        let silent: Vec<usize> = (0..answers.len()).filter(|at| answers[*at].is_none()).collect();
        let processes: Vec<u64> = answers.iter().flatten().map(|answer| answer.process).collect();
        let other_settings = answers.iter().enumerate().find_map(|(at, answer)| match &answer.as_ref()?.state {
            state @ NodeState::Empty(settings) if *state != self.local.state => Some((at, settings.clone())),
            _ => None,
        });

        FormationStep::Wait(if let Some((at, settings)) = other_settings {
            Obstacle::OtherSettings(at, settings)
        } else if !silent.is_empty() {
            Obstacle::Silent(silent)
        } else if position.is_none() {
            Obstacle::NotListed
        } else if BTreeSet::from_iter(&processes).len() < processes.len() {
            Obstacle::SameProcess
        } else if self.has_seen_data {
            Obstacle::DataVanished
        } else if position == Some(0) && previous.as_ref() == Some(&processes) {
            return FormationStep::Create;
        } else {
            self.all_empty = Some(processes);
            Obstacle::Creation
        })
    }
}
