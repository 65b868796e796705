//! Single-request transactions. All keys are known in advance, so one commit locks their home buckets, evaluates the
//! checks and runs the commands. Such a transaction never conflicts.
//!
//! The keys of both branches are locked, because the branch is chosen under the locks. A transaction that changes
//! nothing makes no commit, but the locks still guarantee that it read the newest state.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::slice;

use hashbrown::HashTable;
use kvd_failpoints::failpoint;
use kvd_types::{
    Answer, Check, Command, Deferral, Entry, Error, ItemFailure, Key, Modify, OnFailure, Reply, Revision, Rule,
    Transaction, Transfer, scratch,
};
use siphasher::sip::SipHasher13;

use crate::SHARED_BYTES;
use crate::command::allowance::Allowance;
use crate::command::current::Current;
use crate::command::moment::Moment;
use crate::command::{condition, paged, read};
use crate::commit::mutation::CapacityDemand;
use crate::commit::protocol::{self, CommitAbort, Mutations};
use crate::large_commit;
use crate::memory::admit;
use crate::stats::{self, Tally};
use crate::store::{EngineState, Worker};
use crate::txn::overlay::{self, Overlay, PENDING};
use crate::txn::write::{Origin, Write};

/// The number of keys that are found by linear search. Most transactions have one or two keys, and need no map.
const FEW_KEYS: usize = 4;

/// The most keys that a transaction locks only to count them.
const LOCKED_READS_MAX: usize = 512;

/// The initial capacity of the map of keys. Growing the map hashes all its keys again.
const MAPPED_KEYS_MIN: usize = 112;

// The list of mutations reuses the allocation of the pending writes, so one reservation covers both.
const _: () = assert!(size_of::<Option<Write>>() <= large_commit::MUTATION_BYTES);

struct Outcome {
    failed_checks: Vec<ItemFailure>,
    replies: Vec<Result<Reply, Error>>,
    tally: Tally,
}

pub(crate) fn transaction(
    store: &EngineState,
    worker: &mut Worker,
    transaction: &Transaction<'_>,
) -> Result<Reply, Error> {
    // A read of many keys must not make writers wait. The caller retries it at a pinned revision, without locks.
    if let ([Command::MultiGet { keys, .. }], Some(_)) = (&transaction.commands[..], &transaction.encoder)
        && keys.len() > LOCKED_READS_MAX
        && !worker.allowance.is_unlimited
    {
        return Err(Error::Deferred(Deferral::Work));
    }

    let (revision, outcome) = run(store, worker, transaction)?;
    let Outcome { failed_checks, replies, .. } = outcome;
    Ok(Reply::Transaction { revision, failed_checks, replies })
}

/// Executes a command that changes several keys as a one-command transaction.
pub(crate) fn single_command(store: &EngineState, worker: &mut Worker, command: Command<'_>) -> Result<Reply, Error> {
    let commands = vec![command];
    let transaction =
        Transaction { checks: Vec::new(), commands, otherwise: None, on_failure: OnFailure::Continue, encoder: None };
    let (_, mut outcome) = run(store, worker, &transaction)?;
    outcome.replies.pop().expect("a transaction returns one reply per command")
}

