//! Injected bugs that the tests must detect. They exist only with the `planted` feature; in other builds the checks
//! compile to nothing.

/// A durability bug that a test can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "planted"), expect(unreachable_pub, reason = "exported only for tests"))]
pub enum Fault {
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
    UnreservedRoom,
    /// A failed fsync is retried.
    SyncRetried,
}

#[cfg(feature = "planted")]
std::thread_local! {
    static PLANTED: std::cell::Cell<Option<Fault>> = const { std::cell::Cell::new(None) };
}

/// Injects `bug` on the current thread, or clears it with `None`.
#[cfg(feature = "planted")]
pub fn inject(bug: Option<Fault>) {
    PLANTED.with(|planted| planted.set(bug));
}

/// Returns whether `bug` is injected.
#[inline(always)]
pub(crate) fn is(bug: Fault) -> bool {
    #[cfg(feature = "planted")]
    return PLANTED.with(|planted| planted.get() == Some(bug));
    #[cfg(not(feature = "planted"))]
    {
        let _ = bug;
        false
    }
}
