//! Mistakes that the tests must find: each is planted by name in a build for a model checker, or with the feature `planted`,
//! and a test shows that it is caught. In every other build there are none, and the code that asks compiles to nothing.

/// A mistake from the protocol's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(any(kvd_loom, kvd_shuttle, feature = "planted")),
    expect(unreachable_pub, dead_code, reason = "planted by mistakes.patch, and exported for tests alone")
)]
pub enum Bug {
    /// The revision is taken outside SEQ, and published afterwards.
    RevisionOutsideSeq,
    /// A read point is VISIBLE loaded without SEQ.
    PinWithoutSeq,
    /// A get loads a node's revision before its old version.
    RevisionBeforeOld,
    /// Slots and VISIBLE are stored Relaxed.
    RelaxedPublish,
    /// Settling forgets the group that is being synced.
    SettleForgetsSealed,
    /// A read-write transaction locks only what it writes.
    ReadSetUnlocked,
    /// Each key of a commit has its own store.
    CommitKeyByKey,
    /// A multi-get takes one pass for enough.
    SingleCollect,
    /// Absent keys of a multi-get are compared by emptiness alone.
    AbsentByEmptiness,
    /// An update reads the newest version instead of that at its revision.
    UpdateReadsNewest,
    /// An update does not remember keys it found absent.
    AbsentNotRead,
    /// An attempt's commit does not check the keys that it found.
    ReadNotChecked,
    /// An attempt that clears or swaps databases overlooks other commits there.
    WholeNotChecked,
    /// Expiry is not checked again inside SEQ.
    NoExpiryRecheck,
    /// A get loads NOW after the slot.
    NowAfterSlot,
    /// Readers judge by NOW, also what is extended by a commit that they don't see yet.
    ReadersAtNow,
    /// A commit doesn't look inside SEQ whether the system clock was set since it was judged.
    ClockNotChecked,
    /// Readers ignore that a bucket has moved.
    IgnoreMoved,
    /// Taking a commit back forgets one slot.
    UndoForgetsSlot,
    /// Memory is freed one epoch early.
    FreedEarly,
    /// A bucket is marked as moved before its keys are in the next table.
    MovedBeforeStored,
    /// A commit doesn't look inside SEQ whether the store was cleared meanwhile.
    RootNotChecked,
    /// A commit over several databases checks the root of the first alone.
    OtherRootsNotChecked,
    /// A clear passes over a database that got its first key while the clear was under way.
    NewDatabaseNotCleared,
    /// A reader that meets a bucket whose keys have moved takes them for missing.
    MovedTakenForMissing,
    /// VISIBLE is loaded once for a batch of gets.
    VisibleRemembered,
    /// Whether anyone needs what a commit overwrites is looked at before SEQ alone.
    NeedNotChecked,
    /// A key that is deleted, and kept for readers, takes a second slot when it comes again.
    SecondSlot,
    /// Each new key of a commit makes room for itself when its turn comes.
    RoomForEachAlone,
    /// An update's commit judges what it has read by what is stored, expired or not.
    ExpiredNotSeen,
    /// A transaction asks before its read whether its versions had to go, and not after it.
    RevokedNotSeen,
    /// A commit is queued for the journal after SEQ.
    QueuedOutsideSeq,
    /// A cursor is a place in the directory.
    CursorIsPlace,
    /// A page may end between keys of one hash.
    PageEndsBetweenEqual,
    /// The sizes change after SEQ.
    CountedOutsideSeq,
    /// The sizes change by what the reply says: an expired key that is overwritten counts as new.
    CountedByReply,
    /// Who waits for an answer, or for a commit, looks first, and takes the lock to wait afterwards.
    CheckedThenRegistered,
    /// A commit doesn't look inside SEQ whether someone watches by now.
    QueueNotChecked,
    /// Who watches is shown commits before they are on disk.
    WatchedBeforeSync,
    /// What a condition refuses is answered before what it was judged by is on disk.
    RefusedAtOnce,
    /// What a client reads behind a write of its own that was not answered is as other readers see it.
    OwnWritesNotSeen,
    /// The begin of an update is answered before what it reads is on disk.
    BeginAtOnce,
    /// After a sync readers see what was committed meanwhile, too.
    VisibleIsLast,
    /// The sweep removes keys without a word to the journal.
    SweepNotJournalled,
    /// Keys are evicted without a word to the journal.
    EvictionNotJournalled,
    /// Durations on disk stay as they were when the system clock is set.
    DurationsNotCorrected,
    /// A rollback brings back the old version itself, with its revision.
    RollbackReinstalls,
    /// The past of a key is read without its bucket's lock.
    PastUnlocked,
    /// A snapshot leaves older versions out.
    SnapshotWithoutPast,
    /// A snapshot gets its name before its last commits are on disk.
    SnapshotNotSynced,
    /// A start applies each commit where it stands in the files, whatever the key has already.
    ReplayedByPlace,
    /// After a failed sync readers see what was to be synced.
    FailureShowsAll,
    /// A rule is applied to what the key held before its home was locked.
    RuleBeforeLock,
    /// A result that takes more room than was made for it is committed all the same.
    RoomByEstimate,
    /// A transaction's checks are judged before the homes of its keys are locked.
    ChecksBeforeLock,
    /// Commits are taken back, and the next may come while a reader still looks at them.
    TakenBackAtOnce,
    /// A key of each commit that is taken back is forgotten.
    TakingBackForgetsKey,
    /// The sizes stay as they were before commits were taken back.
    TakenBackUncounted,
    /// A clear is not taken back with the commits around it.
    ClearStays,
    /// An answer waits for a revision, whichever commit has it by then.
    ReignForgotten,
}

#[cfg(any(kvd_loom, kvd_shuttle, feature = "planted"))]
std::thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Plants a mistake into everything this thread of the operating system runs. The checkers run all threads of a model on one.
#[cfg(any(kvd_loom, kvd_shuttle, feature = "planted"))]
pub fn plant(bug: Option<Bug>) {
    PLANTED.with(|planted| planted.set(bug));
}

/// Whether `bug` is planted.
#[inline(always)]
pub(crate) fn is(bug: Bug) -> bool {
    #[cfg(any(kvd_loom, kvd_shuttle))]
    return PLANTED.with(|planted| planted.get() == Some(bug));
    #[cfg(not(any(kvd_loom, kvd_shuttle)))]
    {
        let _ = bug;
        false
    }
}

/// The same where the disk is far slower than asking, and in tests on simulated disks too.
pub(crate) fn is_at_disk(bug: Bug) -> bool {
    #[cfg(any(kvd_loom, kvd_shuttle, feature = "planted"))]
    return PLANTED.with(|planted| planted.get() == Some(bug));
    #[cfg(not(any(kvd_loom, kvd_shuttle, feature = "planted")))]
    {
        let _ = bug;
        false
    }
}
