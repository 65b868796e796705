//! What one search is given: the operations, the faults that may happen, and perhaps a planted mistake.

use super::operation::Operation;

/// The safety mistakes of `src/planted.rs`, which explains them, and four more.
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
    HomeNotHeld,
    CheckPassesHolds,
    /// A `Decide` may arrive twice.
    DecideRepeated,
    /// A leader answers a `Decide` without changes, and does not confirm that it still leads.
    DecideUnconfirmed,
    /// A leader answers the second reading, and does not confirm that it still leads.
    CheckUnconfirmed,
    /// No hold asks its home whether home still needs it.
    NobodyAsks,
}

#[derive(Clone, Copy)]
pub(super) enum Fault {
    /// A partition gets a new leader.
    Leader,
    /// A deposed leader takes or sends one message.
    Deposed,
    /// A message or an answer is lost, or a coordinator stops waiting for a late one.
    Loss,
    /// A message arrives twice.
    Twice,
    /// A lease runs out although the coordinator lives.
    Lease,
    /// A coordinator dies.
    Death,
    /// A store refuses a commit.
    Refusal,
}

pub(super) const FAULT_KINDS: usize = Fault::Refusal as usize + 1;

pub(crate) struct Case {
    /// Shown when a test fails.
    pub(crate) name: &'static str,
    /// One for each client, the oldest first.
    pub(super) operations: Vec<Operation>,
    /// Each entry can happen once.
    pub(super) faults: Vec<Fault>,
    /// So many of `faults` can happen in one run.
    pub(super) faults_max: u8,
    /// A coordinator answers "busy" after so many attempts.
    pub(super) attempts: u8,
    /// The planted mistake.
    pub(super) bug: Bug,
    /// The case must reach a leader that finds two holds on one key.
    pub(super) meets_two_holds: bool,
}
