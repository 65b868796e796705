//! Where each attempt stands in each partition. It knows no rule of waiting.

use crate::PARTITIONS;

const CLIENTS_MAX: usize = 4;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    #[default]
    None,
    /// A hold is on its way.
    Sent,
    /// A hold waits for its keys.
    Queued,
    /// The refusal of a hold is on its way.
    Refused,
    /// A hold has its keys.
    Held,
    /// The last commit of a hold is under way.
    Ending,
    /// A plain request waits for its keys.
    Waiting,
    /// A plain request has its keys.
    Running,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Attempt {
    /// A rank, so that the states are finite: 1 is the oldest, and 0 is no age.
    pub(super) age: u8,
    /// The partition of the first hold.
    pub(super) home: u8,
    /// Home has committed, so the other partitions may release.
    pub(super) is_decided: bool,
    /// The write was refused before.
    pub(super) is_retry: bool,
    /// By partition.
    pub(super) stages: [Stage; PARTITIONS],
}

/// Client `n` has its attempt at `2n + 1`, and at `2n` the one before, whose holds are still to be dropped.
pub(super) type State = [Attempt; 2 * CLIENTS_MAX];
