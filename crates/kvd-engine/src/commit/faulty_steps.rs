//! Injected bugs in the commit path, which the tests must detect. They are inactive in normal builds.

use kvd_failpoints::failpoint;
use kvd_types::{Condition, Error, Key, Reason, Revision};

use crate::command::{condition, read};
use crate::commit::mutation::Mutation;
use crate::commit::queue::LaneWriter;
use crate::commit::sequencer::{Sequencer, SequencerGuard};
use crate::stats::Delta;
use crate::store::{EngineState, Worker};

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

/// Validates the keys that a transaction has only read, without locking them. `read_only` returns the condition of such a key.
/// Returns the other keys and their states, which the commit still locks.
pub(crate) fn validate_before_locking<'k, T>(
    store: &EngineState,
    worker: &mut Worker,
    keys: impl Iterator<Item = (&'k Key<'static>, &'k T)>,
    read_only: impl Fn(&T) -> Option<Condition>,
) -> Result<(Vec<&'k Key<'static>>, Vec<&'k T>), Error> {
    let mut locked = Vec::new();
    for (key, tracked) in keys {
        let Some(expected) = read_only(tracked) else {
            locked.push((key, tracked));
            continue;
        };

        let entry = read::read_unlocked(store, worker, key);
        if !condition::holds(&expected, entry.as_ref(), store.epoch) {
            return Err(Error::Conflict { keys: vec![key.borrow().into_owned()] });
        }
    }
    Ok(locked.into_iter().unzip())
}

/// Returns whether an injected bug omits this expiry or eviction from the journal.
pub(crate) fn is_forgotten(mutation: &Mutation<'_>) -> bool {
    match mutation {
        Mutation::Delete(Reason::Expired) => failpoint!(SweepNotJournalled),
        Mutation::Delete(Reason::Evicted) => failpoint!(EvictionNotJournalled),
        _ => false,
    }
}
