//! The commit point: assigning revisions, queueing commits and publishing them. None of these steps can fail.

use kvd_types::Revision;

use super::{SequencerGuard, Visibility};
use crate::commit::queue::{LaneWriter, Queued};
use crate::stats::Delta;
use crate::sync::{Ordering, injectable};

impl SequencerGuard<'_> {
    /// Assigns the next revision, queues the commit and calls `publish`.
    #[inline]
    pub(crate) fn commit(
        &mut self,
        delta: &Delta,
        queued: Option<Queued<'_>>,
        publish: impl FnOnce(Revision),
    ) -> Revision {
        self.count(delta);
        self.queue(queued, self.next_revision());
        let revision = self.advance(publish);
        self.note_changed(delta);
        revision
    }

    /// Makes one commit for each of `publishers`, and returns the first revision. `delta` is the sum for all commits, and `lane`
    /// has staged all of them.
    #[inline]
    pub(crate) fn commit_each(
        &mut self,
        delta: &Delta,
        lane: Option<&mut LaneWriter>,
        publishers: impl Iterator<Item = impl FnOnce(Revision)>,
    ) -> Revision {
        let first = self.next_revision();
        self.count(delta);
        self.queue(lane.map(Queued::Staged), first);
        for publish in publishers {
            self.advance(publish);
        }
        self.note_changed(delta);
        first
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

    /// Queues a commit for the journal and watches, if there is one.
    #[inline]
    pub(crate) fn queue(&mut self, queued: Option<Queued<'_>>, revision: Revision) {
        let bytes = match queued {
            None => return,
            Some(Queued::Staged(writer)) => self.state.lanes.push(writer, revision),
            Some(Queued::Batch(mut batch)) => {
                let bytes = batch.memory_bytes();
                batch.revision = revision;
                self.state.queue.push(batch);
                if self.state.queue.is_nearly_full() {
                    self.sequencer.is_queue_short.store(true, Ordering::Relaxed); // Relaxed: the flag is only advisory
                }
                bytes
            }
        };

        // Relaxed: this statistic is only written under the sequencer lock.
        let queued = self.sequencer.queued.load(Ordering::Relaxed) + bytes;
        self.sequencer.queued.store(queued, Ordering::Relaxed); // Relaxed: the value is only a statistic
    }
}
