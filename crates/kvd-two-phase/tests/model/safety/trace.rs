//! The steps of a counterexample trace, and how they are printed.

use std::fmt::{self, Display, Formatter};

use super::message::{AttemptId, Message};
use super::participant_state::Record;

/// One line of a trace. The numbers are partition indexes, except for clients and coordinators, where they are
/// operation indexes.
#[derive(Clone, Copy)]
pub(super) enum Step {
    ClientAsks(usize),
    ClientReads(usize),
    CoordinatorDies(usize),
    CoordinatorStopsWaiting(usize, Message),
    LeaderTakes(usize, Message),
    LeaderTakesCopy(usize, Message),
    NetworkLoses(usize, Message),
    StoreCommits(usize, Message),
    StoreRefuses(usize, Message),
    LeaderErases(usize, Record),
    LeaderSends(usize, Message),
    LeaseEnds(AttemptId),
    PrimarySaysDrop(usize, AttemptId),
    LeaderChanges { partition: usize, surviving: u8 },
    DeposedTakes(usize, Message),
    DeposedSends(usize, Message),
}

impl Display for Step {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Step::ClientAsks(client) => write!(out, "client {client} sends its request"),
            Step::ClientReads(client) => write!(out, "the read of client {client} takes its next step"),
            Step::CoordinatorDies(client) => write!(out, "coordinator {client} crashes"),
            Step::CoordinatorStopsWaiting(at, message) => {
                write!(out, "the coordinator gives up on {message:?} to {at}")
            }
            Step::LeaderTakes(at, message) => write!(out, "leader {at} receives {message:?}"),
            Step::LeaderTakesCopy(at, message) => write!(out, "leader {at} receives a duplicate of {message:?}"),
            Step::NetworkLoses(to, message) => write!(out, "the network loses {message:?} to {to}"),
            Step::StoreCommits(at, message) => write!(out, "store {at} commits {message:?}"),
            Step::StoreRefuses(at, message) => write!(out, "store {at} rejects {message:?}"),
            Step::LeaderErases(at, record) => write!(out, "leader {at} erases {record:?}"),
            Step::LeaderSends(to, message) => write!(out, "the primary sends {message:?} to {to}"),
            Step::LeaseEnds(name) => write!(out, "the lease of {name:?} expires"),
            Step::PrimarySaysDrop(to, name) => write!(out, "the primary asks leader {to} to drop {name:?}"),
            Step::LeaderChanges { partition, surviving } => {
                write!(out, "partition {partition} gets a new leader, which finds the commits {surviving:#b}")
            }
            Step::DeposedTakes(at, message) => write!(out, "a deposed leader of {at} receives {message:?}"),
            Step::DeposedSends(to, message) => write!(out, "a deposed leader sends {message:?} to {to}"),
        }
    }
}
