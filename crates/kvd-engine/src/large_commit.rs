//! Handles the temporary memory of a large commit, and the keys that expire during it.
//!
//! A client's commit reserves its memory in up to three steps, as the sizes become known: for its locks, for its list of
//! mutations, and for installing and encoding them.
//!
//! A commit normally retries if one of its keys expires before it reaches the sequencer. A commit of a million cache
//! entries would never finish that way. Unconditional sets and deletes produce the same state whether or not the old
//! value has expired, so a large commit of only such writes proceeds, and its reply is corrected to the commit time.
//! Any other large commit is rejected after a few attempts.

use std::borrow::Cow;
use std::collections::BTreeSet;

use kvd_types::{
    Command, Condition, Delete, Effect, Error, Key, Now, RECORD_OVERHEAD_BYTES, Reply, ReplyEncoder, Revision, Set,
    Ttl, scratch,
};

use crate::command::current::Current;
use crate::commit::mutation::Mutation;
use crate::commit::string_delta;
use crate::index::{CompactTarget, Hashed, HomeBucket, SHARED_BYTES};
use crate::store::{EngineState, Worker};

/// The largest number of keys for which a commit may retry without limit.
pub(crate) const SMALL_KEYS_MAX: usize = 10_000;

/// A commit of up to this many keys reserves no temporary memory, so that small deletes never wait for it.
const UNRESERVED_KEYS_MAX: usize = 64;

/// The memory for each locked key: its hash, its lock, its current version, its slot, and its position in four lists.
const LOCK_BYTES: usize = size_of::<Hashed<'_>>()
    + size_of::<HomeBucket<'_>>()
    + size_of::<Current<'_>>()
    + size_of::<CompactTarget<'_>>()
    + 4 * size_of::<usize>();

