//! What coordinators and leaders say to each other. It does not know what a receiver does with a message.

use super::case::{Bug, Case};
use super::operation::Changes;

/// The name of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Name {
    /// Also the age: lower is older.
    pub(super) operation: u8,
    /// The partition that decides.
    pub(super) home: u8,
    /// Stands for the reign and the number in it.
    pub(super) number: u8,
}

/// The call that a coordinator waits for: its operation, and which attempt of it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) struct Caller(pub(super) u8, pub(super) u8);

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) enum Message {
    Begin(Caller),
    Hold(Caller, Name),
    Decide(Caller, Name, Changes),
    /// With the new value.
    Release(Name, u8),
    Drop(Name),
    Look(Caller),
    /// With the version that the first reading has seen.
    Check(Caller, u8),
}

#[derive(Clone, Copy, Hash)]
pub(super) enum Answer {
    /// With the value at home.
    Begun(Name, u8),
    /// The value under a hold.
    Found(u8),
    /// A value and its version.
    Looked(u8, u8),
    Unchanged,
    Decided,
    Released,
    /// The leader has done nothing.
    NotNow,
    /// The sender cannot tell what the leader has done.
    Unknown,
}

impl Message {
    pub(super) fn caller(self) -> Option<Caller> {
        match self {
            Message::Begin(caller)
            | Message::Hold(caller, _)
            | Message::Decide(caller, ..)
            | Message::Look(caller)
            | Message::Check(caller, _) => Some(caller),
            Message::Release(..) | Message::Drop(_) => None,
        }
    }

    /// A coordinator never sends a hold or a decision twice.
    pub(super) fn is_repeatable(self, case: &Case) -> bool {
        match self {
            Message::Hold(..) => case.bug == Bug::HoldRepeated,
            Message::Decide(..) => case.bug == Bug::DecideRepeated,
            _ => true,
        }
    }
}
