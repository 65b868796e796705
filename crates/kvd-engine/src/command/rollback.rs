//! Restores the value that a key had at an earlier revision. See `history` for how long versions are retained.

use kvd_types::{Entry, Error, Expiry, Reply, Revision, Rollback, Ttl};

use crate::command::allowance::Allowance;
use crate::command::current::Located;
use crate::command::history::{depth_at, entry_at};
use crate::command::moment::Moment;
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
    let committed = admit::one(store, worker, &rollback.key, demand, &mut |current, moment, demand| {
        let mutation = restored(store, current, rollback.to, moment, allowance)?;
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

/// Returns a write of the key's value and content type at revision `to`. The key's home bucket must be locked.
fn restored(
    store: &EngineState,
    current: &Located<'_>,
    to: Revision,
    moment: Moment,
    allowance: Allowance,
) -> Result<Mutation<'static>, Error> {
    let (newest, depth) = depth_at(store, store.sequencer.last());
    let (past, cleared) = current.past(depth);
    store.check_known(to, newest, &past)?;

    match past.at(to) {
        Some(HistoryVersion { revision, content: Content::Value(record) }) => {
            let entry = paged::joined(record.entry(*revision));
            let expiry = restored_expiry(current, entry.expiry, moment);
            let Some(collection) = entry.collection else {
                return Ok(Mutation::to(Some(&Entry { expiry, ..entry })));
            };
            let (collection, edits) = allowance.copy_whole(collection, &store.limits, &store.account)?;
            Ok(Mutation::Patch(Patch::new(None, collection, edits.into(), expiry)))
        }
        Some(HistoryVersion { content: Content::Deleted(_), .. }) => Err(Error::NoVersion { revision: to }),
        None if past.is_truncated || to < store.history_start(depth, cleared) => {
            Err(Error::VersionDropped { revision: to })
        }
        None => Err(Error::NoVersion { revision: to }),
    }
}

/// Returns the expiry of a restored version, which had the expiry `old`. An existing key keeps its current expiry. A missing key
/// gets `old` back, or is treated as a new key if that time has passed.
fn restored_expiry(current: &Located<'_>, old: Option<Expiry>, moment: Moment) -> Option<Expiry> {
    if current.alive.is_some() {
        current.expiry()
    } else if moment.is_before(old) {
        old
    } else {
        moment.expiry(Ttl::Default, None)
    }
}
