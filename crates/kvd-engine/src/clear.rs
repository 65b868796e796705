//! Emptying the store: a commit on the root of the index, the same few stores for ten keys or ten million. Knows nothing of what
//! a root is.

use kvd_journal::{BatchSize, Encoded, Purpose};
use kvd_types::{Effect, Error, Reply};

use crate::position::Position;
use crate::queue::Batch;
use crate::store::{Store, Worker};
use crate::{flusher, version_gc};

/// All keys go, at one revision. Who reads an earlier one goes on seeing them.
pub(crate) fn clear(store: &Store, worker: &mut Worker) -> Result<Reply, Error> {
    let reservation = flusher::reserve(store, worker, BatchSize::EMPTY.clear(), Purpose::Delete)?;
    // Made in any case: whether it is queued is known only inside SEQ, where there is no memory to be had.
    let mut batch = Some(Batch::new(
        Encoded::new(&[Effect::Clear(kvd_types::Database::ZERO)]).expect("a clear is small"),
        reservation,
    ));
    store.sequence.make_place();
    let reign = store.sequence.reign();
    let guard = worker.reader.pin();
    let cleared = store.index.clear(&guard, &mut worker.trash, |root| {
        let mut seq = store.sequence.enter();
        store.check_writable()?;
        seq.check_own(worker.is_applying)?;
        let batch = if seq.queues() { batch.take() } else { None };
        Ok(seq.commit_clear(batch, |revision, sizes| root.set_since(revision, sizes, &guard)))
    });
    drop(guard);
    let (revision, deleted) = cleared?;
    worker.position = Position::new(reign, revision);
    worker.counters.deletes(usize::try_from(deleted).unwrap_or(usize::MAX), 0);
    store.waiting.ring(&store.sequence);
    version_gc::settle_due(store, worker, 0);
    Ok(Reply::Cleared { revision, deleted })
}
