//! Executes commands inside a transaction. Pending writes overlay a base state, so each command sees the writes of
//! earlier commands. Each [`Overlay`] implementation supplies the base state and commits the writes.
//!
//! | transaction | base state | commit |
//! |---|---|---|
//! | `batch_transaction` | the newest commits, locked | under the same locks |
//! | `interactive` | a pinned revision | validates the recorded reads |
//! | `optimistic` | the newest commits or a pinned revision | validates the recorded reads |

use std::borrow::Cow;

use bytes::Bytes;
use kvd_types::{
    Command, ContentType, Delete, Entry, Error, Key, Modify, Now, Reason, Reply, Revision, Rule, Set, Transfer,
    Transferred, Ttl,
};

use crate::command::decide::{Deletes, Sets};
use crate::command::modify::{self, CurrentValue, Outcome};
use crate::command::moment::{Moment, PendingExpiry};
use crate::command::{condition, decide};
use crate::commit::mutation::Mutation;
use crate::index::{SHARED_BYTES, Version};
use crate::stats::Tally;
use crate::store::Store;

/// The placeholder revision of an uncommitted write. It never matches a revision or ETag in a condition.
pub(crate) const PENDING: Revision = Revision(0);

/// A write that is not committed yet.
#[derive(Clone)]
pub(crate) enum Write {
    Put {
        value: Bytes,
        content_type: Option<ContentType>,
        /// The expiry. `Keep` preserves the stored key's expiry.
        end: PendingExpiry,
        /// Whether the value is unchanged from the stored version, so that the write only changes the expiry.
        is_stored: bool,
    },
    Delete,
}

impl Write {
    pub(crate) fn set(set: &Set<'_>) -> Write {
        let (value, content_type) = (set.value.clone(), set.content_type.clone());
        Write::Put { value, content_type, end: PendingExpiry::Requested(set.ttl), is_stored: false }
    }

    /// Returns the bytes that the buffered value uses. A large value shared with the store counts as 0.
    pub(crate) fn value_len(&self) -> usize {
        match self {
            Write::Put { value, is_stored: true, .. } if value.len() >= SHARED_BYTES => 0,
            Write::Put { value, .. } => value.len(),
            Write::Delete => 0,
        }
    }

