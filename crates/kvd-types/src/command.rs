//! Protocol-independent commands. The protocol layers parse requests into these types, and the engine executes them.

use std::sync::Arc;

use bytes::Bytes;

use crate::{ContentType, Cursor, Database, Databases, Etag, Key, KeyList, Operation, ReplyEncoder, Revision, Ttl};

/// A request to the store. Keys are borrowed from a buffer with lifetime `'a`.
#[derive(Clone, Debug, PartialEq)]
pub enum Command<'a> {
    /// Reads the value of one key.
    Get {
        /// The key.
        key: Key<'a>,
    },
    /// Reads several keys at a single revision.
    MultiGet {
        /// The keys to read, in reply order. Duplicates are allowed.
        keys: Vec<Key<'a>>,
        /// Whether one missing key makes the whole command fail.
        require_all: bool,
    },
    /// Sets the value of one key.
    Set(Set<'a>),
    /// Sets several keys atomically. Duplicate keys are rejected.
    MultiSet {
        /// The writes to apply. Must not be empty.
        sets: Vec<Set<'a>>,
    },
    /// Removes one key.
    Delete(Delete<'a>),
    /// Removes several keys atomically. A repeated key is deleted once and then counted as missing.
    MultiDelete {
        /// The deletes to apply. Must not be empty.
        deletes: Vec<Delete<'a>>,
        /// Whether one missing key makes the whole command fail.
        require_all: bool,
    },
    /// Works like an unconditional `MultiDelete`, but needs no memory for each key. It is not allowed in a transaction.
    DeleteList(KeyList),
    /// Reads a key without updating statistics or the access frequency used for eviction.
    Peek {
        /// The key.
        key: Key<'a>,
    },
    /// Atomically updates a key based on its current value or expiry.
    Modify(Modify<'a>),
    /// Copies or renames a key.
    Transfer(Transfer<'a>),
    /// Executes several commands atomically in one commit.
    Transaction(Transaction<'a>),
    /// Lists one page of keys in index order.
    List(List<'a>),
    /// Lists one page of keys in byte order.
    ListSorted(ListSorted<'a>),
    /// Removes all keys of database 0.
    Clear,
    /// Removes all keys of these databases, in one commit.
    ClearDatabases(Databases),
    /// Reads the value that a key had at a past revision.
    GetAt {
        /// The key.
        key: Key<'a>,
        /// The revision to read at, inclusive.
        revision: Revision,
    },
    /// Lists the retained versions of a key.
    History {
        /// The key.
        key: Key<'a>,
    },
    /// Restores an earlier value of a key.
    Rollback(Rollback<'a>),
    /// Reads or changes the members of collections.
    Operation(Operation<'a>),
}

/// A write of one key. It also replaces the key's content type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The new value.
    pub value: Bytes,
    /// The content type to store. `None` means [`ContentType::DEFAULT`].
    pub content_type: Option<ContentType>,
    /// When the value expires. Only [`Ttl::Keep`] preserves the key's previous expiry.
    pub ttl: Ttl,
    /// The precondition, checked atomically with the write.
    pub condition: Condition,
}

impl<'a> Set<'a> {
    /// Creates an unconditional write with no content type and the store's default TTL.
    pub fn new(key: Key<'a>, value: impl Into<Bytes>) -> Self {
        Set { key, value: value.into(), content_type: None, ttl: Ttl::Default, condition: Condition::Always }
    }
}

/// A deletion of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delete<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The precondition, checked atomically with the delete.
    pub condition: Condition,
}

impl<'a> Delete<'a> {
    /// Creates an unconditional delete of `key`.
    pub fn new(key: Key<'a>) -> Self {
        Delete { key, condition: Condition::Always }
    }
}

/// A request to restore a key's earlier value and content type. An existing key keeps its current expiry. A missing key gets the
/// expiry of the restored version, or the default TTL if that expiry has passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollback<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The revision whose value is restored.
    pub to: Revision,
    /// The precondition, checked atomically with the write.
    pub condition: Condition,
}

/// A precondition that a key must meet for a write to be applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// No precondition.
    #[default]
    Always,
    /// The key has no value.
    Absent,
    /// The key has a value.
    Exists,
    /// The key was last written at this revision.
    Revision(Revision),
    /// The key's current ETag is in this list. ETags from other stores never match.
    AnyOf(Vec<Etag>),
    /// The key is absent, or its current ETag is not in this list.
    NoneOf(Vec<Etag>),
    /// The key's current value has exactly these bytes.
    Value(Bytes),
    /// The key was last written at `revision`, or it is a stream in which only consumer groups or the header have changed since
    /// then. Only the server creates this condition, for WATCH.
    #[doc(hidden)]
    StreamUnchanged {
        /// The revision that was read.
        revision: Revision,
        /// The [fingerprint](crate::ValueRef::stream_fingerprint) of that version.
        fingerprint: u64,
    },
}

/// An atomic read-modify-write of one key. A missing key is treated as an empty value or as 0.
#[derive(Clone, Debug, PartialEq)]
pub struct Modify<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The operation to apply.
    pub rule: Rule,
    /// The precondition, checked atomically with the write.
    pub condition: Condition,
}

/// A read-modify-write operation. It preserves the content type and, except for `Expire`, the expiry. A key that it
/// creates has no content type and the store's default TTL.
#[derive(Clone, Debug, PartialEq)]
pub enum Rule {
    /// Increments a 64-bit decimal integer. The stored value must have no plus sign or leading zeros.
    Increment {
        /// The amount to add.
        by: i64,
    },
    /// Increments a decimal number, which may have a fraction and an exponent.
    IncrementFloat {
        /// The amount to add. Must be finite.
        by: f64,
    },
    /// Increments a decimal number by an amount that an `f64` may not represent exactly.
    IncrementDecimal {
        /// The amount to add, as the text of a finite number with an optional fraction and exponent.
        by: Box<str>,
    },
    /// Appends bytes to the value. A missing key is created even if `bytes` is empty.
    Append {
        /// The bytes to append.
        bytes: Bytes,
    },
    /// Overwrites part of the value, padding it with zeros up to the offset. Does nothing if `bytes` is empty.
    SetRange {
        /// The zero-based offset of the first byte to write.
        offset: usize,
        /// The bytes to write.
        bytes: Bytes,
    },
    /// Sets or removes the key's expiry. Does nothing if the key is missing.
    Expire {
        /// The new expiry. `Keep` changes nothing, and a time in the past deletes the key.
        ttl: Ttl,
        /// The condition that the current expiry must meet.
        only: ExpiryCondition,
    },
}

/// A precondition for changing a key's expiry. In comparisons, a key without an expiry has an infinite TTL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExpiryCondition {
    /// No precondition.
    #[default]
    Always,
    /// The key has no expiry.
    Absent,
    /// The key has an expiry.
    Present,
    /// The new expiry is later than the current expiry.
    Later,
    /// The new expiry is earlier than the current expiry.
    Earlier,
    /// The key has an expiry, and the new expiry is earlier.
    PresentAndEarlier,
}

/// A copy or rename: `to` receives the value, content type and expiry of `from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer<'a> {
    /// The source key.
    pub from: Key<'a>,
    /// The destination key.
    pub to: Key<'a>,
    /// Whether an existing destination key may be overwritten.
    pub replace: bool,
    /// Whether the source key is kept (a copy) or deleted (a rename).
    pub keep: bool,
}

/// Commands that commit atomically at one revision. Each command sees the writes of the earlier commands.
#[derive(Clone, Debug, PartialEq)]
pub struct Transaction<'a> {
    /// The preconditions that must all hold for `commands` to run.
    pub checks: Vec<Check<'a>>,
    /// The commands to run. Lists, clears, history commands and nested transactions are not allowed.
    pub commands: Vec<Command<'a>>,
    /// The commands to run instead if a check fails. If `None`, a failed check rejects the transaction.
    pub otherwise: Option<Vec<Command<'a>>>,
    /// How the transaction handles a failed command.
    pub on_failure: OnFailure,
    /// The receiver of the commands' results. If `None`, the transaction's reply contains them.
    pub encoder: Option<Arc<dyn ReplyEncoder>>,
}

