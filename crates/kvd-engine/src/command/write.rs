//! Executes multi-key writes outside transactions. Each command makes at most one commit.

use kvd_types::{Delete, Error, Reason, Reply, Set};

use crate::command::current::Current;
use crate::command::decide::{Deletes, Sets};
use crate::commit::mutation::{CapacityDemand, Mutation};
use crate::large_commit;
use crate::memory::admit;
use crate::store::{EngineState, Worker};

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

    let deleted = committed.changed;
    let missing = deletes.len() - deleted;
    worker.counters.deletes(deletes.len(), missing);
    Ok(Reply::MultiDeleted { revision: committed.revision, deleted, missing })
}
