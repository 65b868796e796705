//! The loads that the benchmark measures, and their targets.

use clap::ValueEnum;
use serde::Serialize;

use super::servers::Shape;

/// The number of clients in all cases but the lone ones. They do not pause, and do not pipeline.
const BUSY_CLIENTS: usize = 48;

/// The highest allowed ratio of a request's CPU time to its CPU time in the previous release.
pub(super) const BASELINE_RATIO_MAX: f64 = 1.05;

/// The most thread wake-ups that [`Case::LoneSet`] may cause.
pub(super) const LONE_WAKE_UPS_MAX: f64 = 25.0;

/// The highest allowed ratio of a lone GET's CPU time under a lease to its CPU time on a standalone server.
pub(super) const LEASE_RATIO_MAX: f64 = 1.4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Case {
    LoneSet,
    BusySet,
    Get,
    FollowerGet,
    LoneGet,
    LoneFollowerGet,
    WorkersGet,
    WorkersFollowerGet,
    PartitionedSet,
    PartitionedGet,
}

impl Case {
    pub(super) fn title(self) -> &'static str {
        match self {
            Case::LoneSet => "A lone SET",
            Case::BusySet => "SET, 48 clients",
            Case::Get => "GET, 48 clients",
            Case::FollowerGet => "GET, 48 clients at a follower",
            Case::LoneGet => "A lone GET",
            Case::LoneFollowerGet => "A lone GET at a follower",
            Case::WorkersGet => "GET, 48 clients, eight workers",
            Case::WorkersFollowerGet => "GET, 48 clients at a follower, eight workers",
            Case::PartitionedSet => "SET, 48 clients, 64 partitions",
            Case::PartitionedGet => "GET, 48 clients, 64 partitions",
        }
    }

    pub(super) fn shape(self) -> Shape {
        match self {
            Case::LoneSet | Case::BusySet | Case::Get | Case::FollowerGet => Shape::OneWorker,
            Case::LoneGet | Case::LoneFollowerGet => Shape::OneWorker,
            Case::WorkersGet | Case::WorkersFollowerGet => Shape::EightWorkers,
            Case::PartitionedSet | Case::PartitionedGet => Shape::Partitioned,
        }
    }

    pub(super) fn clients(self) -> usize {
        if self == Case::LoneSet || self.compares_read_modes() { 1 } else { BUSY_CLIENTS }
    }

    pub(super) fn writes(self) -> bool {
        matches!(self, Case::LoneSet | Case::BusySet | Case::PartitionedSet)
    }

    pub(super) fn is_at_follower(self) -> bool {
        matches!(self, Case::FollowerGet | Case::LoneFollowerGet | Case::WorkersFollowerGet)
    }

    pub(super) fn compares_read_modes(self) -> bool {
        matches!(self, Case::LoneGet | Case::LoneFollowerGet)
    }

    pub(super) fn is_in_valkey(self) -> bool {
        matches!(self, Case::LoneSet | Case::BusySet)
    }
}