/// A transaction's precondition on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The condition that the key must meet.
    pub condition: Condition,
}

/// How a transaction handles a failed command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFailure {
    /// Aborts the transaction without changing anything.
    #[default]
    Abort,
    /// Runs the remaining commands. The failed command's reply contains the error.
    Continue,
}

/// A request for one page of the keys with a given prefix, in index order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List<'a> {
    /// The prefix that listed keys must start with.
    pub prefix: Key<'a>,
    /// The maximum number of items. A page can be shorter even when more pages follow.
    pub limit: usize,
    /// The cursor returned with the previous page, or `None` for the first page.
    pub cursor: Option<Cursor>,
    /// How much detail to return for each key.
    pub values: ListValues,
}

/// A request for one page of the keys with a given prefix, in byte order. Without an ordered index, the store scans
/// all keys and caches the remaining keys for the following pages.
///
/// Keys that contain the delimiter after the prefix are grouped into one common prefix, which ends with the delimiter.
/// Items and common prefixes are sorted together, and both count toward the limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListSorted<'a> {
    /// The prefix that listed keys must start with.
    pub prefix: Key<'a>,
    /// The separator used to group keys into common prefixes. Must not be empty.
    pub delimiter: Option<Key<'a>>,
    /// The maximum number of items and common prefixes. A page can be shorter even when more pages follow.
    pub limit: usize,
    /// The last item or common prefix of the previous page, or `None` for the first page.
    pub after: Option<Key<'a>>,
    /// The ID of the cached list of remaining keys, as returned with the previous page. If it is `None` or the list is
    /// no longer cached, a store without an ordered index scans all keys again.
    pub rest: Option<u64>,
    /// How much detail to return for each key.
    pub values: ListValues,
}