fn run(store: &EngineState, worker: &mut Worker, transaction: &Transaction<'_>) -> Result<(Revision, Outcome), Error> {
    let Transaction { checks, commands, .. } = transaction;
    let named = Named::by(transaction, &store.keyed_hasher)?;
    large_commit::check_total(named.keys.len() + commands.len() / 2)?;
    large_commit::reserve(named.keys.len())?;
    let unlocked_failures = failpoint!(ChecksBeforeLock).then(|| {
        let current: Vec<_> = checks.iter().map(|check| read::read_unlocked(store, worker, &check.key)).collect();
        condition::failures(
            checks.iter().map(|check| &check.condition),
            current.iter().map(Option::as_ref),
            store.epoch,
        )
    });
    let demand = demand(store, worker, commands);

    let mut outcome = None;
    let mut allowance = worker.allowance;
    let mut decide = |current: &[Current<'_>], moment: Moment, demand: &CapacityDemand| -> Result<_, CommitAbort> {
        let failed_checks = unlocked_failures.clone().unwrap_or_else(|| named.failures(checks, current, store));
        let writes = vec![None; current.len()];
        let mut keys = Locked {
            named: &named,
            current,
            moment,
            writes,
            copied_bytes: 0,
            tally: Tally::default(),
            allowance: &mut allowance,
        };
        let replies = execute_branch(&mut keys, store, transaction, &failed_checks)?;

        let mutations = keys.take_mutations(store);
        let needed = mutations.iter().fold(CapacityDemand::NONE, |needed, (at, mutation)| {
            needed.mutation(named.keys[*at], mutation, current[*at].freed_version(store))
        });
        protocol::check_capacity(demand, needed)?;
        large_commit::reserve_installation(store, &named.keys, &mutations)?;

        outcome = Some(Outcome { failed_checks, replies, tally: keys.tally });
        Ok(mutations)
    };
    let committed = match named.keys[..] {
        [key] => admit::one(store, worker, key, demand, &mut |located, moment, demand| {
            let mut mutations = decide(slice::from_ref(&located.current), moment, demand)?;
            Ok(mutations.pop().map(|(_, mutation)| mutation))
        })?,
        _ => {
            admit::many(store, worker, &named.keys, demand, |current, moment, demand| decide(current, moment, demand))?
        }
    };
    worker.allowance = allowance;

    let mut outcome = outcome.expect("a successful commit has run the transaction");
    for reply in &mut outcome.replies {
        fill_in_revision(reply, committed.revision);
    }
    worker.counters.tally(&outcome.tally);
    for command in transaction.branch(outcome.failed_checks.is_empty()) {
        note_reads(store, worker, command);
    }
    Ok((committed.revision, outcome))
}

/// Records the keys that `command` reads as accesses for eviction. The commit has already recorded overwritten keys.
pub(crate) fn note_reads(store: &EngineState, worker: &mut Worker, command: &Command<'_>) {
    let mut note = |key: &Key<'_>| worker.access_log.record(store.hash(key).fast());
    match command {
        Command::Get { key } => note(key),
        Command::MultiGet { keys, .. } => {
            for key in keys {
                note(key);
            }
        }
        Command::Operation(operation) => {
            for operand in operation.keys.iter().filter(|operand| !operand.is_written) {
                note(&operand.key);
            }
        }
        _ => {}
    }
}

/// Executes the commands of the branch selected by the checks, in order.
pub(crate) fn execute_branch(
    keys: &mut impl Overlay,
    store: &EngineState,
    Transaction { checks, commands, otherwise, on_failure, encoder }: &Transaction<'_>,
    failed_checks: &[ItemFailure],
) -> Result<Vec<Result<Reply, Error>>, Error> {
    // `first` is the position of the branch's first command, used in error reports.
    let (commands, first) = match otherwise {
        _ if failed_checks.is_empty() => (commands, 0),
        Some(otherwise) => (otherwise, commands.len()),
        None => return Err(Error::PreconditionFailed { failures: failed_checks.to_vec(), total: checks.len() }),
    };

    let mut kept_count = commands.len();
    if let Some(encoder) = encoder {
        encoder.restart();
        kept_count = if encoder.needs_outcomes() { kept_count } else { 0 };
    }
    large_commit::reserve_list(kept_count, size_of::<Result<Reply, Error>>())?;

    let mut replies = Vec::with_capacity(kept_count);
    let mut values = 0;
    let mut bytes = 0;
    let mut encoded_bytes = usize::MAX;
    let mut copied_bytes = 0;
    for (index, command) in commands.iter().enumerate() {
        let reply = match (command, encoder) {
            (Command::MultiGet { keys: names, .. }, Some(encoder)) if encoder.only_counts() => {
                overlay::count_existing(keys, names)
            }
            _ => overlay::execute(keys, store, command),
        };
        match &reply {
            // The protocol could report the wrong type only after the other commands have been committed.
            Ok(Reply::Got { entry: Some(entry), .. })
                if entry.string_len().is_none()
                    && *on_failure == OnFailure::Abort
                    && matches!(command, Command::Get { .. }) =>
            {
                return Err(Error::OperationFailed { index: first + index, error: Box::new(Error::WrongType) });
            }
            // The whole response is built in memory, so its size must be bounded.
            Ok(reply) => {
                let (reply_values, reply_bytes) = values_of(command, reply);
                values += reply_values;
                bytes += reply_bytes;
                copied_bytes += copied_bytes_of(reply);
            }
            Err(Error::Deferred(deferral)) => return Err(Error::Deferred(*deferral)),
            // The later commands may rely on this one, and Redis would have run it.
            Err(error @ Error::LimitExceeded(_)) if *on_failure == OnFailure::Continue => return Err(error.clone()),
            Err(_) if *on_failure == OnFailure::Continue => keys.tally().rejected += stats::keys_written(command),
            Err(error) => {
                return Err(Error::OperationFailed { index: first + index, error: Box::new(error.clone()) });
            }
        }

        if let Some(encoder) = encoder {
            if kept_count > 0 {
                replies.push(without_values(&reply));
            }
            let size = encoder.push(reply, keys.moment().now);
            encoded_bytes = size.bytes;
            copied_bytes = size.copied_bytes;
        } else {
            replies.push(reply);
        }
        read::check_values(store, values, encoded_bytes.min(bytes))?;
        scratch::admit_reply(copied_bytes)?;
    }
    Ok(replies)
}

