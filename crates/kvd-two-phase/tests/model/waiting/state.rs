//! The state of the liveness model: the stage of each attempt in each partition.

use crate::PARTITIONS;

const CLIENTS_MAX: usize = 4;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    #[default]
    None,
    /// A prepare request is in flight.
    Sent,
    /// A prepare request is waiting for its keys.
    Queued,
    /// The rejection of a prepare request is in flight.
    Refused,
    /// The prepared lock is granted.
    Held,
    /// The final commit under the lock is in flight.
    Ending,
    /// A single-partition request is waiting for its keys.
    Waiting,
    /// A single-partition request has latched its keys.
    Running,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Attempt {
    /// The timestamp as a rank, which keeps the state space finite: 1 is the oldest, and 0 means none.
    pub(super) age: u8,
    /// The primary partition, which is locked first.
    pub(super) primary: u8,
    /// Whether the primary partition has committed, which allows the other partitions to release their locks.
    pub(super) is_decided: bool,
    /// Whether an earlier attempt of this write was rejected.
    pub(super) is_retry: bool,
    pub(super) stages: [Stage; PARTITIONS],
}

/// All attempts. Client `n` has its current attempt at index `2n + 1`, and at `2n` its previous attempt, whose locks
/// still have to be dropped.
pub(super) type State = [Attempt; 2 * CLIENTS_MAX];
