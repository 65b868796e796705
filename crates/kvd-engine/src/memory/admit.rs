//! Admission control: a commit secures memory before it takes any lock. If it finds under the locks that it needs more,
//! it releases them and retries, because it must not wait while holding locks.
//!
//! When memory is full, a commit is still evaluated, and is admitted if it frees more than it uses. A commit that
//! consumes a queue needs no memory. It can still create a key or add pending entries to a stream, so it has an [`Overdraft`].

use std::sync::atomic::Ordering;

use kvd_types::{Error, Key};

use crate::command::current::Current;
use crate::command::moment::Moment;
use crate::commit::mutation::{CapacityDemand, Mutation, nominal_bytes};
use crate::commit::protocol::{self, CommitAbort, Committed, Mutations, Outcome};
use crate::durability::flusher;
use crate::index::Version;
use crate::memory::limit;
use crate::memory::usage::Memory;
use crate::store::{EngineState, Worker};

/// Above the memory limit, writers wait for the journal when its queue exceeds this fraction of the limit.
const QUEUE_SHARE: u64 = 16;

/// Consuming a queue may exceed the memory limit by the limit divided by this number.
const OVERDRAFT_SHARE: u64 = 16;

/// The limit of [`EngineState::drain_reserve`] is the memory limit divided by this number.
const RESERVE_SHARE: u64 = 64;

/// An upper bound on the memory of a small collection, apart from its key and its members.
const EMPTY_COLLECTION_BYTES: usize = 128;

/// Admits and runs a single-key commit with [`protocol::commit_one`].
pub(crate) fn one<'c>(
    store: &EngineState,
    worker: &mut Worker,
    key: &'c Key<'_>,
    demand: CapacityDemand,
    mut decide: impl FnMut(&Current<'_>, Moment, &CapacityDemand) -> Result<Option<Mutation<'c>>, CommitAbort>,
) -> Result<Committed, Error> {
    admit(store, worker, demand, |worker, demand, memory_error, overdraft| {
        protocol::commit_one(store, worker, key, demand, &mut |current, moment, demand| {
            let mutation = decide(current, moment, demand)?;

            if let Some(memory_error) = memory_error
                && let Some(mutation) = &mutation
            {
                check_frees(net_freed(store, key, current, mutation), memory_error)?;
            }
            if let Some(overdraft) = overdraft
                && let Some(mutation) = &mutation
            {
                overdraft.check(store, growth(key, current, mutation))?;
            }

            Ok(mutation)
        })
    })
}

