//! The client operations, and their sequential specification on an unpartitioned store.

use crate::PARTITIONS;

/// The value of each partition's single key.
pub(super) type Values = [u8; PARTITIONS];
/// The new value of each key that changes.
pub(super) type Changes = [Option<u8>; PARTITIONS];

/// The initial value of each key, which is large enough for one `Transfer` but not for two.
pub(super) const AT_FIRST: Values = [4; PARTITIONS];

/// A client operation. Its response contains the values of all its keys. The first partition is the initial primary.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    /// Moves 3 from the first key to the second. Changes nothing if the first has less.
    Transfer(usize, usize),
    /// Sets the first key to the sum of both keys. The second key is only read.
    Sum(usize, usize),
    /// Sets each of three keys to the value of the next key plus 1.
    Rotate,
    /// Clears partitions 0 and 1.
    Clear,
    /// Reads all of partitions 0 and 1.
    Export,
    /// Reads two keys under prepared locks.
    ReadByHolds(usize, usize),
    /// Reads two keys optimistically and validates their versions. Falls back to locking after one failure.
    ReadTwice(usize, usize),
    /// A single-partition write.
    Add(usize),
    /// A single-partition read.
    Get(usize),
    /// A single-partition read without a latch. It falls back to a latch if it meets a prepared lock.
    UnlatchedGet(usize),
}

impl Operation {
    pub(super) fn partitions(self) -> impl Iterator<Item = usize> {
        let (all, count) = match self {
            Operation::Transfer(first, second)
            | Operation::Sum(first, second)
            | Operation::ReadByHolds(first, second)
            | Operation::ReadTwice(first, second) => ([first, second, 0], 2),
            Operation::Rotate => ([0, 1, 2], 3),
            Operation::Clear | Operation::Export => ([0, 1, 0], 2),
            Operation::Add(first) | Operation::Get(first) | Operation::UnlatchedGet(first) => ([first, 0, 0], 1),
        };
        all.into_iter().take(count)
    }

    /// Returns whether the operation locks entire partitions. The primary then prepares and releases its own part like
    /// any other participant.
    pub(super) fn is_whole(self) -> bool {
        matches!(self, Operation::Clear | Operation::Export)
    }

    pub(super) fn run(self, read: Values) -> Changes {
        let mut changes = [None; PARTITIONS];
        match self {
            Operation::Transfer(first, second) if read[first] >= 3 => {
                changes[first] = Some(read[first] - 3);
                changes[second] = Some(read[second] + 3);
            }
            Operation::Sum(first, second) => changes[first] = Some(read[first] + read[second]),
            Operation::Rotate => changes = [1, 2, 0].map(|next| Some(read[next] + 1)),
            Operation::Clear => changes = [Some(0), Some(0), None],
            Operation::Add(first) => changes[first] = Some(read[first] + 10),
            _ => {}
        }
        changes
    }
}
