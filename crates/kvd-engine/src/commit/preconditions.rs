//! The assumptions that a commit checks under the sequencer lock, and the ways in which a commit can end.

use kvd_failpoints::failpoint;
use kvd_types::{Database, Databases, Error, Key, Now, Revision};

use crate::command::current::EarliestExpiry;
use crate::commit::mutation::CapacityDemand;
use crate::commit::sequencer::{SequencerGuard, Writer};
use crate::index::{Index, Root};
use crate::memory::reclaim::Guard;
use crate::stats::Delta;
use crate::store::EngineState;

pub(crate) struct Committed {
    /// The revision of the last commit or, if nothing changed, the newest revision at that time.
    pub(crate) revision: Revision,
    /// The number of keys changed.
    pub(crate) changed: usize,
}

/// The reason why a commit attempt stopped. Nothing has changed.
pub(crate) enum CommitAbort {
    /// A precondition changed, for example through an expiry or a clear. The commit must be retried.
    Retry,
    /// The commit has overlapped another worker's last attempt, and must be retried.
    Excluded,
    /// The commit must be retried with this larger reservation.
    NeedsCapacity(CapacityDemand),
    /// The commit must be retried after these expired keys have been removed.
    Expired(Vec<Key<'static>>),
    Rejected(Error),
}

impl From<Error> for CommitAbort {
    fn from(error: Error) -> CommitAbort {
        CommitAbort::Rejected(error)
    }
}

/// The index roots that a commit started with, one for each database that it touches.
pub(super) struct Roots<'g> {
    /// The first database's index and root, stored inline so that a single-database commit does not allocate.
    pub(super) first: (&'g Index, &'g Root),
    pub(super) others: Vec<(&'g Index, &'g Root)>,
}

impl<'g> Roots<'g> {
    pub(super) fn one(index: &'g Index, root: &'g Root) -> Roots<'g> {
        Roots { first: (index, root), others: Vec::new() }
    }

    pub(super) fn are_newest(&self, guard: &Guard<'_>) -> bool {
        let is_newest = |(index, root): &(&Index, &Root)| index.is_newest(root, guard);
        is_newest(&self.first) && (self.others.iter().all(is_newest) || failpoint!(OtherRootsNotChecked))
    }
}

/// The assumptions of a commit that must be checked again under the sequencer lock.
pub(super) struct CommitPreconditions<'a> {
    store: &'a EngineState,
    roots: Roots<'a>,
    unchanged: Option<(Databases, Revision)>,
    guard: &'a Guard<'a>,
    /// The time at which the commit was evaluated. The expiry times in its batch use this clock offset.
    pub(super) now: Now,
    /// The earliest expiry among the keys that the commit treated as live.
    pub(super) earliest_expiry: EarliestExpiry,
    /// Whether the commit sets a relative TTL.
    pub(super) has_durations: bool,
    /// Whether the commit has a batch to queue. It has none if queueing was off when it started.
    pub(super) is_queued: bool,
    /// Whether the commit is replicated from another store.
    is_applied: bool,
}

/// Waits until the clear with the revision `cleared_at` has left the sequencer. A clear locks no buckets, so a write can find its
/// empty root before LAST and VISIBLE have advanced. A reply that is based on that root must not have an earlier revision.
#[cold]
fn wait_for_clear(store: &EngineState, cleared_at: Revision) {
    if store.sequencer.visible() < cleared_at && !failpoint!(ClearNotAwaited) {
        drop(store.sequencer.enter());
    }
}

impl<'a> CommitPreconditions<'a> {
    /// Records the assumptions at the start of a commit. The caller sets `earliest_expiry` and
    /// `has_durations` once it knows the mutations.
    #[inline]
    pub(super) fn new(
        store: &'a EngineState,
        roots: Roots<'a>,
        unchanged: Option<(Databases, Revision)>,
        is_applied: bool,
        guard: &'a Guard<'a>,
    ) -> Self {
        // Commits on several databases have already entered the sequencer to check their roots.
        if let Some(cleared_at) = roots.first.1.recent_clear(guard) {
            wait_for_clear(store, cleared_at);
        }

        Self {
            store,
            roots,
            unchanged,
            guard,
            now: store.sequencer.now(),
            earliest_expiry: EarliestExpiry::NEVER,
            has_durations: false,
            is_queued: store.sequencer.queues(),
            is_applied,
        }
    }

    /// Ends a commit that changes nothing, at the newest revision. Requests a retry if a database was cleared since its
    /// root was loaded, because keys may have been recreated.
    #[inline]
    pub(super) fn finish_without_changes(&self) -> Result<Committed, CommitAbort> {
        let revision = self.store.sequencer.last(); // read before checking the roots, to detect any clear up to this revision
        if let Some(unchanged) = self.unchanged {
            self.store.sequencer.enter().check_unchanged(unchanged)?;
        }
        let committed = Committed { revision, changed: 0 };
        if self.roots.are_newest(self.guard) { Ok(committed) } else { Err(CommitAbort::Retry) }
    }

    /// Enters the sequencer, and checks that the commit's assumptions still hold. The caller then publishes the commit with the
    /// returned guard. After an error the sequencer lock is released, and the caller must undo its changes.
    #[inline(always)]
    pub(super) fn enter(
        &self,
        delta: &Delta,
        writer: &Writer,
        worker_number: usize,
    ) -> Result<SequencerGuard<'a>, CommitAbort> {
        let mut seq = self.store.sequencer.enter();
        self.store.check_writable()?;
        seq.check_role(self.is_applied)?;
        if !self.is_applied {
            writer.check(&seq)?;
        }

        if seq.excludes(worker_number) {
            return Err(CommitAbort::Excluded);
        }

        let now = seq.now();
        let has_expired = self.earliest_expiry.is_past(now) && !failpoint!(NoExpiryRecheck);
        let has_clock_changed = now.offset_ms != self.now.offset_ms && !failpoint!(ClockNotChecked);
        let lacks_batch = seq.queues() && !self.is_queued && !failpoint!(QueueNotChecked);
        if has_expired || has_clock_changed || lacks_batch || !self.roots.are_newest(self.guard) {
            return Err(CommitAbort::Retry);
        }
        if let Some(unchanged) = self.unchanged {
            seq.check_unchanged(unchanged)?;
        }

        for part in delta.parts().filter(|part| part.database != Database::ZERO) {
            self.store.in_use.add(part.database);
        }
        if self.has_durations {
            seq.note_duration();
        }
        Ok(seq)
    }
}
