//! Failpoints that inject bugs for the simulation to detect. They are active only in test builds.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A `Prepare` message may be delivered twice, so an attempt ID no longer identifies a single lock.
    HoldRepeated,
    /// A retried write reuses its attempt ID.
    NameUsedAgain,
    /// The client gets its response before the commit decision is logged.
    AnswerBeforeDecision,
    /// The primary reports an active attempt as aborted.
    DropUnderWay,
    /// A deposed leader reports an attempt as aborted.
    DeposedSaysDrop,
    /// A deposed leader acknowledges the release of a lock that it never saw.
    DeposedSaysReleased,
    /// The primary forgets a commit decision after releasing the first participant.
    ForgottenEarly,
    /// Keys whose values are read are not locked.
    ComparedNotHeld,
    /// The primary reads its keys without locking them.
    HomeNotHeld,
    /// Read validation ignores prepared locks.
    CheckPassesHolds,
    /// A retried write gets a new timestamp.
    NewAge,
    /// A request overtakes older queued requests.
    QueueOvertaken,
    /// A queued request also blocks older requests.
    WaiterBlocksAll,
}

#[cfg(test)]
thread_local! {
    pub(crate) static PLANTED: std::cell::Cell<Option<Fault>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn is(bug: Fault) -> bool {
    PLANTED.get() == Some(bug)
}

#[cfg(not(test))]
pub(crate) fn is(_: Fault) -> bool {
    false
}
