//! The violations that a model search can report.

/// The kind of guarantee that was violated.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Flaw {
    /// A prepared lock or a decision is never removed.
    Leftover,
    /// A client never receives a response.
    Unanswered,
    /// A decided change is missing or applied twice, or a change is applied without a decision.
    NotAtomic,
    /// No order that respects real time explains the responses and the final values.
    NotSerialisable,
    /// A run loops forever without any further fault.
    Endless,
    /// The case never reaches the situation that it is meant to test.
    CaseMissesItsPoint,
    /// No request can make progress.
    Deadlock,
    /// A request is overtaken by other requests forever, even under fair scheduling.
    Starvation,
}

pub(crate) struct Violation {
    pub(crate) flaw: Flaw,
    /// A description of the failing state and, if known, the steps that lead to it.
    pub(crate) evidence: String,
}
