//! Admission control: a commit secures memory before it takes any lock. If it finds under the locks that it needs more,
//! it releases them and retries, because it must not wait while holding locks.
//!
//! When memory is full, a commit is still evaluated, and is admitted if it frees more than it uses. A commit that
//! consumes a queue needs no memory. It can still create a key or add pending entries to a stream, so it has an [`Overdraft`].
//! A change of an expiry has [its own bound](ExpiryGrowth::check).
//!
//! A commit that would overwrite an expired key first removes that key in a separate commit.

use std::sync::atomic::Ordering;

use kvd_types::{Database, Databases, Error, Key, Reason};

use crate::command::current::{Current, Located};
use crate::command::moment::Moment;
use crate::commit::large_delete;
use crate::commit::last_attempt::Retries;
use crate::commit::mutation::{CapacityDemand, Mutation, Patch, nominal_bytes};
use crate::commit::pass::Pass;
use crate::commit::protocol::{self, CommitAbort, Committed, Mutations, Outcome};
use crate::commit::sequencer::Writer;
use crate::index::Version;
use crate::memory::expiry_change::{self, ExpiryGrowth};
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

/// Chooses the mutation of one key. It is a trait object, so that its callers share one copy of the commit path.
type DecideOne<'d, 'c> =
    dyn FnMut(&Located<'_>, Moment, &CapacityDemand) -> Result<Option<Mutation<'c>>, CommitAbort> + 'd;

/// Admits the first write of a pass, and runs the pass with [`protocol::commit_pass`]. `add_writes` must check each mutation with
/// the [`Admission`].
#[inline]
pub(crate) fn pass<'k>(
    store: &EngineState,
    worker: &mut Worker,
    database: Database,
    demand: CapacityDemand,
    mut add_writes: impl FnMut(&mut Pass<'_, 'k>, &CapacityDemand, &Admission) -> Result<(), CommitAbort>,
) -> Result<Committed, Error> {
    admit(store, worker, 1, demand, |worker, demand, admission| {
        protocol::commit_pass(store, worker, database, demand, |pass, granted| add_writes(pass, granted, admission))
    })
}

