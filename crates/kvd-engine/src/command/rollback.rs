//! Restores the value that a key had at an earlier revision. See `history` for how long versions are retained.

use kvd_types::{Entry, Error, Reply, Revision, Rollback};

use crate::command::allowance::Allowance;
use crate::command::current::Located;
use crate::command::history::{depth_at, entry_at};
use crate::command::{condition, paged};
use crate::commit::mutation::{CapacityDemand, Mutation, Patch};
use crate::commit::protocol;
use crate::index::{Content, HistoryVersion};
use crate::memory::admit;
use crate::store::{EngineState, Worker};

/// Commits a new version of the key that copies its value at the requested revision.
pub(crate) fn rollback(store: &EngineState, worker: &mut Worker, rollback: &Rollback<'_>) -> Result<Reply, Error> {
    if !store.keeps_history() {
        return Err(Error::HistoryOff);
    }

    let demand = demand(store, worker, rollback);
    let allowance = worker.allowance;
    let committed = admit::one(store, worker, &rollback.key, demand, &mut |current, _, demand| {
        let mutation = restored(store, current, rollback.to, allowance)?;
        condition::check_one(&rollback.condition, current.alive, store.epoch)?;
        let needed = CapacityDemand::NONE.mutation(&rollback.key, &mutation, current.freed_version(store));
        protocol::check_capacity(demand, needed)?;
        Ok(Some(mutation))
    })?;

    worker.counters.sets(1);
    Ok(Reply::RolledBack { revision: committed.revision })
}

/// Estimates the memory and journal space that a rollback needs, without locking the key. The exact amount is checked
/// under the lock.
fn demand(store: &EngineState, worker: &mut Worker, rollback: &Rollback<'_>) -> CapacityDemand {
    let entry = entry_at(store, worker, &rollback.key, rollback.to, || store.sequencer.last());
    match entry {
        Ok(Some(entry)) => CapacityDemand::NONE.put(&rollback.key, entry.size(), entry.content_type.as_ref()),
        Ok(None) | Err(_) => CapacityDemand::NONE,
    }
}

/// Returns a write of the key's value and content type at revision `to`, without an expiry. The key's home bucket must
/// be locked.
fn restored(
    store: &EngineState,
    current: &Located<'_>,
    to: Revision,
    allowance: Allowance,
) -> Result<Mutation<'static>, Error> {
    let (newest, depth) = depth_at(store, store.sequencer.last());
    let (past, cleared) = current.past(depth);
    store.check_known(to, newest, &past)?;

    match past.at(to) {
        Some(HistoryVersion { revision, content: Content::Value(record) }) => {
            let entry = paged::joined(record.entry(*revision));
            let Some(collection) = entry.collection else {
                return Ok(Mutation::to(Some(&Entry { expiry: None, ..entry })));
            };
            let (collection, edits) = allowance.copy_whole(collection, &store.limits, &store.account)?;
            Ok(Mutation::Patch(Patch::new(None, collection, edits.into(), None)))
        }
        Some(HistoryVersion { content: Content::Deleted(_), .. }) => Err(Error::NoVersion { revision: to }),
        None if past.is_truncated || to < store.history_start(depth, cleared) => {
            Err(Error::VersionDropped { revision: to })
        }
        None => Err(Error::NoVersion { revision: to }),
    }
}