/// Admits and runs a multi-key commit with [`protocol::commit_many`].
pub(crate) fn many<'c>(
    store: &EngineState,
    worker: &mut Worker,
    keys: &[&'c Key<'_>],
    demand: CapacityDemand,
    mut decide: impl FnMut(&[Current<'_>], Moment, &CapacityDemand) -> Result<Mutations<'c>, CommitAbort>,
) -> Result<Committed, Error> {
    admit(store, worker, demand, |worker, demand, memory_error, overdraft| {
        protocol::commit_many(store, worker, keys, demand, &mut |current, moment, demand| {
            let mutations = decide(current, moment, demand)?;

            if let Some(memory_error) = memory_error
                && !mutations.is_empty()
            {
                let freed = mutations.iter().map(|(at, mutation)| net_freed(store, keys[*at], &current[*at], mutation));
                check_frees(freed.sum(), memory_error)?;
            }
            if let Some(overdraft) = overdraft {
                let grown = mutations.iter().map(|(at, mutation)| growth(keys[*at], &current[*at], mutation));
                overdraft.check(store, grown.sum())?;
            }

            Ok(mutations)
        })
    })
}

/// Makes memory available and runs `commit`, retrying if the commit needs more. If memory is full, `commit` receives
/// the out-of-memory error, and must return it unless the commit frees memory overall.
fn admit(
    store: &EngineState,
    worker: &mut Worker,
    mut demand: CapacityDemand,
    mut commit: impl FnMut(&mut Worker, &CapacityDemand, Option<&Error>, Option<Overdraft>) -> Result<Outcome, Error>,
) -> Result<Committed, Error> {
    let mut has_retried = false;
    loop {
        let mut granted = demand;
        let memory_error = match limit::ensure_capacity(store, worker, demand.memory_bytes) {
            Ok(memory_bytes) => {
                granted.memory_bytes = memory_bytes;
                None
            }
            Err(memory_error @ Error::MemoryFull { max, .. }) => {
                if store.sequencer.queue_bytes() > max / QUEUE_SHARE && !flusher::catch_up(store)? {
                    return Err(memory_error);
                }
                Some(memory_error)
            }
            Err(error) => return Err(error),
        };

        let overdraft = if demand.memory_bytes == 0 { Overdraft::of(store, worker) } else { None };
        match commit(worker, &granted, memory_error.as_ref(), overdraft)? {
            Outcome::Done(committed) => return Ok(committed),
            // A result that depends on growing data would always exceed the size of the previous attempt's result.
            Outcome::NeedsCapacity(needed) if std::mem::replace(&mut has_retried, true) => {
                demand = needed.with_headroom()
            }
            Outcome::NeedsCapacity(needed) => demand = needed,
        }
    }
}

/// Bounds the growth of commits that reserve no memory. The bound is below the excess that recovery tolerates.
#[derive(Clone, Copy)]
struct Overdraft {
    used: u64,
    max: u64,
}

impl Overdraft {
    fn of(store: &EngineState, worker: &mut Worker) -> Option<Overdraft> {
        if store.memory_max.get() == u64::MAX {
            return None;
        }
        let memory = Memory::of(store, &mut worker.reader);
        Some(Overdraft { used: memory.used - memory.retired - memory.queue, max: memory.max })
    }

    fn check(self, store: &EngineState, growth: i64) -> Result<(), CommitAbort> {
        let Overdraft { used, max } = self;
        let needed = growth.max(0).cast_unsigned();
        let fits = used + needed <= max.saturating_add(store.total_memory_max() / OVERDRAFT_SHARE);
        let reserve_max = store.memory_max.get() / RESERVE_SHARE;

        let update = |taken: u64| {
            if fits {
                return (taken > 0).then_some(0);
            }
            let after = taken.saturating_add_signed(growth);
            (needed == 0 || after <= reserve_max).then_some(after)
        };
        // Relaxed: the value is only a size.
        let is_reserved = store.drain_reserve.fetch_update(Ordering::Relaxed, Ordering::Relaxed, update).is_ok();
        if fits || is_reserved { Ok(()) } else { Err(limit::refuse(store, needed, used).into()) }
    }
}

/// Returns the change in the size of a key and its members. A move to a new key grows the store by that key.
fn growth(key: &Key<'_>, current: &Current<'_>, mutation: &Mutation<'_>) -> i64 {
    let bytes = |value_bytes, is_collection: bool| {
        nominal_bytes(key, value_bytes + if is_collection { EMPTY_COLLECTION_BYTES } else { 0 })
    };
    let after = if let Mutation::Patch(patch) = mutation { bytes(patch.collection.member_bytes(), true) } else { 0 };
    after - current.newest.map_or(0, |Version { record, .. }| bytes(record.value_size(), record.collection().is_some()))
}

fn check_frees(net_freed: i64, memory_error: &Error) -> Result<(), CommitAbort> {
    if net_freed > 0 { Ok(()) } else { Err(memory_error.clone().into()) }
}

/// Returns the bytes that a mutation frees minus the bytes that it uses.
///
/// With history enabled, an overwritten value is retained and frees nothing. A delete still counts, because a deleted
/// key's history is dropped when memory runs low.
fn net_freed(store: &EngineState, key: &Key<'_>, current: &Current<'_>, mutation: &Mutation<'_>) -> i64 {
    let stored = current.newest.map_or(0, |version| nominal_bytes(key, version.record.value_size()));
    let overwritten = if store.keeps_history() { 0 } else { stored };

    match mutation {
        Mutation::Delete(_) => stored,
        Mutation::Patch(patch) => {
            let change = stored - nominal_bytes(key, patch.collection.member_bytes());
            if store.keeps_history() && patch.adds_data { change.min(-1) } else { change }
        }
        Mutation::Put { value, .. } => overwritten - nominal_bytes(key, value.len()),
        Mutation::Delta(delta) => overwritten - nominal_bytes(key, delta.value.len()),
    }
}