/// How much detail a listing returns for each key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ListValues {
    /// Only the key.
    None,
    /// Revision, size and content type.
    #[default]
    Meta,
    /// The metadata and the value.
    Full,
}

impl Command<'_> {
    /// Returns the key of a single-key command.
    pub fn single_key(&self) -> Option<&Key<'_>> {
        match self {
            Command::Get { key } | Command::Peek { key } => Some(key),
            Command::Set(set) => Some(&set.key),
            Command::Delete(delete) => Some(&delete.key),
            Command::Modify(modify) => Some(&modify.key),
            Command::GetAt { key, .. } | Command::History { key } => Some(key),
            Command::Rollback(rollback) => Some(&rollback.key),
            Command::Operation(Operation { keys, .. }) if keys.len() == 1 => Some(&keys[0].key),
            _ => None,
        }
    }

    /// Makes the command operate on `database`.
    pub fn select(&mut self, database: Database) {
        let select = |key: &mut Key<'_>| key.select(database);

        match self {
            Command::Get { key }
            | Command::Peek { key }
            | Command::GetAt { key, .. }
            | Command::History { key }
            | Command::Set(Set { key, .. })
            | Command::Delete(Delete { key, .. })
            | Command::Modify(Modify { key, .. })
            | Command::Rollback(Rollback { key, .. })
            | Command::List(List { prefix: key, .. }) => select(key),
            Command::MultiGet { keys, .. } => {
                for key in keys {
                    select(key);
                }
            }
            Command::MultiSet { sets } => {
                for set in sets {
                    select(&mut set.key);
                }
            }
            Command::MultiDelete { deletes, .. } => {
                for delete in deletes {
                    select(&mut delete.key);
                }
            }
            Command::DeleteList(keys) => keys.database = database,
            Command::Transfer(Transfer { from, to, .. }) => {
                select(from);
                select(to);
            }
            Command::Transaction(Transaction { checks, commands, otherwise, .. }) => {
                for check in checks {
                    select(&mut check.key);
                }
                for command in commands.iter_mut().chain(otherwise.iter_mut().flatten()) {
                    command.select(database);
                }
            }
            Command::ListSorted(list) => {
                if let Some(after) = &mut list.after {
                    select(after);
                }
                select(&mut list.prefix);
            }
            Command::Operation(operation) => {
                for operand in &mut operation.keys {
                    select(&mut operand.key);
                }
            }
            Command::Clear if database == Database::ZERO => {}
            Command::Clear | Command::ClearDatabases(_) => *self = Command::ClearDatabases(database.into()),
        }
    }

    /// Copies any borrowed keys so that the command can outlive the request buffer.
    pub fn into_owned(self) -> Command<'static> {
        match self {
            Command::Get { key } => Command::Get { key: key.into_owned() },
            Command::MultiGet { keys, require_all } => {
                Command::MultiGet { keys: keys.into_iter().map(Key::into_owned).collect(), require_all }
            }
            Command::Set(set) => Command::Set(set.into_owned()),
            Command::MultiSet { sets } => Command::MultiSet { sets: sets.into_iter().map(Set::into_owned).collect() },
            Command::Delete(delete) => Command::Delete(delete.into_owned()),
            Command::MultiDelete { deletes, require_all } => {
                Command::MultiDelete { deletes: deletes.into_iter().map(Delete::into_owned).collect(), require_all }
            }
            Command::DeleteList(keys) => Command::DeleteList(keys),
            Command::Peek { key } => Command::Peek { key: key.into_owned() },
            Command::Modify(modify) => Command::Modify(Modify { key: modify.key.into_owned(), ..modify }),
            Command::Transfer(Transfer { from, to, replace, keep }) => {
                Command::Transfer(Transfer { from: from.into_owned(), to: to.into_owned(), replace, keep })
            }
            Command::Transaction(transaction) => Command::Transaction(transaction.into_owned()),
            Command::List(list) => Command::List(List { prefix: list.prefix.into_owned(), ..list }),
            Command::ListSorted(list) => Command::ListSorted(ListSorted {
                prefix: list.prefix.into_owned(),
                delimiter: list.delimiter.map(Key::into_owned),
                after: list.after.map(Key::into_owned),
                ..list
            }),
            Command::Operation(operation) => Command::Operation(operation.into_owned()),
            Command::Clear => Command::Clear,
            Command::ClearDatabases(databases) => Command::ClearDatabases(databases),
            Command::GetAt { key, revision } => Command::GetAt { key: key.into_owned(), revision },
            Command::History { key } => Command::History { key: key.into_owned() },
            Command::Rollback(rollback) => Command::Rollback(Rollback { key: rollback.key.into_owned(), ..rollback }),
        }
    }
}

impl Set<'_> {
    /// Copies the key if it is borrowed.
    pub fn into_owned(self) -> Set<'static> {
        Set { key: self.key.into_owned(), ..self }
    }
}

impl<'a> Transaction<'a> {
    /// Returns `otherwise` if it exists and a check failed, or else `commands`.
    pub fn branch(&self, checks_hold: bool) -> &[Command<'a>] {
        match &self.otherwise {
            Some(otherwise) if !checks_hold => otherwise,
            _ => &self.commands,
        }
    }

    fn into_owned(self) -> Transaction<'static> {
        let check = |check: Check<'_>| Check { key: check.key.into_owned(), condition: check.condition };
        let owned = |commands: Vec<Command<'_>>| commands.into_iter().map(Command::into_owned).collect();
        Transaction {
            checks: self.checks.into_iter().map(check).collect(),
            commands: owned(self.commands),
            otherwise: self.otherwise.map(owned),
            on_failure: self.on_failure,
            encoder: self.encoder,
        }
    }
}

impl Delete<'_> {
    fn into_owned(self) -> Delete<'static> {
        Delete { key: self.key.into_owned(), ..self }
    }
}