/// Returns a copy of a result that shows only what the command has changed.
fn without_values(result: &Result<Reply, Error>) -> Result<Reply, Error> {
    match *result {
        Ok(Reply::Got { revision, .. }) => Ok(Reply::Got { revision, entry: None }),
        Ok(Reply::MultiGot { revision, .. }) => Ok(Reply::MultiGot { revision, entries: Vec::new() }),
        Ok(Reply::Modified { revision, changed, .. }) => Ok(Reply::Modified { revision, entry: None, changed }),
        Ok(Reply::Answered { revision, changed, .. }) => {
            Ok(Reply::Answered { revision, answer: Answer::default(), changed })
        }
        _ => result.clone(),
    }
}

/// Returns the bytes of a reply that are copies of stored data. The reply shares large values with the store.
fn copied_bytes_of(reply: &Reply) -> usize {
    let copied = |entry: &Entry| match &entry.collection {
        Some(collection) => collection.inline_bytes().map_or(0, <[u8]>::len),
        None if entry.value.len() < SHARED_BYTES => entry.value.len(),
        None => 0,
    };
    match reply {
        Reply::Got { entry, .. } => entry.iter().map(copied).sum(),
        Reply::MultiGot { entries, .. } => entries.iter().flatten().map(copied).sum(),
        Reply::Answered { answer, .. } => answer.size(),
        _ => 0,
    }
}

/// The distinct keys that a transaction names.
struct Named<'c> {
    keys: Vec<&'c Key<'c>>,
    /// The positions of the keys after the first [`FEW_KEYS`].
    positions: HashTable<usize>,
    /// A secretly keyed hasher, so that clients cannot choose keys that collide.
    hasher: &'c SipHasher13,
    /// The result of the last lookup.
    recent: Cell<usize>,
}

