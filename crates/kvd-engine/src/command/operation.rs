//! Executes operations outside transactions.

use std::slice;

use kvd_types::{Command, Environment, Error, Key, Operands, Operation, OperationKey, Outcome, Reason, Reply, Ttl};

use crate::command::counts::VersionCount;
use crate::command::current::Current;
use crate::command::moment::Moment;
use crate::command::{read, string_outcome};
use crate::commit::mutation::{CapacityDemand, Mutation, Patch};
use crate::commit::protocol::{self, Committed};
use crate::commit::string_delta;
use crate::large_commit;
use crate::memory::admit;
use crate::stats::Tally;
use crate::store::{EngineState, Worker};

/// The longest operand for whose length journal space is reserved in advance.
const ESTIMATED_BYTES_MAX: usize = 64 << 10;

/// An upper estimate of the memory that a running operation has for each key, including the key's mutation.
const OPERAND_BYTES: usize = 256;

/// Executes an operation that only reads or has several keys.
pub(crate) fn execute(store: &EngineState, worker: &mut Worker, operation: &Operation<'_>) -> Result<Reply, Error> {
    match (&operation.keys[..], operation.writes()) {
        ([operand], false) => read_one(store, worker, &operand.key, operation),
        (_, false) => read_many(store, worker, operation),
        (_, true) => write_many(store, worker, operation),
    }
}

/// Reads one key under the epoch pin, without a lock and without touching a reference count.
fn read_one(
    store: &EngineState,
    worker: &mut Worker,
    key: &Key<'_>,
    operation: &Operation<'_>,
) -> Result<Reply, Error> {
    let index = store.index_of(key.database());
    let hashed = store.hash(key);
    let guard = worker.reader.pin();
    let now = store.sequencer.clocks.readers();
    let (found, missing_at) = read::find_or_miss(store, index, hashed, &guard);
    let revision = found.map_or(missing_at, |found| found.revision());
    worker.access_log.record(hashed.fast());
    worker.counters.get(found.is_some());

    let environment = worker.allowance.environment(&store.account, now);
    let mut memo = VersionCount { store: store.counts_id, hasher: &store.keyed_hasher, key, revision };
    let mut operands = Operands::new(&operation.keys, |_| found.map(|found| found.value_ref()), environment);
    operands.set_memo(&mut memo);
    Ok(Reply::Answered { revision, answer: operation.run(&mut operands, &store.limits)?, changed: false })
}

fn read_many(store: &EngineState, worker: &mut Worker, operation: &Operation<'_>) -> Result<Reply, Error> {
    let keys: Vec<Key<'_>> = operation.keys.iter().map(|operand| operand.key.borrow()).collect();
    let Reply::MultiGot { revision, entries } = read::multi_get(store, worker, &keys, false)? else {
        unreachable!("a multi-get returns entries")
    };

    let environment = worker.allowance.environment(&store.account, store.sequencer.clocks.readers());
    let mut operands = Operands::new(&operation.keys, |at| Some(entries[at].as_ref()?.value_ref()), environment);
    Ok(Reply::Answered { revision, answer: operation.run(&mut operands, &store.limits)?, changed: false })
}

/// Runs an operation with all its keys locked, and commits what it changes.
fn write_many(store: &EngineState, worker: &mut Worker, operation: &Operation<'_>) -> Result<Reply, Error> {
    large_commit::reserve_locks(operation.keys.len(), OPERAND_BYTES)?;
    let keys: Vec<&Key<'_>> = operation.keys.iter().map(|operand| &operand.key).collect();
    let demand = estimate(store, worker, operation);
    let mut environment = worker.allowance.environment(&store.account, store.sequencer.now());

    let mut evaluated = None;
    let committed = admit::many(store, worker, &keys, demand, |current, moment, granted| {
        environment.now_ms = moment.now.wall_ms();
        let mut operands =
            Operands::new(&operation.keys, |at| Some(current[at].alive?.record.value_ref()), environment);
        let answer = operation.run(&mut operands, &store.limits)?;

        let mut tally = Tally::default();
        let mut needed = CapacityDemand::NONE;
        let mut mutations = Vec::new();
        for (at, outcome) in operands.finish() {
            let mutation = mutation(store, outcome, &current[at], moment, operation.adds_data)?;
            *(if matches!(mutation, Mutation::Delete(_)) { &mut tally.deletes } else { &mut tally.sets }) += 1;
            needed = needed.mutation(keys[at], &mutation, current[at].freed_version(store));
            mutations.push((at, mutation));
        }
        protocol::check_capacity(granted, needed)?;
        large_commit::reserve_installation(store, &keys, &mutations)?;

        for (_, current) in operation.keys.iter().zip(current).filter(|(operand, _)| !operand.is_written) {
            tally.get(current.alive.is_some());
        }
        evaluated = Some((answer, tally));
        Ok(mutations)
    })?;

    let (answer, tally) = evaluated.expect("a successful commit has run the operation");
    worker.counters.tally(&tally);
    for operand in operation.keys.iter().filter(|operand| !operand.is_written) {
        worker.access_log.record(store.hash(&operand.key).fast());
    }
    Ok(Reply::Answered { revision: committed.revision, answer, changed: committed.changed > 0 })
}

