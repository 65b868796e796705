//! Executes commands inside a transaction. Pending writes overlay a base state, so each command sees the writes of
//! earlier commands. Each [`Overlay`] implementation supplies the base state and commits the writes.
//!
//! | transaction | base state | commit |
//! |---|---|---|
//! | `batch_transaction` | the newest commits, locked | under the same locks |
//! | `interactive` | a pinned revision | validates the recorded reads |
//! | `optimistic` | the newest commits or a pinned revision | validates the recorded reads |

use kvd_types::collections::{Draft, Edit};
use kvd_types::{
    Answer, Collection, Command, Condition, Delete, Entry, Error, Key, Kind, Modify, Operands, Operation,
    Outcome as Changed, Reply, Revision, Rule, Set, Transfer, Transferred, Ttl, scratch,
};
use smallvec::SmallVec;

use crate::command::allowance::Allowance;
use crate::command::decide::{Deletes, Sets};
use crate::command::modify::{self, CurrentValue, Outcome};
use crate::command::moment::{Moment, PendingExpiry};
use crate::command::paged::{self, Edited, PartialWrite};
use crate::command::{condition, decide, read};
use crate::commit::string_delta;
use crate::index::SHARED_BYTES;
use crate::large_commit;
use crate::stats::Tally;
use crate::store::EngineState;
use crate::txn::write::{Origin, PendingCollection, Write};

/// The placeholder revision of an uncommitted write. It never matches a revision or ETag in a condition.
pub(crate) const PENDING: Revision = Revision(0);

/// A transaction's view of the keys: a base state overlaid with pending writes.
pub(crate) trait Overlay {
    /// Returns the transaction's time and the default TTL.
    fn moment(&self) -> Moment;

    /// Returns the revision for replies of commands that wrote nothing. Replies of writes use [`PENDING`].
    fn revision(&self) -> Revision;

