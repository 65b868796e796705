//! What one search is given: the requests that clients repeat, and perhaps a planted mistake.

use crate::PARTITIONS;

/// The mistakes of `src/planted.rs` that concern waiting. That file explains them.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Bug {
    None,
    NewAge,
    QueueOvertaken,
    WaiterBlocksAll,
}

#[derive(Clone, Copy)]
pub(super) struct Request {
    /// For each partition, a bit for each key.
    pub(super) keys: [u8; PARTITIONS],
    /// Where the first attempt begins.
    pub(super) home: usize,
}

impl Request {
    /// A request for one partition needs no holds.
    pub(super) fn is_plain(&self) -> bool {
        self.keys.iter().filter(|keys| **keys != 0).count() == 1
    }
}

pub(crate) struct Case {
    /// Shown when a test fails.
    pub(crate) name: &'static str,
    /// The planted mistake.
    pub(super) bug: Bug,
    /// One for each client.
    pub(super) requests: Vec<Request>,
}
