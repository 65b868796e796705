//! Clears databases with one commit that replaces their index roots, so the cost does not depend on the number of keys.

use kvd_failpoints::failpoint;
use kvd_journal::{BatchSize, Encoded, Purpose};
use kvd_types::{Databases, Effect, Error, Reply, Revision};

use crate::commit::last_attempt::Retries;
use crate::commit::position::Position;
use crate::commit::protocol::CommitAbort;
use crate::commit::queue::Batch;
use crate::durability::space;
use crate::index::Index;
use crate::memory::version_gc;
use crate::store::{EngineState, Worker};

/// Removes all keys of `databases` at one revision. Readers at earlier revisions still see the keys.
pub(crate) fn clear(store: &EngineState, worker: &mut Worker, databases: Databases) -> Result<Reply, Error> {
    if worker.is_applying {
        // A replicated commit must have the same effects here as on the leader.
        for database in databases.iter() {
            store.in_use.add(database);
        }
    }

    let mut retries = Retries::default();
    let (revision, deleted) = loop {
        match try_clear(store, worker, databases) {
            Ok(cleared) => break cleared,
            Err(CommitAbort::Retry | CommitAbort::Excluded) => retries.note_failure(store, worker, 1)?,
            Err(CommitAbort::Rejected(error)) => return Err(error),
            Err(CommitAbort::NeedsCapacity(_) | CommitAbort::Expired(_)) => unreachable!("a clear writes no value"),
        }
    };

    worker.counters.deletes(usize::try_from(deleted).unwrap_or(usize::MAX), 0);
    store.blocked.wake_stream_readers();
    store.waiting.notify_flusher(&store.sequencer);
    version_gc::prune_roots(store, worker);
    Ok(Reply::Cleared { revision, deleted })
}

/// Clears the selected databases that are in use, and returns the revision and the number of keys removed. Does not
/// commit if none is in use.
fn try_clear(store: &EngineState, worker: &mut Worker, databases: Databases) -> Result<(Revision, u64), CommitAbort> {
    let in_use = || store.indexes().filter(|index| databases.contains(index.database));
    let indexes: Vec<&Index> = in_use().collect();
    let effects: Vec<Effect<'_>> = indexes.iter().map(|index| Effect::Clear(index.database)).collect();
    let size = effects.iter().fold(BatchSize::EMPTY, |size, _| size.clear());
    let reservation = space::reserve(store, worker, size, Purpose::Delete)?;

    // Always build the journal batch in advance. Whether it is needed is known only under the sequencer lock, where
    // allocating is not allowed.
    let mut batch =
        Some(Batch::new(Encoded::new(&effects).expect("a clear is small"), reservation).marked(&worker.mark));
    store.sequencer.reserve_queue_slot();

    let leadership_epoch = store.sequencer.leadership_epoch();
    let guard = worker.reader.pin();
    let (revision, deleted) = Index::clear(&indexes, &guard, &mut worker.trash, |roots| {
        let mut seq = store.sequencer.enter();
        store.check_writable()?;
        seq.check_role(worker.is_applying)?;
        if !worker.is_applying {
            worker.writer.check(&seq)?;
        }

        if seq.excludes(worker.number) {
            return Err(CommitAbort::Excluded);
        }
        // Retry if another of the selected databases received its first key since `indexes` was collected.
        if in_use().count() != indexes.len() && !failpoint!(NewDatabaseNotCleared) {
            return Err(CommitAbort::Retry);
        }
        if indexes.is_empty() {
            return Ok((seq.totals().1, 0));
        }

        let batch = if seq.queues() { batch.take() } else { None };
        let cleared = indexes.iter().map(|index| index.database).collect();
        Ok(seq.commit_clear(cleared, batch, |revision, sizes| {
            for (index, root) in indexes.iter().zip(roots) {
                root.set_since(revision, sizes[index.database.index()], &guard);
            }
        }))
    })?;

    worker.position = Position::new(leadership_epoch, revision);
    Ok((revision, deleted))
}