/// Estimates the capacity for an operation with several keys. A string that is computed from other strings is usually as long as
/// the longest of them, and would be computed twice if its journal space were missing.
fn estimate(store: &EngineState, worker: &mut Worker, operation: &Operation<'_>) -> CapacityDemand {
    let demand = CapacityDemand::NONE.operation(operation);
    let sources = operation.keys.iter().filter(|operand| !operand.is_written);
    match sources.map(|source| read::value_len(store, worker, &source.key)).max() {
        Some(len @ 1..=ESTIMATED_BYTES_MAX) => CapacityDemand { journal: demand.journal.put(0, len, 0), ..demand },
        _ => demand,
    }
}

/// Calls `edit` with one key locked, and commits what it changes. `edit` may be called more than once.
pub(crate) fn write(
    store: &EngineState,
    worker: &mut Worker,
    operand: &OperationKey<'_>,
    demand: CapacityDemand,
    mut edit: impl FnMut(&mut Operands<'_>) -> Result<(), Error>,
) -> Result<Committed, Error> {
    let key = &operand.key;
    let adds_data = demand.puts > 0;

    let mut environment = worker.allowance.environment(&store.account, store.sequencer.now());
    admit::one(store, worker, key, demand, &mut |current, moment, granted| {
        environment.now_ms = moment.now.wall_ms();
        let Some(outcome) = edit_locked(operand, current, environment, &mut edit)? else { return Ok(None) };

        let mutation = mutation(store, outcome, current, moment, adds_data)?;
        protocol::check_capacity(granted, CapacityDemand::NONE.mutation(key, &mutation, current.freed_version(store)))?;
        Ok(Some(mutation))
    })
}

/// Calls `edit` on a locked key, and returns what it has changed.
#[inline]
pub(super) fn edit_locked(
    operand: &OperationKey<'_>,
    current: &Current<'_>,
    environment: Environment<'_>,
    edit: impl FnOnce(&mut Operands<'_>) -> Result<(), Error>,
) -> Result<Option<Outcome>, Error> {
    let mut operands =
        Operands::new(slice::from_ref(operand), |_| Some(current.alive?.record.value_ref()), environment);
    edit(&mut operands)?;
    Ok(operands.finish().next().map(|(_, outcome)| outcome))
}

pub(super) fn mutation(
    store: &EngineState,
    outcome: Outcome,
    current: &Current<'_>,
    moment: Moment,
    adds_data: bool,
) -> Result<Mutation<'static>, Error> {
    let kept_expiry = || moment.expiry(Ttl::Keep, current.alive.map(|version| version.record.expiry()));
    let (collection, edits, base, expiry) = match outcome {
        Outcome::Deleted => return Ok(Mutation::Delete(Reason::Asked)),
        Outcome::String(value, range) => {
            return Ok(string_outcome::changed(store, current, moment, string_delta::shrunk(value), range));
        }
        Outcome::Overwritten(value, ttl) => return string_outcome::overwritten(store, current, moment, value, ttl),
        Outcome::Range(offset, bytes) => return string_outcome::written(store, current, moment, offset, bytes),
        Outcome::Edited { collection, edits } => (collection, edits, current.alive, kept_expiry()),
        Outcome::Created { collection, edits, ttl } => (collection, edits, None, moment.expiry(ttl, None)),
    };

    Ok(Mutation::Patch(Patch { adds_data, ..Patch::new(base, collection, edits.into(), expiry) }))
}

/// Returns whether the first two commands are operations on the same collection.
#[inline]
pub(super) fn starts_run(commands: &[Command<'_>]) -> bool {
    let [Command::Operation(first), Command::Operation(second), ..] = commands else { return false };
    !first.properties.is_on_strings && first.keys == second.keys
}
