//! The input of a liveness search: the requests that clients repeat, and an optional injected bug.

use crate::PARTITIONS;

/// The lock-queue bugs documented in `kvd_failpoints::Fault`.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Bug {
    None,
    NewAge,
    QueueOvertaken,
    WaiterBlocksAll,
}

#[derive(Clone, Copy)]
pub(super) struct Request {
    /// The requested keys, as one bit set per partition.
    pub(super) keys: [u8; PARTITIONS],
    /// The primary partition of the first attempt.
    pub(super) primary: usize,
}

impl Request {
    /// Returns whether the request involves a single partition and so needs no prepared locks.
    pub(super) fn is_plain(&self) -> bool {
        self.keys.iter().filter(|keys| **keys != 0).count() == 1
    }
}

pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(super) bug: Bug,
    /// One request per client.
    pub(super) requests: Vec<Request>,
}
