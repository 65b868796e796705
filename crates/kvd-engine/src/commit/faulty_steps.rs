//! Injected bugs in the commit path, which the tests must detect. They are inactive in normal builds.

use kvd_failpoints::failpoint;
use kvd_types::{Reason, Revision};

use crate::commit::mutation::Mutation;
use crate::commit::queue::LaneWriter;
use crate::commit::sequencer::{Sequencer, SequencerGuard};
use crate::stats::Delta;

/// Commits, but performs one step only after the sequencer lock is released.
pub(crate) fn commit_in_two_steps(
    sequencer: &Sequencer,
    mut seq: SequencerGuard<'_>,
    delta: &Delta,
    lane: Option<&mut LaneWriter>,
    publishers: impl ExactSizeIterator<Item = impl FnOnce(Revision)>,
) -> Revision {
    let first = Revision(sequencer.last().0 + 1);
    let last;
    if failpoint!(RevisionOutsideSeq) {
        last = seq.commit_each(delta, lane, (0..publishers.len()).map(|_| |_| {}));
        drop(seq);
        for (revision, publish) in (first.0..).zip(publishers) {
            publish(Revision(revision));
        }
    } else if failpoint!(QueuedOutsideSeq) {
        last = seq.commit_each(delta, None, publishers);
        drop(seq);
        if let Some(lane) = lane {
            sequencer.enter().queue(lane, first);
        }
    } else {
        last = seq.commit_each(&Delta::default(), lane, publishers);
        drop(seq);
        sequencer.enter().count(delta);
    }
    last
}

/// Returns whether an injected bug omits this expiry or eviction from the journal.
pub(crate) fn is_forgotten(mutation: &Mutation<'_>) -> bool {
    match mutation {
        Mutation::Delete(Reason::Expired) => failpoint!(SweepNotJournalled),
        Mutation::Delete(Reason::Evicted) => failpoint!(EvictionNotJournalled),
        _ => false,
    }
}