/// Admits and runs a pass of one write. `decide` is called once per attempt, with the key's home bucket locked.
pub(crate) fn one<'c>(
    store: &EngineState,
    worker: &mut Worker,
    key: &Key<'_>,
    demand: CapacityDemand,
    decide: &mut DecideOne<'_, 'c>,
) -> Result<Committed, Error> {
    let hashed = store.hash(key);
    pass(store, worker, key.database(), demand, |pass, granted, admission| {
        let current = pass.lock(hashed)?;
        if let Some(mut mutation) = decide(&current, pass.moment(), granted)? {
            admission.check_one(store, granted, key, &current, &mut mutation)?;
            pass.add(key, hashed, &current, mutation);
        }
        Ok(())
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
    admit(store, worker, keys.len(), demand, |worker, demand, admission| {
        protocol::commit_many(store, worker, keys, demand, &mut |current, moment, demand| {
            let mut mutations = decide(current, moment, demand)?;
            if !mutations.is_empty() && (admission.is_bounded() || current.iter().any(Current::has_expired)) {
                let changes = mutations.iter_mut().map(|(at, mutation)| (keys[*at], &current[*at], mutation));
                admission.check(store, demand, changes)?;
            }
            Ok(mutations)
        })
    })
}

/// Admits and runs a delete with [`large_delete::commit`]. The store's memory limit never refuses a delete.
pub(crate) fn large_delete(
    store: &EngineState,
    worker: &mut Worker,
    keys: large_delete::Keys<'_>,
) -> Result<Committed, Error> {
    let demand = (0..keys.len).fold(CapacityDemand::NONE, |demand, at| demand.delete(&keys.get(at)));
    admit(store, worker, keys.len, demand, |worker, demand, admission| {
        let weigh = |key: &Key<'_>, current: &Current<'_>| growth(key, current, &Mutation::Delete(Reason::Asked));
        let (committed, grown_bytes) = large_delete::commit(store, worker, keys, demand, &weigh)?;

        if let Some(overdraft) = admission.overdraft.filter(|_| committed.changed > 0 && !admission.is_memory_full()) {
            // This only returns the freed bytes to the reserve.
            assert!(overdraft.check(store, grown_bytes).is_ok(), "a commit that does not grow always fits");
        }
        Ok(Outcome::Done(committed))
    })
}

/// Removes those of `keys` that are still expired. The commit is independent of any write that `worker` is making.
pub(crate) fn remove_expired(store: &EngineState, worker: &mut Worker, keys: &[Key<'_>]) -> Result<(), Error> {
    let mark = worker.mark.take();

    let keys = Vec::from_iter(keys);
    let demand = keys.iter().fold(CapacityDemand::NONE, |demand, key| demand.delete(key));
    let committed = worker.as_writer(Writer::Store, |worker| {
        many(store, worker, &keys, demand, |current, _, _| {
            let expired = (0..keys.len()).filter(|at| current[*at].has_expired());
            Ok(expired.map(|at| (at, Mutation::Delete(Reason::Expired))).collect())
        })
    });
    worker.mark = mark;

    worker.counters.expired(committed?.changed);
    Ok(())
}

/// Removes the expired keys that one commit would overwrite. If more have expired after that, it leads to a last attempt.
#[derive(Default)]
pub(crate) struct ExpiryRemovals(Option<Retries>);

impl ExpiryRemovals {
    pub(crate) fn remove(
        &mut self,
        store: &EngineState,
        worker: &mut Worker,
        expired: &[Key<'_>],
        key_count: usize,
    ) -> Result<(), Error> {
        match &mut self.0 {
            Some(retries) => retries.note_failure(store, worker, key_count)?,
            None => self.0 = Some(Retries::default()),
        }
        remove_expired(store, worker, expired)
    }
}

/// Makes memory available and runs `commit`, which must check its mutations with the [`Admission`]. Retries if the commit needs
/// more memory or has found expired keys.
#[inline]
fn admit(
    store: &EngineState,
    worker: &mut Worker,
    key_count: usize,
    mut demand: CapacityDemand,
    mut commit: impl FnMut(&mut Worker, &CapacityDemand, &Admission) -> Result<Outcome, Error>,
) -> Result<Committed, Error> {
    let unchecked = worker.replaced;
    let mut has_retried = false;
    let mut removals = ExpiryRemovals::default();
    loop {
        let mut granted = demand;
        let memory_error = match limit::ensure_capacity(store, worker, demand.memory_bytes) {
            Ok(memory_bytes) => {
                granted.memory_bytes = memory_bytes;
                None
            }
            Err(memory_error @ Error::MemoryFull { max, .. }) => {
                if store.sequencer.queue_bytes() > max / QUEUE_SHARE && !limit::flush(store)? {
                    return Err(memory_error);
                }
                Some(memory_error)
            }
            Err(error) => return Err(error),
        };

        let is_unreserved = demand.memory_bytes == 0 || memory_error.is_some();
        let overdraft = if is_unreserved { Overdraft::of(store, worker) } else { None };
        match commit(worker, &granted, &Admission { unchecked, memory_error, overdraft })? {
            Outcome::Done(committed) => return Ok(committed),
            // A result that depends on growing data would always exceed the size of the previous attempt's result.
            Outcome::NeedsCapacity(needed) if std::mem::replace(&mut has_retried, true) => {
                demand = needed.with_headroom()
            }
            Outcome::NeedsCapacity(needed) => demand = needed,
            Outcome::Expired(keys) => removals.remove(store, worker, &keys, key_count)?,
        }
    }
}

/// The conditions under which one attempt may commit.
pub(crate) struct Admission {
    /// The databases in which the commit may overwrite an expired key.
    unchecked: Databases,
    /// The error for a commit that adds data, if memory is full.
    memory_error: Option<Error>,
    /// The bound for a commit that has reserved no memory.
    overdraft: Option<Overdraft>,
}

impl Admission {
    pub(crate) fn is_memory_full(&self) -> bool {
        self.memory_error.is_some()
    }

    /// Returns whether the commit's growth must be checked.
    #[inline]
    fn is_bounded(&self) -> bool {
        self.is_memory_full() || self.overdraft.is_some()
    }

    /// Checks the mutation of a single-key commit, while its key is locked.
    #[inline(always)]
    pub(crate) fn check_one(
        &self,
        store: &EngineState,
        granted: &CapacityDemand,
        key: &Key<'_>,
        current: &Current<'_>,
        mutation: &mut Mutation<'_>,
    ) -> Result<(), CommitAbort> {
        if !self.is_bounded() && !current.has_expired() {
            return Ok(());
        }
        self.check(store, granted, std::iter::once((key, current, mutation)))
    }

    /// Checks the mutations of a commit, while their keys are locked.
    fn check<'a, 'c: 'a>(
        &self,
        store: &EngineState,
        granted: &CapacityDemand,
        changes: impl Iterator<Item = (&'a Key<'a>, &'a Current<'a>, &'a mut Mutation<'c>)>,
    ) -> Result<(), CommitAbort> {
        let mut full = FullStoreCommit::default();
        let mut grown_bytes = 0;
        let mut expired = Vec::new();
        for (key, current, mutation) in changes {
            if protocol::overwrites_expired(current, mutation) && !self.unchecked.contains(key.database()) {
                expired.push(key.borrow().into_owned());
            }
            if self.memory_error.is_some() {
                grown_bytes += full.add(store, key, current, mutation);
            } else if self.overdraft.is_some() {
                grown_bytes += growth(key, current, mutation);
            }
        }

        if !expired.is_empty() {
            return Err(CommitAbort::Expired(expired));
        }
        if let Some(memory_error) = &self.memory_error {
            if full.has_unshared_value {
                protocol::check_capacity(granted, full.needed)?;
            }
            if full.freed_bytes > 0 {
                return Ok(());
            }
            if full.adds_data {
                return Err(memory_error.clone().into());
            }
            if let Some(overdraft) = self.overdraft {
                full.expiry_growth.check(store, overdraft.used)?;
            }
        }
        self.overdraft.map_or(Ok(()), |overdraft| overdraft.check(store, grown_bytes))
    }
}

/// The totals that decide whether a full store admits a commit.
#[derive(Default)]
struct FullStoreCommit {
    /// The bytes that the commit frees, minus the bytes that it uses.
    freed_bytes: i64,
    adds_data: bool,
    /// Whether a delta has been replaced by the whole value, which needs more space in the journal.
    has_unshared_value: bool,
    expiry_growth: ExpiryGrowth,
    needed: CapacityDemand,
}

impl FullStoreCommit {
    /// Adds a mutation, and returns the bytes that it takes from the overdraft.
    #[cold]
    fn add(&mut self, store: &EngineState, key: &Key<'_>, current: &Current<'_>, mutation: &mut Mutation<'_>) -> i64 {
        self.freed_bytes += net_freed(store, key, current, mutation);

        let grown_bytes = match current.alive.filter(|version| expiry_change::is_only_change(version.record, mutation))
        {
            Some(Version { record, .. }) => {
                self.has_unshared_value |= expiry_change::keep_unshared(record, mutation);
                self.expiry_growth.add(store, record, mutation);
                0
            }
            None => {
                self.adds_data |=
                    !matches!(mutation, Mutation::Delete(_) | Mutation::Patch(Patch { adds_data: false, .. }));
                growth(key, current, mutation)
            }
        };
        self.needed = self.needed.mutation(key, mutation, current.freed_version(store));
        grown_bytes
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
        let is_reserved = store.drain_reserve.try_update(Ordering::Relaxed, Ordering::Relaxed, update).is_ok();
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
