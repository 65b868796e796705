//! The commit point: assigning revisions, queueing commits and publishing them. None of these steps can fail.

use kvd_types::Revision;

use super::{SequencerGuard, Visibility};
use crate::commit::queue::{Batch, LaneWriter};
use crate::stats::Delta;
use crate::sync::{Ordering, injectable};

impl SequencerGuard<'_> {
    /// Assigns the next revision, queues the commit that `lane` holds and calls `publish`.
    #[inline]
    pub(crate) fn commit(
        &mut self,
        delta: &Delta,
        lane: Option<&mut LaneWriter>,
        publish: impl FnOnce(Revision),
    ) -> Revision {
        self.commit_each(delta, lane, [publish])
    }

    /// Makes one commit for each of `publishers`, and returns the last revision. `delta` is the sum for all commits, and `lane`
    /// holds all of them.
    #[inline]
    pub(crate) fn commit_each(
        &mut self,
        delta: &Delta,
        lane: Option<&mut LaneWriter>,
        publishers: impl IntoIterator<Item = impl FnOnce(Revision)>,
    ) -> Revision {
        self.count(delta);
        if let Some(lane) = lane {
            self.queue(lane, self.next_revision());
        }
        for publish in publishers {
            self.advance(publish);
        }
        self.note_changed(delta);
        Revision(self.state.last)
    }

    /// Like `commit`, for a commit that changes no key and is queued as `batch`.
    pub(crate) fn commit_batch(&mut self, batch: Option<Batch>, publish: impl FnOnce(Revision)) -> Revision {
        if let Some(batch) = batch {
            self.queue_batch(batch, self.next_revision());
        }
        self.advance(publish)
    }

    fn next_revision(&self) -> Revision {
        Revision(self.state.last + 1)
    }

    /// Publishes the next revision.
    #[inline]
    fn advance(&mut self, publish: impl FnOnce(Revision)) -> Revision {
        let revision = self.next_revision();
        self.state.last = revision.0;
        publish(revision);
        self.sequencer.last.store(revision.0, Ordering::Release); // Release: pairs with the load in `last`
        if self.sequencer.visibility == Visibility::Immediate {
            // Store after `publish`, so that a reader that sees this revision also sees its changes.
            self.sequencer.visible.store(revision.0, injectable(Ordering::Release)); // pairs with the load in `visible`
        }
        revision
    }

    fn note_changed(&mut self, delta: &Delta) {
        let revision = Revision(self.state.last);
        // `parts` is a chain, and every commit runs this under the sequencer lock, so use internal iteration.
        delta.parts().for_each(|part| self.state.databases[part.database.index()].changed_at = revision);
    }

    /// Queues the commits of `lane` for the journal and watches, with revisions from `first` on.
    #[inline]
    pub(crate) fn queue(&mut self, lane: &mut LaneWriter, first: Revision) {
        if lane.batches.is_empty() {
            let bytes = self.state.lanes.push(lane, first);
            return self.count_queued(bytes);
        }

        for (revision, batch) in (first.0..).zip(lane.batches.drain(..)) {
            self.queue_batch(batch, Revision(revision));
        }
    }

    fn queue_batch(&mut self, mut batch: Batch, revision: Revision) {
        self.count_queued(batch.memory_bytes());
        batch.revision = revision;
        self.state.queue.push(batch);
        if self.state.queue.is_nearly_full() {
            self.sequencer.is_queue_short.store(true, Ordering::Relaxed); // Relaxed: the flag is only advisory
        }
    }

    #[inline]
    fn count_queued(&mut self, bytes: u64) {
        // Relaxed: this statistic is only written under the sequencer lock.
        let queued = self.sequencer.queued.load(Ordering::Relaxed) + bytes;
        self.sequencer.queued.store(queued, Ordering::Relaxed); // Relaxed: the value is only a statistic
    }
}
