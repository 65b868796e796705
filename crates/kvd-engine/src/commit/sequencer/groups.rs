//! Commit groups: the commits that become visible together.
//!
//! The consumer of the commit queue *seals* a group, and makes it visible once it is durable. A standalone store has one group in
//! flight, and the leader of a cluster has up to [`GROUPS_MAX`]. Groups become visible in order. Until then:
//!
//! - The end of each group is a read point, because VISIBLE will stop there.
//! - Each group has the time that readers get with it. That time follows NOW until the next commit. A later time would let a key
//!   expire, although a group that is still invisible extends its TTL. An earlier time would revive a key that a write has found
//!   expired without changing anything, because the response to such a write waits only for LAST.

use kvd_failpoints::failpoint;
use kvd_types::{Now, Revision};

use super::{Sequencer, SequencerGuard};
use crate::commit::queue::{Batch, Lanes, Queue};
use crate::sync::{Ordering, injectable};

/// The most groups that can be sealed but not visible. The number is fixed, so that nothing is allocated under the sequencer
/// lock.
pub const GROUPS_MAX: usize = 8;

/// A group that is sealed but not visible.
pub(super) struct Group {
    pub(super) last: u64,
    reader_time: Now,
}

/// How a seal treats the earlier groups that are not visible yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EarlierGroups {
    /// They become part of the new group.
    Merge,
    /// Each of them can still become visible on its own.
    Keep,
}

impl Sequencer {
    /// Seals the next group of commits, and returns its last revision and its batches. `spare` is an empty queue that is swapped
    /// with the live one; frequent callers should reuse it. A journal also passes empty `lanes`, which receive the group's other
    /// commits.
    pub(crate) fn seal(
        &self,
        earlier: EarlierGroups,
        spare: &mut Queue,
        lanes: Option<&mut Lanes>,
    ) -> (Revision, Vec<Batch>) {
        if spare.is_nearly_full() {
            *spare = Queue::with_block();
        }

        let mut seq = self.enter();
        let state = &mut *seq.state;
        let last = state.last;
        let sealed_at = self.now();
        state.sealed = last;
        state.time.sealed = sealed_at;

        // A seal without new commits replaces the latest group.
        state.groups.retain(|group| earlier == EarlierGroups::Keep && group.last < last);
        if last > self.visible().0 {
            state.groups.push(Group { last, reader_time: sealed_at });
        }

        std::mem::swap(&mut state.queue, spare);
        if let Some(lanes) = lanes {
            std::mem::swap(&mut state.lanes, lanes);
        }
        self.is_queue_short.store(false, Ordering::Relaxed); // Relaxed: the flag only suggests growing the queue
        drop(seq);

        (Revision(last), spare.take_all())
    }

    /// Returns the last revision of the most recently sealed group (SEALED).
    pub(crate) fn sealed(&self) -> Revision {
        Revision(self.enter().state.sealed)
    }

    /// Returns the number of queued commits, given that the latest group ends at `sealed`.
    pub(crate) fn queued_after(&self, sealed: Revision) -> u64 {
        let seq = self.enter();
        // The group may have been discarded in the meantime.
        let is_empty = seq.state.queue.is_empty() && seq.state.lanes.are_empty();
        if is_empty { 0 } else { seq.state.last - sealed.0.min(seq.state.sealed) }
    }

    /// Reports that the commits up to `revision` are durable. They become visible only if a group ends there, because the
    /// versions within a group may be pruned.
    pub(crate) fn make_visible(&self, revision: Revision) {
        let mut seq = self.enter();
        let state = &mut *seq.state;
        assert!(revision.0 <= state.sealed, "only sealed commits can be durable");
        let Some(position) = state.groups.iter().position(|group| group.last == revision.0) else { return };

        let reader_time =
            if failpoint!(ReadersAtLatestSeal) { state.time.sealed } else { state.groups[position].reader_time };
        state.groups.drain(..=position);

        self.visible.store(revision.0, injectable(Ordering::Release)); // Release: pairs with the load in `visible`
        self.clocks.advance_reader_time(&mut state.time, reader_time);
    }

    /// Injected bug: also makes visible the commits that arrived while the group was being synced.
    pub(crate) fn make_all_visible(&self) {
        let mut seq = self.enter();
        seq.state.groups.clear();
        self.visible.store(seq.state.last, Ordering::Release); // Release: pairs with the load in `visible`
        self.clocks.advance_reader_time(&mut seq.state.time, self.now());
    }
}

impl SequencerGuard<'_> {
    /// Passes NOW to the latest group, if no commit follows that group. Call this whenever NOW has changed.
    pub(super) fn advance_group_time(&mut self) {
        let now = self.now();
        let last = self.state.last;
        if let Some(group) = self.state.groups.last_mut().filter(|group| group.last == last) {
            group.reader_time = now;
        }
    }
}
