//! The input of a safety search: the operations, the possible faults and an optional injected bug.

use super::operation::Operation;

/// The safety bugs documented in `kvd_failpoints::Fault`, plus four that exist only in the model. A bug is a parameter of
/// the search and not a failpoint, because the model is a separate implementation that runs no product code.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Bug {
    None,
    HoldRepeated,
    NameUsedAgain,
    AnswerBeforeDecision,
    DropUnderWay,
    DeposedSaysDrop,
    DeposedSaysReleased,
    ForgottenEarly,
    ComparedNotHeld,
    PrimaryNotLocked,
    CheckPassesHolds,
    UnlatchedPassesHolds,
    /// A `Decide` may arrive twice.
    DecideRepeated,
    /// A leader responds to a `Decide` that has no changes without confirming its leadership.
    DecideUnconfirmed,
    /// A leader validates an optimistic read without confirming its leadership.
    CheckUnconfirmed,
    /// Prepared locks never query their primary partition for the transaction's status.
    NobodyAsks,
}

#[derive(Clone, Copy)]
pub(super) enum Fault {
    /// A partition gets a new leader.
    Leader,
    /// A deposed leader receives or sends one message.
    Deposed,
    /// A message or response is lost, or a coordinator times out while waiting for it.
    Loss,
    /// A message arrives twice.
    Twice,
    /// A lease expires although its coordinator is alive.
    Lease,
    /// A coordinator crashes.
    Death,
    /// A store rejects a commit.
    Refusal,
}

pub(super) const FAULT_KINDS: usize = Fault::Refusal as usize + 1;

pub(crate) struct Case {
    pub(crate) name: &'static str,
    /// One operation per client, oldest first.
    pub(super) operations: Vec<Operation>,
    /// The possible faults. Each entry can occur once.
    pub(super) faults: Vec<Fault>,
    /// The maximum number of faults in one run.
    pub(super) faults_max: u8,
    /// The number of attempts after which a coordinator responds with "busy".
    pub(super) attempts: u8,
    pub(super) bug: Bug,
    /// Whether the case must reach a state in which a leader finds two prepared locks on one key.
    pub(super) meets_two_holds: bool,
}
