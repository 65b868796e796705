//! The list of all bugs that tests can inject.

/// A bug that a test can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    // Bugs in kvd-journal.
    /// Appended data is reported as durable before the fsync.
    DurableBeforeSync,
    /// Batches are accepted out of revision order.
    AnyOrder,
    /// An invalid record followed by a valid one is always treated as damage.
    NaiveTail,
    /// The journal is truncated at the first invalid record, ignoring `synced`.
    CutAnyway,
    /// A new segment is started before the old one is fsynced.
    SegmentTooEarly,
    /// Revisions do not jump after an unclean shutdown.
    NoJump,
    /// Records not known to be durable are not copied to the new segment at startup.
    TailStays,
    /// Records not known to be durable become visible when there is no space for a new segment.
    TailNotSettled,
    /// Startup continues after a segment whose directory entry may not be durable.
    SeenNameTrusted,
    /// Truncated Raft entries in older segments are still replayed.
    SuffixStays,
    /// The vote is not copied to a new segment.
    VoteStays,
    /// A snapshot is finished before its last batches are durable.
    SnapshotTooEarly,
    /// A purge relies on a snapshot whose directory entry may not be durable.
    SeenSnapshotTrusted,
    /// Old files are removed before the new snapshot's directory entry is durable.
    SnapshotNameNotSynced,
    /// A snapshot is written without its tail.
    NoTail,
    /// Only the newest snapshot is kept.
    PurgeToNewest,
    /// Reservations succeed without available space.
    UnreservedSpace,
    /// A failed fsync is retried.
    SyncRetried,
    /// Commits that were appended during an fsync count as durable.
    SyncCoversLaterAppends,
    /// A response is released before its commit is appended.
    ReleasedBeforeAppend,

    // Bugs in the shared journal.
    /// Copies count as durable before the shared journal is fsynced.
    SharedNotSynced,
    /// A file of the shared journal is reused before its new header is fsynced.
    SharedHeaderNotSynced,
    /// Restored copies are not fsynced.
    ReplayNotSynced,
    /// A copy is restored to any segment with the same number.
    ReplayIntoAnySegment,

    // Bugs in kvd-cluster.
    /// A vote is acknowledged before it is fsynced.
    VoteNotSynced,
    /// A batch becomes visible before a quorum has stored it.
    VisibleBeforeQuorum,
    /// Uncommitted writes are not discarded when leadership changes.
    UncommittedKept,
    /// Reads are served without confirming leadership with a quorum.
    ReadUnconfirmed,
    /// A read lease lasts from the arrival of its grant, instead of from its request.
    LeaseCountsFromArrival,
    /// The grant of a read lease names the leader's visible entry, instead of its last one.
    GrantNamesVisibleIndex,
    /// The leader applies an entry without waiting for the holders of read leases.
    HoldersIgnored,
    /// A read lease covers the keys of entries that its holder has acknowledged but not applied.
    MarksIgnored,
    /// A read lease covers the keys that may have expired on the leader.
    TimeLimitIgnored,
    /// A follower acknowledges the entries of a later term while its promise runs.
    FollowerIgnoresPromise,
    /// A new leader applies its entries while its promise, and so the lease that it had as a follower, runs.
    NewLeaderIgnoresPromise,
    /// A member that restarts is not bound by its earlier promise.
    RestartForgetsPromise,
    /// A promise for a later term replaces a running one.
    PromiseReplaced,
    /// A batch starts after the applied revision, although earlier batches are in flight.
    BatchAfterApplied,
    /// The entries of a split batch get the reader time, which can be older than the time of an earlier batch.
    SplitEntriesAtReaderTime,
    /// Raft rejects a batch that overlaps one other batch. This is not a bug, but a rare event that a leader must survive.
    SecondBatchRejected,
    /// After `SecondBatchRejected`, the leader still proposes a third batch.
    ProposedAfterRejection,
    /// A leader that steps down discards only its oldest batch.
    LaterBatchesKept,
    /// Batches overlap whatever their size.
    BytesInFlightUnbounded,
    /// A follower passes an append to Raft without waiting for the earlier appends.
    AppendsUnordered,
    /// Followers learn of a commit before the leader's readers do.
    CommitAnnouncedEarly,
    /// Keys expire by the leader's own clock instead of the quorum's.
    OwnClock,
    /// A wiped member becomes a voter, and its old ID stays one too.
    OldVoterStays,

    // Bugs in kvd-two-phase.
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
    PrimaryNotLocked,
    /// Read validation ignores prepared locks.
    CheckPassesHolds,
    /// A read without a latch ignores prepared locks.
    UnlatchedPassesHolds,
    /// A retried write gets a new timestamp.
    NewAge,
    /// A request overtakes older queued requests.
    QueueOvertaken,
    /// A queued request also blocks older requests.
    WaiterBlocksAll,

    // Bugs in the durability code of kvd-engine.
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
    /// A snapshot omits older versions.
    SnapshotWithoutPast,
    /// A snapshot file is renamed into place before its last commits are durable.
    SnapshotNotSynced,
    /// Recovery replays commits in file order without comparing them with the key's revision.
    ReplayedInFileOrder,
    /// A failed sync makes its commits visible.
    FailureShowsAll,
    /// A result that exceeds its reservation is committed anyway.
    ReservationNotChecked,
    /// Recovery applies a patch in a snapshot's tail although the snapshot's version of the key includes it.
    PatchAppliedTwice,
    /// Recovery reports damage if a patch in a snapshot's tail finds its key deleted.
    AbsentBaseIsDamage,
    /// A snapshot takes each piece of a collection from the key's newest version.
    PieceFromNewRoot,
    /// A follower rejects a patch whose base has expired by the follower's own clock.
    BaseJudgedByOwnClock,
    /// Discarding commits does not undo patches.
    DiscardSkipsPatches,
    /// The reader time moves to the time of the latest seal, and not to that of the group that has become visible.
    ReadersAtLatestSeal,

    // Bugs in the hot paths of kvd-engine. `is_injected` treats every fault from here on as one of them.
    /// A commit gets its revision outside the sequencer lock and publishes it later.
    RevisionOutsideSeq,
    /// A pin reads the visible revision without the sequencer lock.
    PinWithoutSeq,
    /// A read loads a node's revision before its link to the old version.
    RevisionBeforeOld,
    /// The atomic stores to slots and to the visible revision use Relaxed ordering instead of Release.
    RelaxedPublish,
    /// Pruning ignores the read points of the groups in flight.
    PruneIgnoresSealed,
    /// Pruning ignores the read points of all groups in flight except the latest.
    PruneIgnoresEarlierGroups,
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
    /// Other workers commit during a last attempt.
    LastAttemptAdmitsWrites,
    /// The reader time advances during a last attempt.
    LastAttemptExpiresForReaders,
    /// A write that arrives during a last attempt counts its TTLs from the frozen time.
    FrozenTimeNotChecked,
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
    /// An aborted large delete leaves its version nodes in the index.
    LargeDeleteNotUndone,
    /// Memory is freed one epoch early.
    FreedEarly,
    /// A bucket is marked as moved before its keys are in the next table.
    MovedBeforeStored,
    /// A commit does not check under the sequencer lock whether its database was cleared.
    RootNotChecked,
    /// A commit to several databases checks only the first root.
    OtherRootsNotChecked,
    /// A write that finds the root of a clear does not wait until that clear has advanced LAST.
    ClearNotAwaited,
    /// A clear skips a database that gets its first key during the clear.
    NewDatabaseNotCleared,
    /// A reader treats the keys of a moved bucket as absent.
    MovedTakenForMissing,
    /// The visible revision is loaded only once for a batch of reads.
    VisibleRemembered,
    /// A pass checks for readers of the old versions only before taking the sequencer lock.
    NeedNotChecked,
    /// The writes of a pipeline wait for their bucket locks, which they take in no particular order.
    PassWaitsForLocks,
    /// The writes of a pipeline do not check whether a key that they read has expired before they commit.
    PassIgnoresExpiry,
    /// A pass that fails under the sequencer lock removes the version node of only its first write.
    PassUndoesOneNode,
    /// Pruning uses read points that were copied before the key's newest commit.
    StalePointsUsed,
    /// A new key is logged for the ordered index only after its commit is visible.
    KeyLoggedAfterCommit,
    /// A deleted key leaves the ordered index at once, even if a reader still needs its old version.
    KeyUnloggedAtDelete,
    /// A listing uses the ordered index without applying its logs.
    KeyLogsNotApplied,
    /// A listing uses an ordered index for which logging has stopped.
    InvalidTreeUsed,
    /// The build of an ordered index reads buckets without locking them, and so misses commits in flight.
    BuildSkipsBucketLock,
    /// A listing shows a folder whose keys are in the ordered index, but are all deleted.
    FolderOfDeletedKey,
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
    CursorIsIndex,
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
    /// A rollback reinstalls the old record, with its old revision, instead of a copy.
    RollbackReinstalls,
    /// A key's history is read without the bucket lock.
    PastUnlocked,
    /// A read-modify-write uses the value from before the bucket was locked.
    RuleBeforeLock,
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
