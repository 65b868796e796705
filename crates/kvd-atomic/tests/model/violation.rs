//! What a search reports when a model breaks a promise.

/// The promise that is broken.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Flaw {
    /// A hold or a decision stays for ever.
    Leftover,
    /// A client waits for ever.
    Unanswered,
    /// A decided change is missing or is made twice, or a change is made that no home has decided.
    NotAtomic,
    /// No order that is true to real time explains the answers and the last values.
    NotSerialisable,
    /// A run goes round in a circle without any further fault.
    Endless,
    /// The case never reaches the situation that it exists for.
    CaseMissesItsPoint,
    /// No request can take a step.
    Deadlock,
    /// Other requests pass one request for ever, in a fair run.
    Starvation,
}

pub(crate) struct Violation {
    pub(crate) flaw: Flaw,
    /// For the reader of a failed test: the state, and the steps to it if the search knows them.
    pub(crate) evidence: String,
}
