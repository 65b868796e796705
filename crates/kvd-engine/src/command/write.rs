//! Executes write commands outside transactions. Each command makes at most one commit.

use std::borrow::Cow;

use bytes::Bytes;
use kvd_failpoints::failpoint;
use kvd_types::{Delete, Entry, Error, Modify, Reason, Reply, Revision, Rule, Set, Ttl};

use crate::command::current::Current;
use crate::command::decide::{Deletes, Sets};
use crate::command::modify::{self, CurrentValue, Outcome};
use crate::command::moment::Moment;
use crate::command::paged::{self, Edited, PartialWrite};
use crate::command::{condition, decide, read};
use crate::commit::mutation::{CapacityDemand, Mutation, Patch};
use crate::commit::protocol;
use crate::index::Version;
use crate::memory::admit;
use crate::store::{EngineState, Worker};

pub(crate) fn set(store: &EngineState, worker: &mut Worker, set: &Set<'_>) -> Result<Reply, Error> {
    let mut created = false;
    let committed = admit::one(store, worker, &set.key, CapacityDemand::NONE.set(set), |current, moment, _| {
        created = decide::set(set, current.alive, store.epoch)?;
        Ok(Some(Mutation::set(set, current.alive, moment)))
    })?;

    worker.counters.sets(1);
    Ok(Reply::Set { revision: committed.revision, created })
}

pub(crate) fn delete(store: &EngineState, worker: &mut Worker, delete: &Delete<'_>) -> Result<Reply, Error> {
    let mut found = false;
    let committed =
        admit::one(store, worker, &delete.key, CapacityDemand::NONE.delete(&delete.key), |current, _, _| {
            found = decide::delete(delete, current.alive, store.epoch)?;
            Ok(found.then_some(Mutation::Delete(Reason::Asked)))
        })?;

    worker.counters.deletes(1, usize::from(!found));
    Ok(Reply::Deleted { revision: committed.revision, found })
}

pub(crate) fn multi_set(store: &EngineState, worker: &mut Worker, sets: &[Set<'_>]) -> Result<Reply, Error> {
    let batch = Sets::new(sets)?;
    let demand = sets.iter().fold(CapacityDemand::NONE, CapacityDemand::set);

    let mut replaced = 0;
    let committed = admit::many(store, worker, &batch.keys, demand, |current, moment, _| {
        replaced = batch.replaced(current.iter().map(|current| current.alive), store.epoch)?;
        let mutation = |(set, current): (_, &Current<'_>)| Mutation::set(set, current.alive, moment);
        Ok(sets.iter().zip(current).map(mutation).enumerate().collect())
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
    let batch = Deletes::new(deletes, require_all)?;
    let demand = batch.keys.iter().fold(CapacityDemand::NONE, |demand, key| demand.delete(key));

    let committed = admit::many(store, worker, &batch.keys, demand, |current, _, _| {
        let found = batch.found(current.iter().map(|current| current.alive), store.epoch)?;
        Ok(found.into_iter().map(|at| (at, Mutation::Delete(Reason::Asked))).collect())
    })?;

    let deleted = committed.changed;
    let missing = deletes.len() - deleted;
    worker.counters.deletes(deletes.len(), missing);
    Ok(Reply::MultiDeleted { revision: committed.revision, deleted, missing })
}

/// Applies a rule to the key's newest version under its bucket lock, so the update never conflicts with another write.
pub(crate) fn modify(store: &EngineState, worker: &mut Worker, modify: &Modify<'_>) -> Result<Reply, Error> {
    // Estimate the memory and journal space needed without locking the key. The exact amount is checked under the lock.
    let demand = paged::demand(store, worker, CapacityDemand::NONE, modify).unwrap_or_else(|| {
        CapacityDemand::NONE.modify(modify, || read::value_len(store, worker, &modify.key), &store.limits)
    });
    let unlocked_entry = failpoint!(RuleBeforeLock).then(|| read::read_unlocked(store, worker, &modify.key));

    let mut entry = None;
    let committed = admit::one(store, worker, &modify.key, demand, |current, moment, demand| {
        condition::check_one(&modify.condition, current.alive, store.epoch)?;
        let partial = current.alive.and_then(|version| PartialWrite::of_record(store, &modify.rule, version.record));
        let mutation;
        (entry, mutation) = match (partial, &unlocked_entry) {
            (Some(partial), _) => write_part(partial.apply(store)?, current, moment),
            (None, Some(unlocked_entry)) => {
                apply_rule(store, &modify.rule, unlocked_entry.as_ref().map(CurrentValue::from), current, moment)?
            }
            (None, None) => apply_rule(store, &modify.rule, current.alive.map(CurrentValue::from), current, moment)?,
        };
        let Some(mutation) = mutation else { return Ok(None) };

        let needed = CapacityDemand::NONE.mutation(&modify.key, &mutation, current.freed_version(store));
        protocol::check_capacity(demand, needed)?;
        Ok(Some(mutation))
    })?;

    let changed = committed.changed > 0;
    if changed && let Some(entry) = &mut entry {
        entry.revision = committed.revision;
    }
    if !matches!(modify.rule, Rule::Expire { .. }) {
        worker.counters.sets(committed.changed);
    }
    Ok(Reply::Modified { revision: committed.revision, entry, changed })
}

/// A key's entry after a read-modify-write, and the mutation if the key changes.
type Modified = (Option<Entry>, Option<Mutation<'static>>);

#[inline]
fn apply_rule(
    store: &EngineState,
    rule: &Rule,
    value: Option<CurrentValue<'_>>,
    current: &Current<'_>,
    moment: Moment,
) -> Result<Modified, Error> {
    let outcome = modify::apply(rule, value, moment, &store.limits)?;
    let is_changed = outcome != Outcome::Unchanged;
    let entry = after(outcome, current.alive, moment);

    let mutation = is_changed.then(|| match &entry {
        // Only the expiry of a collection can change here.
        Some(Entry { collection: Some(collection), expiry, .. }) => {
            Mutation::Patch(Patch::new(current.alive, collection.clone(), Cow::Borrowed(&[]), *expiry))
        }
        entry => Mutation::to(entry.as_ref()).derived_from(store, current.alive),
    });
    Ok((entry, mutation))
}

fn write_part(edited: Option<Edited>, current: &Current<'_>, moment: Moment) -> Modified {
    let Some(Edited { after: pages, edits, .. }) = edited else {
        return (after(Outcome::Unchanged, current.alive, moment), None);
    };

    let collection = Some(pages.clone());
    let expiry = current.expiry();
    let entry = Entry { value: Bytes::new(), collection, content_type: None, expiry, revision: Revision(0) };
    (Some(entry), Some(Mutation::Patch(Patch::new(current.alive, pages, edits.into(), expiry))))
}

/// Returns the key's entry after `outcome`. The caller fills in the commit's revision.
pub(crate) fn after(outcome: Outcome, alive: Option<Version<'_>>, moment: Moment) -> Option<Entry> {
    let revision = Revision(0);
    match outcome {
        Outcome::Unchanged => alive.map(|version| version.record.entry(version.revision)),
        Outcome::Value(value) => {
            let content_type = alive.and_then(|version| version.record.content_type());
            let before = alive.map(|version| version.record.expiry());
            Some(Entry { value, collection: None, content_type, expiry: moment.expiry(Ttl::Keep, before), revision })
        }
        Outcome::Expiry(expiry) => alive.map(|version| Entry { expiry, ..version.record.entry(revision) }),
        Outcome::Delete => None,
    }
}
