//! Executes multi-key writes outside transactions. Each command makes at most one commit.

use kvd_types::{Condition, Delete, Error, KeyList, Reason, Reply, Set};

use crate::command::current::Current;
use crate::command::decide::{Deletes, Sets};
use crate::commit::large_delete::Keys;
use crate::commit::mutation::{CapacityDemand, Mutation};
use crate::commit::protocol::Committed;
use crate::large_commit;
use crate::memory::admit;
use crate::store::{EngineState, Worker};

/// An unconditional delete of more keys than this saves memory at the cost of repeated lookups.
const SMALL_DELETE_KEYS_MAX: usize = 4_096;

pub(crate) fn multi_set(store: &EngineState, worker: &mut Worker, sets: &[Set<'_>]) -> Result<Reply, Error> {
    large_commit::reserve(sets.len())?;
    let batch = Sets::new(sets)?;
    let demand = sets.iter().fold(CapacityDemand::NONE, CapacityDemand::set);

    let mut replaced = 0;
    let committed = admit::many(store, worker, &batch.keys, demand, |current, moment, _| {
        replaced = batch.replaced(current.iter().map(|current| current.alive), store.epoch)?;
        let mutation = |(set, current): (_, &Current<'_>)| Mutation::set(set, current.alive, moment);
        let mutations: Vec<_> = sets.iter().zip(current).map(mutation).enumerate().collect();
        large_commit::reserve_installation(store, &batch.keys, &mutations)?;
        Ok(mutations)
    })?;

    worker.counters.sets(sets.len());
    Ok(Reply::MultiSet { revision: committed.revision, created: sets.len() - replaced, replaced })
}

pub(crate) fn multi_delete(
    store: &EngineState,
    worker: &mut Worker,
    deletes: &[Delete<'_>],
    require_all: bool,
) -> Result<Reply, Error> {
    if deletes.len() > SMALL_DELETE_KEYS_MAX && !require_all {
        let database = deletes[0].key.database();
        if deletes.iter().all(|delete| delete.condition == Condition::Always && delete.key.database() == database) {
            let name = |at: usize| deletes[at].key.as_bytes();
            return large_delete(store, worker, Keys { database, len: deletes.len(), name: &name });
        }
    }

    large_commit::reserve_locks(deletes.len(), 0)?;
    let batch = Deletes::new(deletes, require_all)?;
    let demand = batch.keys.iter().fold(CapacityDemand::NONE, |demand, key| demand.delete(key));

    let committed = admit::many(store, worker, &batch.keys, demand, |current, _, _| {
        let found = batch.found(current.iter().map(|current| current.alive), store.epoch)?;
        large_commit::reserve_list(found.len(), large_commit::MUTATION_BYTES)?;
        let mutations: Vec<_> = found.into_iter().map(|at| (at, Mutation::Delete(Reason::Asked))).collect();
        large_commit::reserve_installation(store, &batch.keys, &mutations)?;
        Ok(mutations)
    })?;

    Ok(count_deletes(worker, deletes.len(), &committed))
}

pub(crate) fn delete_list(store: &EngineState, worker: &mut Worker, list: &KeyList) -> Result<Reply, Error> {
    if list.is_empty() {
        return Err(Error::EmptyBatch);
    }
    let name = |at: usize| list.name(at);
    large_delete(store, worker, Keys { database: list.database(), len: list.len(), name: &name })
}

fn large_delete(store: &EngineState, worker: &mut Worker, keys: Keys<'_>) -> Result<Reply, Error> {
    large_commit::reserve_delete_locks(keys.len)?;
    let committed = admit::large_delete(store, worker, keys)?;
    Ok(count_deletes(worker, keys.len, &committed))
}

/// Counts a committed delete of `key_count` keys in the statistics, and returns its reply.
fn count_deletes(worker: &mut Worker, key_count: usize, committed: &Committed) -> Reply {
    let deleted = committed.changed;
    let missing = key_count - deleted;
    worker.counters.deletes(key_count, missing);
    Reply::MultiDeleted { revision: committed.revision, deleted, missing }
}