impl<'c> Named<'c> {
    /// Collects the keys of the checks and both branches. Fails with [`Error::NotInTransaction`] if a command is not
    /// allowed in a transaction.
    fn by(transaction: &'c Transaction<'c>, hasher: &'c SipHasher13) -> Result<Named<'c>, Error> {
        let mut named = Named { keys: Vec::new(), positions: HashTable::new(), hasher, recent: Cell::new(0) };
        if transaction.commands.len() > MAPPED_KEYS_MIN {
            named.positions = HashTable::with_capacity(transaction.commands.len());
        }

        for check in &transaction.checks {
            named.add(&check.key);
        }
        for command in transaction.commands.iter().chain(transaction.otherwise.iter().flatten()) {
            overlay::check_allowed(command)?;
            command.each_key_ref(&mut |key| named.add(key));
        }
        Ok(named)
    }

    fn add(&mut self, key: &'c Key<'c>) {
        if self.find_among_first(key).is_some() {
            return;
        }

        if self.keys.len() >= FEW_KEYS {
            if self.positions.capacity() == 0 {
                self.positions = HashTable::with_capacity(MAPPED_KEYS_MIN);
            }
            let hash = self.hasher.hash(key.as_bytes());
            if self.positions.find(hash, |at| self.keys[*at] == key).is_some() {
                return;
            }
            self.positions.insert_unique(hash, self.keys.len(), |at| self.hasher.hash(self.keys[*at].as_bytes()));
        }
        self.keys.push(key);
    }

    fn find_among_first(&self, key: &Key<'_>) -> Option<usize> {
        self.keys.iter().take(FEW_KEYS).position(|named| *named == key)
    }

    fn find(&self, key: &Key<'_>) -> Option<usize> {
        let find_in_map = || self.positions.find(self.hasher.hash(key.as_bytes()), |at| self.keys[*at] == key).copied();
        self.find_among_first(key).or_else(find_in_map)
    }

    /// A command looks its key up several times, and the next command usually has the next key. The map is the slow path.
    fn position(&self, key: &Key<'_>) -> usize {
        if self.keys.len() == 1 {
            return 0;
        }

        let recent = self.recent.get();
        let nearby = (recent..self.keys.len().min(recent + 2)).find(|at| self.keys[*at] == key);
        self.recent.set(nearby.or_else(|| self.find(key)).expect("a command uses only the keys that it names"));
        self.recent.get()
    }

    fn failures(&self, checks: &[Check<'_>], current: &[Current<'_>], store: &EngineState) -> Vec<ItemFailure> {
        let versions = checks.iter().map(|check| current[self.position(&check.key)].alive);
        condition::failures(checks.iter().map(|check| &check.condition), versions, store.epoch)
    }
}

/// The transaction's view of its locked keys, overlaid with its pending writes.
struct Locked<'a, 'c, 'g> {
    named: &'a Named<'c>,
    current: &'a [Current<'g>],
    moment: Moment,
    /// The pending write of each key, indexed like `current`.
    writes: Vec<Option<Write>>,
    /// The total size of the strings that the writes have copied from the store.
    copied_bytes: usize,
    allowance: &'a mut Allowance,
    tally: Tally,
}

impl Locked<'_, '_, '_> {
    /// Returns the net changes to commit.
    fn take_mutations(&mut self, store: &EngineState) -> Mutations<'static> {
        let writes = std::mem::take(&mut self.writes).into_iter().enumerate();
        writes
            .filter_map(|(at, write)| Some((at, write?.mutation(store, self.current[at].alive, self.moment)?)))
            .collect()
    }
}

impl Overlay for Locked<'_, '_, '_> {
    fn moment(&self) -> Moment {
        self.moment
    }

    fn revision(&self) -> Revision {
        PENDING
    }

    fn read_base(&mut self, key: &Key<'_>) -> Result<Option<Entry>, Error> {
        let alive = self.current[self.named.position(key)].alive;
        Ok(alive.map(|version| version.record.entry(version.revision)))
    }

    fn pending_write(&self, key: &Key<'_>) -> Option<&Write> {
        self.writes[self.named.position(key)].as_ref()
    }

    fn disposable_write(&mut self, key: &Key<'_>) -> Option<&mut Write> {
        self.writes[self.named.position(key)].as_mut()
    }

    fn buffer_write(&mut self, key: &Key<'_>, write: Write) -> Result<(), Error> {
        if let Write::Put { origin: Origin::Stored | Origin::Edited(_) | Origin::Derived, .. } = write {
            self.copied_bytes += write.value_len();
        }
        self.writes[self.named.position(key)] = Some(write);
        large_commit::check(self.writes.len(), self.copied_bytes)
    }

    fn allowance(&mut self) -> &mut Allowance {
        self.allowance
    }

    fn tally(&mut self) -> &mut Tally {
        &mut self.tally
    }
}

