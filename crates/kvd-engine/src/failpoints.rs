//! Failpoints that inject known bugs, to prove that the tests detect them. They exist only in model checker builds and
//! with the `planted` feature. In other builds the checks compile to nothing.

/// A bug that tests can inject into the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(any(kvd_loom, kvd_shuttle, feature = "planted")),
    expect(unreachable_pub, dead_code, reason = "only the patched model-checker builds use every variant")
)]
pub enum Fault {
    /// A commit gets its revision outside the sequencer lock and publishes it later.
    RevisionOutsideSeq,
    /// A pin reads the visible revision without the sequencer lock.
    PinWithoutSeq,
    /// A read loads a node's revision before its link to the old version.
    RevisionBeforeOld,
    /// The atomic stores to slots and to the visible revision use Relaxed ordering instead of Release.
    RelaxedPublish,
    /// Pruning ignores the read point of the group that is being synced.
    PruneIgnoresSealed,
    /// A read-write transaction locks only its write set.
    ReadSetUnlocked,
    /// A multi-key commit publishes each key separately.
    CommitKeyByKey,
    /// A multi-get reads its keys only once.
    SingleCollect,
    /// A multi-get ignores the bucket's change counter for absent keys.
    AbsentByEmptiness,
    /// A read-write transaction reads the newest version instead of its pinned revision.
    UpdateReadsNewest,
    /// A read-write transaction omits absent keys from its read set.
    AbsentNotRead,
    /// An optimistic transaction does not validate its reads at commit.
    ReadNotChecked,
    /// An optimistic transaction that clears or swaps databases misses concurrent commits to them.
    WholeNotChecked,
    /// Expiry is not rechecked under the sequencer lock.
    NoExpiryRecheck,
    /// A read loads the current time after the key's slot instead of before it.
    NowAfterSlot,
    /// Reads check expiry against the commit time instead of the reader time, and miss invisible TTL extensions.
    ReadersAtNow,
    /// A commit does not check under the sequencer lock whether the system clock has changed.
    ClockNotChecked,
    /// Readers ignore that a bucket has moved.
    IgnoreMoved,
    /// Undoing an aborted commit skips one slot.
    UndoForgetsSlot,
    /// Memory is freed one epoch early.
    FreedEarly,
    /// A bucket is marked as moved before its keys are in the next table.
    MovedBeforeStored,
    /// A commit does not check under the sequencer lock whether its database was cleared.
    RootNotChecked,
    /// A commit to several databases checks only the first root.
    OtherRootsNotChecked,
    /// A clear skips a database that gets its first key during the clear.
    NewDatabaseNotCleared,
    /// A reader treats the keys of a moved bucket as absent.
    MovedTakenForMissing,
    /// The visible revision is loaded only once for a batch of reads.
    VisibleRemembered,
    /// The commit fast path checks for readers of the old version only before taking the sequencer lock.
    NeedNotChecked,
    /// A recreated key takes a second slot while its tombstone is still retained.
    SecondSlot,
    /// A commit reserves slots one key at a time instead of all in advance.
    SlotsReservedPerKey,
    /// A read-write transaction ignores expiry when it validates its reads.
    ExpiredNotSeen,
    /// A transaction checks whether its pin was revoked before a read instead of after it.
    RevokedNotSeen,
    /// A commit is queued for the journal after the sequencer lock is released.
    QueuedOutsideSeq,
    /// A scan cursor is a directory index instead of a hash.
    CursorIsPlace,
    /// A page may end between keys with the same hash.
    PageEndsBetweenEqual,
    /// Sizes are updated after the sequencer lock is released.
    CountedOutsideSeq,
    /// Sizes are derived from the reply, so overwriting an expired key counts as an insert.
    CountedByReply,
    /// A waiter checks its condition before taking the lock under which it registers.
    CheckedThenRegistered,
    /// A commit does not check under the sequencer lock whether a watch has started.
    QueueNotChecked,
    /// Watches receive commits before they are durable.
    WatchedBeforeSync,
    /// A failed condition is reported before the data that it read is durable.
    RefusedAtOnce,
    /// A client's read does not see its own unacknowledged writes.
    OwnWritesNotSeen,
    /// The start of a read-write transaction is acknowledged before its revision is durable.
    BeginAtOnce,
    /// A sync also makes visible the commits that arrived while it ran.
    VisibleIsLast,
    /// The removal of expired keys is not journaled.
    SweepNotJournalled,
    /// Evictions are not journaled.
    EvictionNotJournalled,
    /// Relative TTLs on disk are not corrected after a system clock change.
    DurationsNotCorrected,
    /// A rollback reinstalls the old record, with its old revision, instead of a copy.
    RollbackReinstalls,
    /// A key's history is read without the bucket lock.
    PastUnlocked,
    /// A snapshot omits older versions.
    SnapshotWithoutPast,
    /// A snapshot file is renamed into place before its last commits are durable.
    SnapshotNotSynced,
    /// Recovery replays commits in file order without comparing them with the key's revision.
    ReplayedByPlace,
    /// A failed sync makes its commits visible.
    FailureShowsAll,
    /// A read-modify-write uses the value from before the bucket was locked.
    RuleBeforeLock,
    /// A result that exceeds its reservation is committed anyway.
    ReservationNotChecked,
    /// A transaction's checks are evaluated before its buckets are locked.
    ChecksBeforeLock,
    /// Discarding commits does not wait for running readers before revisions are reused.
    DiscardSkipsReaderWait,
    /// Discarding skips one key of each commit.
    DiscardSkipsKey,
    /// Discarding commits does not restore the sizes.
    DiscardKeepsSizes,
    /// Discarding commits does not undo clears.
    ClearStays,
    /// A response waits for its revision without checking the leadership epoch.
    EpochNotChecked,
}

#[cfg(any(kvd_loom, kvd_shuttle, feature = "planted"))]
std::thread_local! {
    static INJECTED: std::cell::Cell<Option<Fault>> = const { std::cell::Cell::new(None) };
}

/// Injects `bug` on the current OS thread. The model checkers run all threads of a model on one OS thread.
#[cfg(any(kvd_loom, kvd_shuttle, feature = "planted"))]
pub fn inject(bug: Option<Fault>) {
    INJECTED.with(|planted| planted.set(bug));
}

/// Returns whether `bug` is injected. Only model checker builds evaluate this failpoint.
#[inline(always)]
pub(crate) fn is(bug: Fault) -> bool {
    #[cfg(any(kvd_loom, kvd_shuttle))]
    return INJECTED.with(|planted| planted.get() == Some(bug));
    #[cfg(not(any(kvd_loom, kvd_shuttle)))]
    {
        let _ = bug;
        false
    }
}

/// Like `is`, but also active in tests with simulated disks. Use it only where disk I/O outweighs the cost of the
/// check.
pub(crate) fn is_at_disk(bug: Fault) -> bool {
    #[cfg(any(kvd_loom, kvd_shuttle, feature = "planted"))]
    return INJECTED.with(|planted| planted.get() == Some(bug));
    #[cfg(not(any(kvd_loom, kvd_shuttle, feature = "planted")))]
    {
        let _ = bug;
        false
    }
}
