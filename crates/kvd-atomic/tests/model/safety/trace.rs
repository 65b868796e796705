//! The names of steps, and how a failed test tells them to its reader.

use std::fmt::{self, Display, Formatter};

use super::ledger::Record;
use super::message::{Message, Name};

/// A line of a trace. The numbers are partitions, or operations for a client and a coordinator.
#[derive(Clone, Copy)]
pub(super) enum Step {
    ClientAsks(usize),
    CoordinatorDies(usize),
    CoordinatorStopsWaiting(usize, Message),
    LeaderTakes(usize, Message),
    LeaderTakesCopy(usize, Message),
    NetworkLoses(usize, Message),
    StoreCommits(usize, Message),
    StoreRefuses(usize, Message),
    LeaderErases(usize, Record),
    LeaderSends(usize, Message),
    LeaseEnds(Name),
    HomeSaysDrop(usize, Name),
    LeaderChanges { partition: usize, surviving: u8 },
    DeposedTakes(usize, Message),
    DeposedSends(usize, Message),
}

impl Display for Step {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Step::ClientAsks(client) => write!(out, "client {client} asks"),
            Step::CoordinatorDies(client) => write!(out, "coordinator {client} dies"),
            Step::CoordinatorStopsWaiting(at, message) => {
                write!(out, "the coordinator gives up on {message:?} to {at}")
            }
            Step::LeaderTakes(at, message) => write!(out, "leader {at} takes {message:?}"),
            Step::LeaderTakesCopy(at, message) => write!(out, "leader {at} takes a copy of {message:?}"),
            Step::NetworkLoses(to, message) => write!(out, "the network loses {message:?} to {to}"),
            Step::StoreCommits(at, message) => write!(out, "store {at} commits {message:?}"),
            Step::StoreRefuses(at, message) => write!(out, "store {at} refuses {message:?}"),
            Step::LeaderErases(at, record) => write!(out, "leader {at} erases {record:?}"),
            Step::LeaderSends(to, message) => write!(out, "home sends {message:?} to {to}"),
            Step::LeaseEnds(name) => write!(out, "the lease of {name:?} ends"),
            Step::HomeSaysDrop(to, name) => write!(out, "home tells leader {to} to drop {name:?}"),
            Step::LeaderChanges { partition, surviving } => {
                write!(out, "partition {partition} gets a new leader, which finds the commits {surviving:#b}")
            }
            Step::DeposedTakes(at, message) => write!(out, "a deposed leader of {at} takes {message:?}"),
            Step::DeposedSends(to, message) => write!(out, "a deposed leader sends {message:?} to {to}"),
        }
    }
}
