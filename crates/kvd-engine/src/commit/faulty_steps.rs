//! Injected bugs in the commit path, which the tests must detect. They are inactive in normal builds.

use kvd_failpoints::failpoint;
use kvd_types::{Reason, Revision};

use crate::commit::mutation::Mutation;
use crate::commit::queue::Queued;
use crate::commit::sequencer::{Sequencer, SequencerGuard};
use crate::stats::Delta;

/// Commits, but performs one step only after the sequencer lock is released.
pub(crate) fn commit_in_two_steps(
    sequencer: &Sequencer,
    mut seq: SequencerGuard<'_>,
    delta: &Delta,
    batch: Option<Queued<'_>>,
    publish: impl FnOnce(Revision),
) -> Revision {
    let revision;
    if failpoint!(RevisionOutsideSeq) {
        revision = seq.commit(delta, batch, |_| {});
        drop(seq);
        publish(revision);
    } else if failpoint!(QueuedOutsideSeq) {
        revision = seq.commit(delta, None, publish);
        drop(seq);
        sequencer.enter().queue(batch, revision);
    } else {
        revision = seq.commit(&Delta::default(), batch, publish);
        drop(seq);
        sequencer.enter().count(delta);
    }
    revision
}

/// Returns whether an injected bug omits this expiry or eviction from the journal.
pub(crate) fn is_forgotten(mutation: &Mutation<'_>) -> bool {
    match mutation {
        Mutation::Delete(Reason::Expired) => failpoint!(SweepNotJournalled),
        Mutation::Delete(Reason::Evicted) => failpoint!(EvictionNotJournalled),
        _ => false,
    }
}
