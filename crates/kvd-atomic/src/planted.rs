//! Mistakes that the simulation must find. No other build has them.

/// A mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A hold may arrive twice, so its name no longer tells it from a later one.
    HoldRepeated,
    /// A write keeps its name when it begins again.
    NameUsedAgain,
    /// The client is answered before the decision is in the log.
    AnswerBeforeDecision,
    /// Home says "drop" of an attempt that is under way.
    DropUnderWay,
    /// A deposed leader says "drop".
    DeposedSaysDrop,
    /// A deposed leader says "released" of a hold that it has never seen.
    DeposedSaysReleased,
    /// A decision is forgotten after the first release.
    ForgottenEarly,
    /// A key whose value is read is not held.
    ComparedNotHeld,
    /// Home reads its keys at the beginning, and does not keep them.
    HomeNotHeld,
    /// The second reading passes holds.
    CheckPassesHolds,
    /// A write gets a new age when it begins again.
    NewAge,
    /// A request passes older ones that wait.
    QueueOvertaken,
    /// A request that waits keeps even older ones from its keys.
    WaiterBlocksAll,
}

#[cfg(test)]
thread_local! {
    pub(crate) static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn is(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

#[cfg(not(test))]
pub(crate) fn is(_: Bug) -> bool {
    false
}