/// Estimates the memory and journal space that `commands` need, without locking their keys. The exact amount is checked
/// under the locks.
pub(crate) fn demand(store: &EngineState, worker: &mut Worker, commands: &[Command<'_>]) -> CapacityDemand {
    // Most transactions modify one key, which stays outside the set so that it needs no allocation.
    let mut first_modified = None;
    let mut modified = BTreeSet::new();

    commands.iter().fold(CapacityDemand::NONE, |demand, command| match command {
        Command::Set(set) => demand.set(set),
        Command::MultiSet { sets } => sets.iter().fold(demand, CapacityDemand::set),
        Command::Delete(delete) => demand.delete(&delete.key),
        Command::MultiDelete { deletes, .. } => {
            deletes.iter().fold(demand, |demand, delete| demand.delete(&delete.key))
        }
        Command::Modify(modify) => {
            // Count the existing value only once, however often the key is modified.
            let is_first =
                first_modified.is_none() || first_modified != Some(&modify.key) && modified.insert(&modify.key);
            first_modified.get_or_insert(&modify.key);

            let paged = paged::demand(store, worker, demand, modify);
            let value_len = || if is_first { read::value_len(store, worker, &modify.key) } else { 0 };
            paged.unwrap_or_else(|| demand.modify(modify, value_len, &store.limits))
        }
        Command::Operation(operation) => demand.operation(operation),
        Command::Transfer(Transfer { from, to, .. }) => {
            demand.put_at_most(to, read::value_len(store, worker, from)).delete(from)
        }
        _ => demand,
    })
}

/// Returns the number and total size of the values that a reply returns or produced.
pub(crate) fn values_of(command: &Command<'_>, reply: &Reply) -> (usize, usize) {
    let is_expire = matches!(command, Command::Modify(Modify { rule: Rule::Expire { .. }, .. }));
    let entries = match reply {
        // The protocol joins the pages of a string, so each get needs memory for all of them.
        Reply::Got { entry: Some(entry), .. } if matches!(command, Command::Get { .. }) => {
            return (1, entry.string_len().unwrap_or(0));
        }
        Reply::Got { entry, .. } | Reply::Modified { entry, .. } if !is_expire => std::slice::from_ref(entry),
        Reply::MultiGot { entries, .. } => entries,
        Reply::Answered { answer, .. } => return (1, answer.size()),
        _ => &[],
    };

    let found = entries.iter().flatten();
    (found.clone().count(), found.map(|entry| entry.value.len()).sum())
}

/// Replaces the placeholder revisions in a transaction's reply with the revision of its commit.
pub fn fill_in_revision(reply: &mut Result<Reply, Error>, committed: Revision) {
    let fill = |revision: &mut Revision| {
        if *revision == PENDING {
            *revision = committed;
        }
    };

    match reply {
        Ok(Reply::Got { entry, revision } | Reply::Modified { entry, revision, .. }) => {
            if let Some(entry) = entry {
                fill(&mut entry.revision);
            }
            fill(revision);
        }
        Ok(Reply::MultiGot { entries, revision }) => {
            for entry in entries.iter_mut().flatten() {
                fill(&mut entry.revision);
            }
            fill(revision);
        }
        Ok(
            Reply::Set { revision, .. }
            | Reply::MultiSet { revision, .. }
            | Reply::Deleted { revision, .. }
            | Reply::MultiDeleted { revision, .. }
            | Reply::Transferred { revision, .. }
            | Reply::Answered { revision, .. },
        ) => fill(revision),
        Err(Error::PreconditionFailed { failures, .. }) => {
            for etag in failures.iter_mut().filter_map(|failure| failure.have.as_mut()) {
                fill(&mut etag.revision);
            }
        }
        Ok(
            Reply::Transaction { .. }
            | Reply::Page(_)
            | Reply::SortedPage(_)
            | Reply::Cleared { .. }
            | Reply::History { .. }
            | Reply::RolledBack { .. },
        ) => unreachable!("this command is not allowed in a transaction"),
        Err(_) => {}
    }
}