    /// Reads a key from the base state, ignoring pending writes.
    fn read_base(&mut self, key: &Key<'_>) -> Result<Option<Entry>, Error>;

    /// Returns the key's latest pending write.
    fn pending_write(&self, key: &Key<'_>) -> Option<&Write>;

    /// Returns the key's pending write if the next write discards it for good, or else aborts the transaction.
    fn disposable_write(&mut self, _key: &Key<'_>) -> Option<&mut Write> {
        None
    }

    /// Drops the string of the key's [disposable write](Overlay::disposable_write), if it has one. The caller must then write the
    /// key.
    fn release_string(&mut self, key: &Key<'_>) {
        if let Some(Write::Put { value, .. }) = self.disposable_write(key) {
            *value = Default::default();
        }
    }

    /// Buffers a write, replacing the key's previous pending write.
    fn buffer_write(&mut self, key: &Key<'_>, write: Write) -> Result<(), Error>;

    fn allowance(&mut self) -> &mut Allowance;

    /// Returns whether the transaction can read keys that its commands do not name.
    fn can_read_any_key(&self) -> bool {
        false
    }

    /// Fails if the transaction has no access to the members of collections.
    fn check_members(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the transaction's operation counts.
    fn tally(&mut self) -> &mut Tally;

    /// Reads a key, taking pending writes into account.
    fn read(&mut self, key: &Key<'_>) -> Result<Option<Entry>, Error> {
        let moment = self.moment();
        let (value, collection, content_type, end) = match self.pending_write(key) {
            Some(Write::Put { value, content_type, end, .. }) => (value.clone(), None, content_type.clone(), *end),
            Some(Write::Collection { pending, end }) => {
                (Default::default(), Some(pending.collection.clone()), None, *end)
            }
            Some(Write::Delete) => return Ok(None),
            None => return self.read_base(key),
        };

        let before = if end.is_kept() { self.read_base(key)?.map(|entry| entry.expiry) } else { None };
        let expiry = end.expiry(moment, before);
        let entry = Entry { value, collection, content_type, expiry, revision: PENDING };
        Ok(moment.is_before(expiry).then_some(entry))
    }

    /// Returns the revision for the reply of a write command, which may not have changed anything.
    fn revision_after(&self, has_written: bool) -> Revision {
        if has_written { PENDING } else { self.revision() }
    }

    fn write(&mut self, key: &Key<'_>, write: Write) -> Result<(), Error> {
        let write = write.after(self.pending_write(key), self.moment());
        self.buffer_write(key, write)
    }
}

/// Executes one command on `keys`. Fails with [`Error::NotInTransaction`] if the command is not allowed in a
/// transaction.
pub(crate) fn execute(keys: &mut impl Overlay, store: &EngineState, command: &Command<'_>) -> Result<Reply, Error> {
    check_allowed(command)?;

    match command {
        Command::Get { key } => {
            let entry = keys.read(key)?;
            keys.tally().get(entry.is_some());
            Ok(Reply::Got { entry, revision: keys.revision() })
        }
        Command::Peek { key } => Ok(Reply::Got { entry: keys.read(key)?, revision: keys.revision() }),
        Command::MultiGet { keys: names, require_all } => multi_get(keys, store, names, *require_all),
        Command::Set(set) => {
            let before = keys.read(&set.key)?;
            let created = decide::set(set, before.as_ref(), store.epoch)?;
            self::set(keys, set)?;
            Ok(Reply::Set { revision: PENDING, created })
        }
        Command::MultiSet { sets } => multi_set(keys, store, sets),
        Command::Delete(delete) => {
            let before = keys.read(&delete.key)?;
            let found = decide::delete(delete, before.as_ref(), store.epoch)?;
            self::delete(keys, &delete.key, found)?;
            Ok(Reply::Deleted { revision: keys.revision_after(found), found })
        }
        Command::MultiDelete { deletes, require_all } => multi_delete(keys, store, deletes, *require_all),
        Command::Modify(modify) => self::modify(keys, store, modify),
        Command::Transfer(transfer) => self::transfer(keys, store, transfer),
        Command::Operation(operation) => self::operation(keys, store, operation),
        _ => unreachable!("`check_allowed` rejects all other commands"),
    }
}

/// Fails with [`Error::NotInTransaction`] if `command` is not allowed in a read-write transaction.
pub(crate) fn check_allowed(command: &Command<'_>) -> Result<(), Error> {
    let what = match command {
        Command::Get { .. } | Command::Peek { .. } | Command::MultiGet { .. } => return Ok(()),
        Command::Set(_) | Command::MultiSet { .. } | Command::Delete(_) | Command::MultiDelete { .. } => return Ok(()),
        Command::Modify(_) | Command::Transfer(_) | Command::Operation(_) => return Ok(()),
        Command::List(_) | Command::ListSorted(_) => {
            "cannot list keys in a read-write transaction, because the commit cannot validate a listing; use a \
             read-only transaction"
        }
        Command::GetAt { .. } | Command::History { .. } | Command::Rollback(_) => {
            "cannot access old versions inside a transaction; read them before it starts"
        }
        Command::Clear | Command::ClearDatabases(_) => {
            "cannot clear a database inside a transaction; send the clear as a separate request"
        }
        Command::DeleteList(_) => "cannot delete a shared list of keys inside a transaction; use a batch delete",
        Command::Transaction(_) => "cannot nest transactions; add the inner commands to the outer transaction",
    };
    Err(Error::NotInTransaction { what })
}

fn read_all<'c, 'k: 'c>(
    keys: &mut impl Overlay,
    names: impl ExactSizeIterator<Item = &'c Key<'k>>,
) -> Result<SmallVec<Option<Entry>, 1>, Error> {
    let mut entries = SmallVec::with_capacity(names.len());
    for key in names {
        entries.push(keys.read(key)?);
    }
    Ok(entries)
}

/// Reads the keys of a batch of writes, and keeps only the values that their conditions compare.
fn read_for_conditions<'c, 'k: 'c>(
    keys: &mut impl Overlay,
    writes: impl ExactSizeIterator<Item = (&'c Key<'k>, &'c Condition)>,
) -> Result<Vec<Option<Entry>>, Error> {
    large_commit::reserve_list(writes.len(), size_of::<Option<Entry>>())?;

    let mut entries = Vec::with_capacity(writes.len());
    for (key, condition) in writes {
        let mut entry = keys.read(key)?;
        if let Some(entry) = &mut entry
            && !matches!(condition, Condition::Value(_))
        {
            entry.value = Default::default();
        }
        entries.push(entry);
    }
    Ok(entries)
}

fn set(keys: &mut impl Overlay, set: &Set<'_>) -> Result<(), Error> {
    keys.write(&set.key, Write::set(set))?;
    keys.tally().sets += 1;
    Ok(())
}

fn delete(keys: &mut impl Overlay, key: &Key<'_>, exists: bool) -> Result<(), Error> {
    if exists {
        keys.write(key, Write::Delete)?;
    }
    keys.tally().deletes += 1;
    keys.tally().delete_misses += usize::from(!exists);
    Ok(())
}

fn multi_get(
    keys: &mut impl Overlay,
    store: &EngineState,
    names: &[Key<'_>],
    require_all: bool,
) -> Result<Reply, Error> {
    scratch::reserve(names.len() * size_of::<Option<Entry>>())?;
    let entries = read_all(keys, names.iter())?.into_vec();
    let found = entries.iter().flatten();
    read::check_values(store, found.clone().count(), found.clone().filter_map(Entry::string_len).sum())?;
    scratch::reserve(found.filter(|entry| entry.collection.is_some()).filter_map(Entry::string_len).sum())?;

    let entries: Vec<_> = entries.into_iter().map(|entry| entry.map(paged::joined)).collect();
    let missing: Vec<usize> = (0..entries.len()).filter(|item| entries[*item].is_none()).collect();
    if require_all && !missing.is_empty() {
        return Err(Error::Missing { missing, total: entries.len() });
    }

    for entry in &entries {
        keys.tally().get(entry.is_some());
    }
    Ok(Reply::MultiGot { revision: keys.revision(), entries })
}

/// Executes a multi-get whose client needs only the number of existing keys.
pub(crate) fn count_existing(keys: &mut impl Overlay, names: &[Key<'_>]) -> Result<Reply, Error> {
    let mut count = 0;
    for key in names {
        let exists = keys.read(key)?.is_some();
        keys.tally().get(exists);
        count += usize::from(exists);
    }

    let mut answer = Answer::default();
    answer.count(count);
    Ok(Reply::Answered { revision: keys.revision(), answer, changed: false })
}

fn multi_set(keys: &mut impl Overlay, store: &EngineState, sets: &[Set<'_>]) -> Result<Reply, Error> {
    let batch = Sets::new(sets)?;
    let before = read_for_conditions(keys, sets.iter().map(|set| (&set.key, &set.condition)))?;
    let replaced = batch.replaced(before.iter().map(Option::as_ref), store.epoch)?;
    sets.iter().try_for_each(|set| self::set(keys, set))?;
    Ok(Reply::MultiSet { revision: PENDING, created: sets.len() - replaced, replaced })
}

fn multi_delete(
    keys: &mut impl Overlay,
    store: &EngineState,
    deletes: &[Delete<'_>],
    require_all: bool,
) -> Result<Reply, Error> {
    let batch = Deletes::new(deletes, require_all)?;
    let found = if deletes.iter().all(|delete| delete.condition == Condition::Always) {
        let exists: Result<Vec<bool>, Error> = batch.keys.iter().map(|key| Ok(keys.read(key)?.is_some())).collect();
        batch.existing(exists?.into_iter())?
    } else {
        let before = read_for_conditions(keys, deletes.iter().map(|delete| (&delete.key, &delete.condition)))?;
        batch.found(before.iter().map(Option::as_ref), store.epoch)?
    };
    found.iter().try_for_each(|at| keys.write(batch.keys[*at], Write::Delete))?;

    let deleted = found.len();
    let missing = deletes.len() - deleted;
    keys.tally().deletes += deletes.len();
    keys.tally().delete_misses += missing;
    Ok(Reply::MultiDeleted { revision: keys.revision_after(deleted > 0), deleted, missing })
}

fn modify(keys: &mut impl Overlay, store: &EngineState, modify: &Modify<'_>) -> Result<Reply, Error> {
    let mut before = keys.read(&modify.key)?;
    condition::check_one(&modify.condition, before.as_ref(), store.epoch)?;

    // A pending plain string is journaled whole in any case.
    let can_page = |entry: &&Entry| {
        entry.content_type.is_none() && !matches!(keys.pending_write(&modify.key), Some(Write::Put { .. }))
    };
    if let Some(entry) = before.as_ref().filter(can_page)
        && let Some(partial) = PartialWrite::of(&modify.rule, entry.value_ref())
    {
        let Some(Edited { before: pages, after, edits }) = partial.apply(store)? else {
            return Ok(Reply::Modified { revision: keys.revision(), entry: before, changed: false });
        };
        let pending = pending_collection(keys, &modify.key, pages, entry.revision).then(after, edits, true);
        keys.write(&modify.key, Write::Collection { pending, end: PendingExpiry::Requested(Ttl::Keep) })?;
        keys.tally().sets += 1;
        return Ok(Reply::Modified { revision: PENDING, entry: keys.read(&modify.key)?, changed: true });
    }

    // Copying a large pending string for each partial write would take quadratic time.
    let outcome = if let Some(Entry { value, revision: PENDING, .. }) = &mut before
        && value.len() >= SHARED_BYTES
        && let Some((offset, bytes)) = modify::written_part(&modify.rule, value, &store.limits)
    {
        keys.release_string(&modify.key);
        Outcome::Value(modify::overwritten_in_place(std::mem::take(value), offset, bytes))
    } else {
        modify::apply(&modify.rule, before.as_ref().map(CurrentValue::from), keys.moment(), &store.limits)?
    };
    let write = match outcome {
        Outcome::Unchanged => {
            return Ok(Reply::Modified { revision: keys.revision(), entry: before, changed: false });
        }
        Outcome::Value(value) => {
            let changed = modify::changed_range(&modify.rule, value.len()).filter(|_| before.is_some());
            let origin = Origin::after(keys.pending_write(&modify.key), changed);
            let content_type = before.and_then(|entry| entry.content_type);
            Write::Put { value, content_type, end: PendingExpiry::Requested(Ttl::Keep), origin }
        }
        Outcome::Expiry(_) => {
            let entry = before.expect("only an existing key can get an expiry");
            let Rule::Expire { ttl, .. } = modify.rule else { unreachable!("no other rule changes an expiry") };
            // The write keeps the requested TTL, not the computed expiry, because a TTL counts from the commit, which
            // may be much later.
            let end = PendingExpiry::Requested(ttl);
            let origin = match keys.pending_write(&modify.key) {
                Some(Write::Put { origin, .. }) => origin.clone(),
                _ => Origin::Stored,
            };
            match entry.collection {
                Some(collection) => Write::Collection {
                    pending: pending_collection(keys, &modify.key, collection, entry.revision),
                    end,
                },
                None => Write::Put { value: entry.value, content_type: entry.content_type, end, origin },
            }
        }
        Outcome::Delete => Write::Delete,
    };

    keys.write(&modify.key, write)?;
    keys.tally().sets += usize::from(!matches!(modify.rule, Rule::Expire { .. }));
    Ok(Reply::Modified { revision: PENDING, entry: keys.read(&modify.key)?, changed: true })
}

fn transfer(keys: &mut impl Overlay, store: &EngineState, transfer: &Transfer<'_>) -> Result<Reply, Error> {
    let Transfer { from, to, replace, keep } = transfer;
    let source = keys.read(from)?;
    let target_exists = !replace && keys.read(to)?.is_some();

    let outcome = match source {
        None => Transferred::NoSource,
        Some(_) if target_exists => Transferred::TargetExists,
        // Copying or renaming a key to itself changes nothing.
        Some(_) if from == to => Transferred::Done,
        Some(entry) => {
            if entry.collection.as_ref().is_some_and(|collection| collection.kind() != Kind::PagedString) {
                keys.check_members()?;
            }
            let write = copy_of(entry, *keys.allowance(), store)?;
            keys.write(to, write)?;
            keys.tally().sets += 1;
            if !keep {
                delete(keys, from, true)?;
            }
            Transferred::Done
        }
    };

    let has_written = outcome == Transferred::Done && from != to;
    Ok(Reply::Transferred { revision: keys.revision_after(has_written), outcome })
}

/// Returns the write that gives another key the value, content type and expiry of `entry`.
pub(crate) fn copy_of(entry: Entry, allowance: Allowance, store: &EngineState) -> Result<Write, Error> {
    if entry.collection.is_some() {
        allowance.check_copy(entry.size())?;
        scratch::reserve(entry.string_len().unwrap_or(0))?;
    }

    let Entry { value, collection, content_type, expiry, .. } = paged::joined(entry);
    let end = PendingExpiry::Copied(expiry);
    let Some(collection) = collection else {
        return Ok(Write::Put { value, content_type, end, origin: Origin::Supplied });
    };

    // An effect cannot refer to another key, because a snapshot's scan can miss both keys.
    let (collection, mut edits) = allowance.copy_whole(collection, &store.limits, &store.account)?;
    Edit::Event("restore").encode(&mut edits);
    Ok(Write::Collection {
        pending: PendingCollection::unedited(collection.clone(), None).then(collection, edits, true),
        end,
    })
}

/// Returns the transaction's changes to the collection of `key`. Without any, `collection` is stored with `revision`.
fn pending_collection(
    keys: &impl Overlay,
    key: &Key<'_>,
    collection: Collection,
    revision: Revision,
) -> PendingCollection {
    match keys.pending_write(key) {
        Some(Write::Collection { pending, .. }) => pending.clone(),
        _ => PendingCollection::unedited(collection, Some(revision)),
    }
}

fn disposable_collection<'k>(keys: &'k mut impl Overlay, key: &Key<'_>) -> Option<&'k mut PendingCollection> {
    let Write::Collection { pending, .. } = keys.disposable_write(key)? else { return None };
    Some(pending)
}

/// Takes the pending collection of an operation's only key, so that the operation can edit the nodes that earlier commands have
/// copied in place. The version before all edits stands in for it, both in `entries` and in the pending write. The caller must
/// then write the key or call [`restore_pending`].
fn take_pending(
    keys: &mut impl Overlay,
    store: &EngineState,
    operation: &Operation<'_>,
    entries: &mut [Option<Entry>],
) -> Result<Option<Collection>, Error> {
    let [Some(Entry { collection: Some(collection), revision: PENDING, .. })] = entries else { return Ok(None) };
    let edits_trees = operation.writes() && !operation.properties.is_on_strings && !collection.is_packed();
    // A hash whose fields have expired may count as missing.
    if !edits_trees
        || collection.kind() == Kind::PagedString
        || collection.fields_expired_by(keys.moment().now.wall_ms()) > 0
    {
        return Ok(None);
    }

    let key = &operation.keys[0].key;
    let Some(pending) = disposable_collection(keys, key) else { return Ok(None) };
    *collection = if pending.is_new() {
        Draft::new(collection.kind(), &store.account).finish().0
    } else {
        keys.read_base(key)?.and_then(|entry| entry.collection).expect("the edits change the stored collection")
    };

    let pending = disposable_collection(keys, key).expect("a read keeps the pending write");
    Ok(Some(std::mem::replace(&mut pending.collection, collection.clone())))
}

/// Undoes [`take_pending`]. `unchanged` is `None` if the operation has edited the collection and then failed.
fn restore_pending(keys: &mut impl Overlay, store: &EngineState, key: &Key<'_>, unchanged: Option<Collection>) {
    let pending = disposable_collection(keys, key).expect("the collection was taken from this write");
    pending.collection = unchanged.unwrap_or_else(|| pending.replay(&pending.collection, &store.account));
}

fn operation(keys: &mut impl Overlay, store: &EngineState, operation: &Operation<'_>) -> Result<Reply, Error> {
    if !operation.properties.is_on_strings {
        keys.check_members()?;
    }

    let mut entries = read_all(keys, operation.keys.iter().map(|operand| &operand.key))?;
    let taken = take_pending(keys, store, operation, &mut entries)?;
    let is_taken = taken.is_some();

    let now = keys.moment().now;
    let can_read_any_key = keys.can_read_any_key();
    let environment = keys.allowance().environment(&store.account, now);
    let mut lookup = |name: &[u8]| match Key::new(name) {
        Ok(key) => keys.read(&key.in_database(operation.keys[0].key.database())),
        Err(_) => Ok(None),
    };

    let mut operands = Operands::new(&operation.keys, |at| Some(entries[at].as_ref()?.value_ref()), environment);
    if let Some(collection) = taken {
        operands.lend(collection);
    } else if can_read_any_key {
        operands = operands.with_lookup(&mut lookup);
    }
    let result = operation.run(&mut operands, &store.limits);
    let unchanged = if is_taken { operands.take_back() } else { None };

    let outcomes: SmallVec<_, 1> = operands.finish().collect();
    if is_taken && (result.is_err() || outcomes.is_empty()) {
        restore_pending(keys, store, &operation.keys[0].key, unchanged);
    }
    let answer = result?;

    let changed = !outcomes.is_empty();
    for (at, outcome) in outcomes {
        let key = &operation.keys[at].key;
        let before = entries[at].as_ref();
        let (pending, collection, edits, end) = match outcome {
            Changed::Deleted => {
                delete(keys, key, true)?;
                continue;
            }
            Changed::String(value, range) => {
                let content_type = before.and_then(|entry| entry.content_type.clone());
                let value = string_delta::shrunk(value);
                let end = PendingExpiry::Requested(Ttl::Keep);
                let origin = Origin::after(keys.pending_write(key), range.filter(|_| before.is_some()));
                keys.write(key, Write::Put { value, content_type, end, origin })?;
                keys.tally().sets += 1;
                continue;
            }
            Changed::Overwritten(value, ttl) => {
                store.limits.check_value_bytes(value.len(), 0)?;
                // A result that is computed again often differs little from the stored one.
                let value = string_delta::shrunk(value);
                let end = PendingExpiry::Requested(ttl);
                keys.write(key, Write::Put { value, content_type: None, end, origin: Origin::Derived })?;
                keys.tally().sets += 1;
                continue;
            }
            Changed::Range(offset, bytes) => {
                let rule = Rule::SetRange { offset, bytes };
                modify(keys, store, &Modify { key: key.borrow(), rule, condition: Condition::Always })?;
                continue;
            }
            Changed::Edited { collection, edits } => {
                let Some(Entry { collection: Some(base), revision, .. }) = before else {
                    unreachable!("only an existing collection is edited")
                };
                let end = PendingExpiry::Requested(Ttl::Keep);
                (pending_collection(keys, key, base.clone(), *revision), collection, edits, end)
            }
            Changed::Created { collection, edits, ttl } => {
                // A requested expiry would add the notification `expire`, which the operation does not send by itself.
                let end = match ttl {
                    Ttl::Default => PendingExpiry::Requested(ttl),
                    _ => PendingExpiry::Copied(keys.moment().expiry(ttl, None)),
                };
                (PendingCollection::unedited(collection.clone(), None), collection, edits, end)
            }
        };

        let pending = pending.then(collection, edits, operation.adds_data);
        keys.write(key, Write::Collection { pending, end })?;
        keys.tally().sets += 1;
    }

    for (operand, entry) in operation.keys.iter().zip(&entries) {
        if !operand.is_written {
            keys.tally().get(entry.is_some());
        }
    }
    Ok(Reply::Answered { revision: keys.revision_after(changed), answer, changed })
}