    /// Returns the mutation to commit, given the key's live version. Returns `None` for a delete of a missing key.
    pub(crate) fn mutation(&self, alive: Option<Version<'_>>, moment: Moment) -> Option<Mutation<'static>> {
        match self.clone() {
            Write::Put { value, content_type, end, .. } => Some(Mutation::Put {
                value: Cow::Owned(value),
                content_type: content_type.map(Cow::Owned),
                expiry: end.expiry(moment, alive.map(|version| version.record.expiry())),
            }),
            Write::Delete => alive.is_some().then_some(Mutation::Delete(Reason::Asked)),
        }
    }

    /// Converts the write to an equivalent command.
    pub(crate) fn into_command(self, key: Key<'static>, now: Now) -> Command<'static> {
        let Write::Put { value, content_type, end, .. } = self else { return Command::Delete(Delete::new(key)) };
        let ttl = match end {
            PendingExpiry::Requested(ttl) => ttl,
            PendingExpiry::Copied(expiry) => expiry.map_or(Ttl::None, |expiry| Ttl::At(now.wall_ms_at(expiry))),
        };
        Command::Set(Set { content_type, ttl, ..Set::new(key, value) })
    }

    /// Resolves a `Keep` TTL against `before`, the previous pending write of the same key.
    pub(crate) fn after(self, before: Option<&Write>, moment: Moment) -> Write {
        match (self, before) {
            (Write::Put { value, content_type, end, is_stored }, Some(before)) if end.is_kept() => {
                let end = match before {
                    Write::Put { end, .. } if before.is_alive(moment) => *end,
                    // The key was deleted or has expired, so there is no expiry to keep.
                    Write::Put { .. } | Write::Delete => PendingExpiry::Requested(Ttl::Default),
                };
                Write::Put { value, content_type, end, is_stored }
            }
            (write, _) => write,
        }
    }

    /// Returns whether the key has an unexpired value after this write.
    pub(crate) fn is_alive(&self, moment: Moment) -> bool {
        match self {
            // An expiry that is preserved from the existing key cannot have passed, because that key is live.
            Write::Put { end, .. } => end.is_kept() || moment.is_before(end.expiry(moment, None)),
            Write::Delete => false,
        }
    }
}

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

    /// Buffers a write, replacing the key's previous pending write.
    fn buffer_write(&mut self, key: &Key<'_>, write: Write) -> Result<(), Error>;

    /// Returns the transaction's operation counts.
    fn tally(&mut self) -> &mut Tally;

    /// Reads a key, taking pending writes into account.
    fn read(&mut self, key: &Key<'_>) -> Result<Option<Entry>, Error> {
        let moment = self.moment();
        let Some(own) = self.pending_write(key).cloned() else { return self.read_base(key) };
        let Write::Put { value, content_type, end, .. } = own else { return Ok(None) };
        let before = if end.is_kept() { self.read_base(key)?.map(|entry| entry.expiry) } else { None };
        let expiry = end.expiry(moment, before);
        let entry = Entry { value, content_type, expiry, revision: PENDING };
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
pub(crate) fn execute(keys: &mut impl Overlay, store: &Store, command: &Command<'_>) -> Result<Reply, Error> {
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
        Command::Transfer(transfer) => self::transfer(keys, transfer),
        _ => unreachable!("`check_allowed` rejects all other commands"),
    }
}

/// Fails with [`Error::NotInTransaction`] if `command` is not allowed in a read-write transaction.
pub(crate) fn check_allowed(command: &Command<'_>) -> Result<(), Error> {
    let what = match command {
        Command::Get { .. } | Command::Peek { .. } | Command::MultiGet { .. } => return Ok(()),
        Command::Set(_) | Command::MultiSet { .. } | Command::Delete(_) | Command::MultiDelete { .. } => return Ok(()),
        Command::Modify(_) | Command::Transfer(_) => return Ok(()),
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
        Command::Transaction(_) => "cannot nest transactions; add the inner commands to the outer transaction",
    };
    Err(Error::NotInTransaction { what })
}

fn look_all<'c, 'k: 'c>(
    keys: &mut impl Overlay,
    names: impl Iterator<Item = &'c Key<'k>>,
) -> Result<Vec<Option<Entry>>, Error> {
    names.map(|key| keys.read(key)).collect()
}

fn set(keys: &mut impl Overlay, set: &Set<'_>) -> Result<(), Error> {
    keys.write(&set.key, Write::set(set))?;
    keys.tally().sets += 1;
    Ok(())
}

fn delete(keys: &mut impl Overlay, key: &Key<'_>, is_there: bool) -> Result<(), Error> {
    if is_there {
        keys.write(key, Write::Delete)?;
    }
    keys.tally().deletes += 1;
    keys.tally().delete_misses += usize::from(!is_there);
    Ok(())
}

fn multi_get(keys: &mut impl Overlay, store: &Store, names: &[Key<'_>], require_all: bool) -> Result<Reply, Error> {
    let entries = look_all(keys, names.iter())?;
    let found = entries.iter().flatten();
    store.limits.check_answer(found.clone().count(), found.map(|entry| entry.value.len()).sum())?;
    let missing: Vec<usize> = (0..entries.len()).filter(|item| entries[*item].is_none()).collect();
    if require_all && !missing.is_empty() {
        return Err(Error::Missing { missing, total: entries.len() });
    }
    entries.iter().for_each(|entry| keys.tally().get(entry.is_some()));
    Ok(Reply::MultiGot { revision: keys.revision(), entries })
}

fn multi_set(keys: &mut impl Overlay, store: &Store, sets: &[Set<'_>]) -> Result<Reply, Error> {
    let batch = Sets::new(sets)?;
    let before = look_all(keys, batch.keys.iter().copied())?;
    let replaced = batch.replaced(before.iter().map(Option::as_ref), store.epoch)?;
    sets.iter().try_for_each(|set| self::set(keys, set))?;
    Ok(Reply::MultiSet { revision: PENDING, created: sets.len() - replaced, replaced })
}

fn multi_delete(
    keys: &mut impl Overlay,
    store: &Store,
    deletes: &[Delete<'_>],
    require_all: bool,
) -> Result<Reply, Error> {
    let batch = Deletes::new(deletes, require_all)?;
    let before = look_all(keys, batch.keys.iter().copied())?;
    let found = batch.found(before.iter().map(Option::as_ref), store.epoch)?;
    found.iter().try_for_each(|at| keys.write(batch.keys[*at], Write::Delete))?;
    let (deleted, missing) = (found.len(), deletes.len() - found.len());
    keys.tally().deletes += deletes.len();
    keys.tally().delete_misses += missing;
    Ok(Reply::MultiDeleted { revision: keys.revision_after(deleted > 0), deleted, missing })
}

fn modify(keys: &mut impl Overlay, store: &Store, modify: &Modify<'_>) -> Result<Reply, Error> {
    let before = keys.read(&modify.key)?;
    condition::check_one(&modify.condition, before.as_ref(), store.epoch)?;
    let outcome = modify::apply(&modify.rule, before.as_ref().map(CurrentValue::from), keys.moment(), &store.limits)?;
    let write = match outcome {
        Outcome::Unchanged => {
            return Ok(Reply::Modified { revision: keys.revision(), entry: before, changed: false });
        }
        Outcome::Value(value) => {
            let content_type = before.and_then(|entry| entry.content_type);
            Write::Put { value, content_type, end: PendingExpiry::Requested(Ttl::Keep), is_stored: false }
        }
        Outcome::Expiry(_) => {
            let entry = before.expect("only an existing key can get an expiry");
            let Rule::Expire { ttl, .. } = modify.rule else { unreachable!("no other rule changes an expiry") };
            // The write keeps the requested TTL, not the computed expiry, because a TTL counts from the commit, which
            // may be much later.
            let is_stored = !matches!(keys.pending_write(&modify.key), Some(Write::Put { is_stored: false, .. }));
            Write::Put {
                value: entry.value,
                content_type: entry.content_type,
                end: PendingExpiry::Requested(ttl),
                is_stored,
            }
        }
        Outcome::Delete => Write::Delete,
    };
    keys.write(&modify.key, write)?;
    keys.tally().sets += usize::from(!matches!(modify.rule, Rule::Expire { .. }));
    Ok(Reply::Modified { revision: PENDING, entry: keys.read(&modify.key)?, changed: true })
}

fn transfer(keys: &mut impl Overlay, transfer: &Transfer<'_>) -> Result<Reply, Error> {
    let Transfer { from, to, replace, keep } = transfer;
    let source = keys.read(from)?;
    let target_exists = !replace && keys.read(to)?.is_some();
    let outcome = match source {
        None => Transferred::NoSource,
        Some(_) if target_exists => Transferred::TargetExists,
        // Copying or renaming a key to itself changes nothing.
        Some(_) if from == to => Transferred::Done,
        Some(Entry { value, content_type, expiry, .. }) => {
            keys.write(to, Write::Put { value, content_type, end: PendingExpiry::Copied(expiry), is_stored: false })?;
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
