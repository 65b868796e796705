//! Handles the temporary memory of a large commit, and the keys that expire during it.
//!
//! A commit normally retries if one of its keys expires before it reaches the sequencer. A commit of a million cache
//! entries would never finish that way. Unconditional sets and deletes produce the same state whether or not the old
//! value has expired, so a large commit of only such writes proceeds, and its reply is corrected to the commit time.
//! Any other large commit is rejected after a few attempts.

use std::collections::BTreeSet;

use kvd_types::{Command, Condition, Delete, Error, Key, Now, Reply, Set, Ttl, scratch};

use crate::command::current::Current;
use crate::store::Worker;

/// The largest number of keys for which a commit may retry without limit.
pub(crate) const SMALL_KEYS_MAX: usize = 10_000;

/// A commit of up to this many keys reserves no temporary memory, so that small deletes never wait for it.
const UNRESERVED_KEYS_MAX: usize = 64;

/// The temporary memory of a commit for each key: its hash, lock, current version, mutation, effect and version node.
const KEY_BYTES: usize = 448;

const TRIES_MAX: u32 = 8;

const KEYS_KEEP_EXPIRING: &str = "keys of this transaction expired during every attempt to commit it, so nothing \
     was changed: use fewer keys, or only unconditional sets and deletes";

/// Reserves the temporary memory for a client's commit of this many keys.
#[inline]
pub(crate) fn reserve(keys: usize) -> Result<(), Error> {
    scratch::reserve(if keys > UNRESERVED_KEYS_MAX { keys * KEY_BYTES } else { 0 })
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