pub(crate) const MUTATION_BYTES: usize = size_of::<(usize, Mutation<'_>)>();

/// The memory for each installed mutation: its position, its version node, and two entries in the list of garbage. The key's
/// current version is freed before the garbage arises.
const INSTALLED_BYTES: usize = 104 - size_of::<Current<'_>>();

/// The size of an effect in the journal, apart from its key and its value.
const EFFECT_HEAD_BYTES: usize = 24;

/// The memory of all steps for a short key and value.
const KEY_BYTES: usize = 448;

/// A streamed commit frees its mutations in groups of this size.
const FREED_MUTATIONS: usize = 1_024;

const TRIES_MAX: u32 = 8;

const KEYS_KEEP_EXPIRING: &str = "keys of this transaction expired during every attempt to commit it, so nothing \
     was changed: use fewer keys, or only unconditional sets and deletes";

/// Reserves the memory for locking this many keys, and for a mutation of each.
#[inline]
pub(crate) fn reserve(keys: usize) -> Result<(), Error> {
    reserve_locks(keys, MUTATION_BYTES)
}

/// Reserves the memory for locking this many keys, and `extra_bytes` for each of them.
#[inline]
pub(crate) fn reserve_locks(keys: usize, extra_bytes: usize) -> Result<(), Error> {
    check_total(keys)?;
    reserve_list(keys, LOCK_BYTES + extra_bytes)
}

/// Fails if a commit of this many keys is too large for a thread that serves other clients. Reservations do not add up there.
#[inline]
pub(crate) fn check_total(keys: usize) -> Result<(), Error> {
    check(keys, keys * KEY_BYTES)
}

/// Works like [`scratch::check`], for a commit of this many keys.
#[inline]
pub(crate) fn check(keys: usize, bytes: usize) -> Result<(), Error> {
    if keys > UNRESERVED_KEYS_MAX { scratch::check(bytes) } else { Ok(()) }
}

/// Reserves the memory for a list of `len` items.
#[inline]
pub(crate) fn reserve_list(len: usize, item_bytes: usize) -> Result<(), Error> {
    scratch::reserve(if len > UNRESERVED_KEYS_MAX { len * item_bytes } else { 0 })
}

/// Reserves the memory for installing and encoding mutations. Each mutation has the position of its key in `keys`.
#[inline]
pub(crate) fn reserve_installation(
    store: &EngineState,
    keys: &[&Key<'_>],
    mutations: &[(usize, Mutation<'_>)],
) -> Result<(), Error> {
    if mutations.len() <= UNRESERVED_KEYS_MAX {
        return Ok(());
    }
    scratch::reserve(installation_bytes(store, keys, mutations))
}

fn installation_bytes(store: &EngineState, keys: &[&Key<'_>], mutations: &[(usize, Mutation<'_>)]) -> usize {
    let is_queued = store.sequencer.queues();
    let is_streamed = is_streamed(store, mutations, is_queued);
    let has_whole_strings = is_queued && has_whole_strings(store, mutations);
    let encodings = usize::from(is_queued) + usize::from(has_whole_strings);
    let copied = |len: usize| if len < SHARED_BYTES { len } else { 0 };

    let mut bytes = 0;
    for (at, mutation) in mutations {
        let key_len = keys[*at].len();
        let empty_record_bytes = key_len + RECORD_OVERHEAD_BYTES as usize;
        let (record_bytes, encoded_bytes) = match mutation {
            // The record takes the place of the mutation's own copy of the value.
            Mutation::Put { value: Cow::Owned(value), .. } if is_streamed && value.is_unique() => {
                (key_len, copied(value.len()))
            }
            Mutation::Put { value, .. } => (empty_record_bytes + copied(value.len()), copied(value.len())),
            Mutation::Patch(patch) => (empty_record_bytes, copied(patch.edits.len())),
            Mutation::Delta(delta) => {
                bytes += if has_whole_strings { copied(delta.value.len()) } else { 0 };
                (empty_record_bytes, delta.edits.len())
            }
            Mutation::Delete(_) => (0, 0),
        };
        bytes += INSTALLED_BYTES + record_bytes + encodings * (EFFECT_HEAD_BYTES + key_len + encoded_bytes);
    }

    if is_streamed {
        bytes.saturating_sub(mutations.len() * MUTATION_BYTES)
    } else {
        bytes + mutations.len() * encodings * size_of::<Effect<'_>>()
    }
}

/// Returns whether a commit encodes and frees each mutation as it installs it, instead of building a list of effects.
#[inline]
pub(crate) fn is_streamed(store: &EngineState, mutations: &[(usize, Mutation<'_>)], is_queued: bool) -> bool {
    mutations.len() > FREED_MUTATIONS && !(is_queued && has_whole_strings(store, mutations))
}

/// Returns whether watches need a second encoding of the commit, with whole strings in place of its deltas.
fn has_whole_strings(store: &EngineState, mutations: &[(usize, Mutation<'_>)]) -> bool {
    !string_delta::has_feed_on_disk(store)
        && mutations.iter().any(|(_, mutation)| matches!(mutation, Mutation::Delta(_)))
}

/// Yields the mutations in order, and shrinks their list meanwhile.
pub(crate) fn drain(mut mutations: Vec<(usize, Mutation<'_>)>) -> impl Iterator<Item = (usize, Mutation<'_>)> {
    mutations.reverse();
    std::iter::from_fn(move || {
        if mutations.len().is_multiple_of(FREED_MUTATIONS) {
            mutations.shrink_to_fit();
        }
        mutations.pop()
    })
}

/// Rejects a large commit that has been retried too often.
pub(crate) fn check_tries(worker: &Worker, keys: usize, tries: u32) -> Result<(), Error> {
    if tries <= TRIES_MAX || keys <= SMALL_KEYS_MAX || worker.is_applying || worker.expired_meanwhile.is_some() {
        return Ok(());
    }
    Err(Error::NotInTransaction { what: KEYS_KEEP_EXPIRING })
}

/// Returns the keys that were live when the commit was evaluated but have expired by `now`.
pub(crate) fn expired_by(now: Now, keys: &[&Key<'_>], current: &[Current<'_>]) -> Vec<Key<'static>> {
    let has_expired = |current: &Current<'_>| current.alive.is_some_and(|version| version.record.is_expired(now));
    keys.iter()
        .zip(current)
        .filter(|(_, current)| has_expired(current))
        .map(|(key, _)| key.borrow().into_owned())
        .collect()
}

/// Runs a command. If it consists of many unconditional writes, keys may expire while it runs, and the reply is
/// corrected for them.
pub(crate) fn run(
    worker: &mut Worker,
    command: &Command<'_>,
    execute: impl FnOnce(&mut Worker) -> Result<Reply, Error>,
) -> Result<Reply, Error> {
    if blind_writes(command).is_none_or(|writes| writes <= SMALL_KEYS_MAX) {
        return execute(worker);
    }

    worker.expired_meanwhile = Some(Vec::new());
    let result = execute(worker);
    let expired = worker.expired_meanwhile.take().unwrap_or_default();

    let mut reply = result?;
    if !expired.is_empty() {
        correct(command, &mut reply, &mut expired.iter().collect());
    }
    Ok(reply)
}

/// The number of existing keys that each command of a transaction has found, or its error. The results of unconditional writes
/// can be rebuilt from these numbers, which take far less memory.
#[derive(Default)]
pub(crate) struct FoundCounts(Vec<Result<usize, Box<Error>>>);

impl FoundCounts {
    pub(crate) fn push(&mut self, result: &Result<Reply, Error>) {
        self.0.push(match result {
            Ok(Reply::Set { created, .. }) => Ok(usize::from(!created)),
            Ok(Reply::Deleted { found, .. }) => Ok(usize::from(*found)),
            Ok(Reply::MultiSet { replaced: found, .. } | Reply::MultiDeleted { deleted: found, .. }) => Ok(*found),
            Ok(_) => unreachable!("only blind writes are corrected"),
            Err(error) => Err(Box::new(error.clone())),
        });
    }

    /// Encodes all results again if keys have expired before the commit.
    pub(crate) fn correct(self, encoder: &dyn ReplyEncoder, commands: &[Command<'_>], expired: &[Key<'_>], now: Now) {
        if expired.is_empty() {
            return;
        }

        let revision = Revision::default();
        let mut expired = expired.iter().collect();
        encoder.restart();
        for (command, found) in commands.iter().zip(self.0) {
            let mut result = found.map_err(|error| *error).map(|found| match command {
                Command::Set(_) => Reply::Set { revision, created: found == 0 },
                Command::Delete(_) => Reply::Deleted { revision, found: found > 0 },
                Command::MultiSet { sets } => {
                    Reply::MultiSet { revision, created: sets.len() - found, replaced: found }
                }
                Command::MultiDelete { deletes, .. } => {
                    Reply::MultiDeleted { revision, deleted: found, missing: deletes.len() - found }
                }
                _ => unreachable!("only blind writes are corrected"),
            });
            if let Ok(reply) = &mut result {
                correct(command, reply, &mut expired);
            }
            encoder.push(result, now);
        }
    }
}

/// Counts the writes of a command. Returns `None` if its outcome depends on the current values.
fn blind_writes(command: &Command<'_>) -> Option<usize> {
    let is_blind_set = |set: &Set<'_>| set.condition == Condition::Always && set.ttl != Ttl::Keep;
    let is_blind_delete = |delete: &Delete<'_>| delete.condition == Condition::Always;

    match command {
        Command::Set(set) => is_blind_set(set).then_some(1),
        Command::MultiSet { sets } => sets.iter().all(is_blind_set).then_some(sets.len()),
        Command::Delete(delete) => is_blind_delete(delete).then_some(1),
        Command::MultiDelete { deletes, require_all: false } => {
            deletes.iter().all(is_blind_delete).then_some(deletes.len())
        }
        Command::Transaction(transaction) if transaction.checks.is_empty() => {
            transaction.commands.iter().map(blind_writes).sum()
        }
        _ => None,
    }
}

/// Makes the first write of each expired key report that the key was absent.
fn correct<'k>(command: &'k Command<'k>, reply: &mut Reply, expired: &mut BTreeSet<&'k Key<'k>>) {
    match (command, reply) {
        (Command::Set(set), Reply::Set { created, .. }) => *created |= expired.remove(&set.key),
        (Command::Delete(delete), Reply::Deleted { found, .. }) => *found &= !expired.remove(&delete.key),
        (Command::MultiSet { sets }, Reply::MultiSet { created, replaced, .. }) => {
            let absent = sets.iter().filter(|set| expired.remove(&set.key)).count();
            *created += absent;
            *replaced -= absent;
        }
        (Command::MultiDelete { deletes, .. }, Reply::MultiDeleted { deleted, missing, .. }) => {
            let absent = deletes.iter().filter(|delete| expired.remove(&delete.key)).count();
            *deleted -= absent;
            *missing += absent;
        }
        (Command::Transaction(transaction), Reply::Transaction { replies, .. }) => {
            for (command, reply) in transaction.commands.iter().zip(replies) {
                if let Ok(reply) = reply {
                    correct(command, reply, expired);
                }
            }
        }
        _ => unreachable!("only blind writes are corrected"),
    }
}
