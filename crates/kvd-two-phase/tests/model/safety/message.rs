//! The messages exchanged by coordinators and leaders.

use super::case::{Bug, Case};
use super::operation::Changes;

/// The ID of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct AttemptId {
    /// The operation's index, which is also its timestamp: lower is older.
    pub(super) operation: u8,
    /// The primary partition, which logs the decision.
    pub(super) primary: u8,
    /// Stands in for the leadership ID and the sequence number of the real protocol.
    pub(super) number: u8,
}

/// Identifies a coordinator's pending call by operation and attempt.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) struct Caller(pub(super) u8, pub(super) u8);

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) enum Message {
    Begin(Caller),
    Prepare(Caller, AttemptId),
    Decide(Caller, AttemptId, Changes),
    /// Writes the given value and releases the lock.
    Release(AttemptId, u8),
    Drop(AttemptId),
    Read(Caller),
    /// Validates the version that the first read returned.
    Validate(Caller, u8),
}

#[derive(Clone, Copy, Hash)]
pub(super) enum Response {
    /// The attempt's ID and the value in the primary partition.
    Begun(AttemptId, u8),
    /// The value read under a prepared lock.
    Found(u8),
    /// A value and its version.
    Looked(u8, u8),
    Unchanged,
    Decided,
    Released,
    /// The leader did not execute the request.
    RetryLater,
    /// The sender does not know whether the leader executed the request.
    Unknown,
}

impl Message {
    pub(super) fn caller(self) -> Option<Caller> {
        match self {
            Message::Begin(caller)
            | Message::Prepare(caller, _)
            | Message::Decide(caller, ..)
            | Message::Read(caller)
            | Message::Validate(caller, _) => Some(caller),
            Message::Release(..) | Message::Drop(_) => None,
        }
    }

    /// Returns whether the message may be delivered twice. A correct coordinator never resends a prepare or a decision.
    pub(super) fn is_repeatable(self, case: &Case) -> bool {
        match self {
            Message::Prepare(..) => case.bug == Bug::HoldRepeated,
            Message::Decide(..) => case.bug == Bug::DecideRepeated,
            _ => true,
        }
    }
}
