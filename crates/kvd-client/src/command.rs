//! The public form of the commands that a [`Txn`](crate::Txn) can contain.
//!
//! Programs match on [`Command`] exhaustively, so it must never gain a variant. The server's own command type can.

use kvd_types::{
    Check, Database, Databases, Delete, Key, List, ListSorted, Modify, OnFailure, Revision, Rollback, Set, Transfer,
};

/// A request to the store. A transaction can contain `Get`, `Set`, `Delete` and `Modify`.
#[derive(Clone, Debug, PartialEq)]
pub enum Command<'a> {
    /// Reads the value of one key.
    Get {
        /// The key.
        key: Key<'a>,
    },
    /// Reads several keys at a single revision.
    MultiGet {
        /// The keys to read, in reply order.
        keys: Vec<Key<'a>>,
        /// Whether one missing key makes the whole command fail.
        require_all: bool,
    },
    /// Sets the value of one key.
    Set(Set<'a>),
    /// Sets several keys atomically.
    MultiSet {
        /// The writes to apply.
        sets: Vec<Set<'a>>,
    },
    /// Removes one key.
    Delete(Delete<'a>),
    /// Removes several keys atomically.
    MultiDelete {
        /// The deletes to apply.
        deletes: Vec<Delete<'a>>,
        /// Whether one missing key makes the whole command fail.
        require_all: bool,
    },
    /// Reads a key without updating statistics.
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
    /// Removes all keys of these databases.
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
}

/// Commands that commit atomically at one revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Transaction<'a> {
    /// The preconditions that must all hold for `commands` to run.
    pub checks: Vec<Check<'a>>,
    /// The commands to run.
    pub commands: Vec<Command<'a>>,
    /// The commands to run instead if a check fails.
    pub otherwise: Option<Vec<Command<'a>>>,
    /// How the transaction handles a failed command.
    pub on_failure: OnFailure,
}

impl<'a> Transaction<'a> {
    /// Returns `otherwise` if it exists and a check failed, or else `commands`.
    pub fn branch(&self, checks_hold: bool) -> &[Command<'a>] {
        match &self.otherwise {
            Some(otherwise) if !checks_hold => otherwise,
            _ => &self.commands,
        }
    }
}

/// Converts between the two command types, whose variants have the same names. `$fields` are further fields of a transaction,
/// and `$rest` are further match arms.
macro_rules! convert {
    ($command:expr, $from:ident => $to:ident, $transaction:ident { $($fields:tt)* }, $convert:expr, $($rest:tt)*) => {
        match $command {
            $from::Get { key } => $to::Get { key },
            $from::MultiGet { keys, require_all } => $to::MultiGet { keys, require_all },
            $from::Set(set) => $to::Set(set),
            $from::MultiSet { sets } => $to::MultiSet { sets },
            $from::Delete(delete) => $to::Delete(delete),
            $from::MultiDelete { deletes, require_all } => $to::MultiDelete { deletes, require_all },
            $from::Peek { key } => $to::Peek { key },
            $from::Modify(modify) => $to::Modify(modify),
            $from::Transfer(transfer) => $to::Transfer(transfer),
            $from::Transaction(transaction) => $to::Transaction($transaction {
                checks: transaction.checks,
                commands: transaction.commands.into_iter().map($convert).collect(),
                otherwise: transaction.otherwise.map(|commands| commands.into_iter().map($convert).collect()),
                on_failure: transaction.on_failure,
                $($fields)*
            }),
            $from::List(list) => $to::List(list),
            $from::ListSorted(list) => $to::ListSorted(list),
            $from::Clear => $to::Clear,
            $from::ClearDatabases(databases) => $to::ClearDatabases(databases),
            $from::GetAt { key, revision } => $to::GetAt { key, revision },
            $from::History { key } => $to::History { key },
            $from::Rollback(rollback) => $to::Rollback(rollback),
            $($rest)*
        }
    };
}

type Internal<'a> = kvd_types::Command<'a>;
type InternalTransaction<'a> = kvd_types::Transaction<'a>;

impl<'a> Command<'a> {
    pub(crate) fn into_internal(self) -> Internal<'a> {
        convert!(self, Command => Internal, InternalTransaction { encoder: None }, Command::into_internal,)
    }

    /// Reverses [`into_internal`](Command::into_internal).
    fn from_internal(command: Internal<'a>) -> Command<'a> {
        convert!(command, Internal => Command, Transaction {}, Command::from_internal,
            Internal::Operation(_) | Internal::DeleteList(_) => unreachable!("no public command converts to this one"),)
    }

    /// Returns the key of a single-key command.
    pub fn single_key(&self) -> Option<&Key<'_>> {
        match self {
            Command::Get { key }
            | Command::Peek { key }
            | Command::GetAt { key, .. }
            | Command::History { key }
            | Command::Set(Set { key, .. })
            | Command::Delete(Delete { key, .. })
            | Command::Modify(Modify { key, .. })
            | Command::Rollback(Rollback { key, .. }) => Some(key),
            _ => None,
        }
    }

    /// Calls `visit` for each key that the command names. Lists and clears name no keys.
    pub fn each_key<'c>(&'c self, visit: &mut impl FnMut(&'c Key<'a>)) {
        match self {
            Command::Get { key }
            | Command::Peek { key }
            | Command::GetAt { key, .. }
            | Command::History { key }
            | Command::Set(Set { key, .. })
            | Command::Delete(Delete { key, .. })
            | Command::Modify(Modify { key, .. })
            | Command::Rollback(Rollback { key, .. }) => visit(key),
            Command::MultiGet { keys, .. } => {
                for key in keys {
                    visit(key);
                }
            }
            Command::MultiSet { sets } => {
                for set in sets {
                    visit(&set.key);
                }
            }
            Command::MultiDelete { deletes, .. } => {
                for delete in deletes {
                    visit(&delete.key);
                }
            }
            Command::Transfer(Transfer { from, to, .. }) => {
                visit(from);
                visit(to);
            }
            Command::Transaction(Transaction { checks, commands, otherwise, .. }) => {
                for check in checks {
                    visit(&check.key);
                }
                for command in commands.iter().chain(otherwise.iter().flatten()) {
                    command.each_key(visit);
                }
            }
            Command::List(_) | Command::ListSorted(_) | Command::Clear | Command::ClearDatabases(_) => {}
        }
    }

    /// Makes the command operate on `database`.
    pub fn select(&mut self, database: Database) {
        let mut command = std::mem::replace(self, Command::Clear).into_internal();
        command.select(database);
        *self = Command::from_internal(command);
    }

    /// Copies any borrowed keys.
    pub fn into_owned(self) -> Command<'static> {
        Command::from_internal(self.into_internal().into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selecting_a_database_keeps_the_command() {
        let key = Key::new(&b"k"[..]).unwrap();
        let database = Database::new(3).unwrap();
        let nested = |key: Key<'static>| {
            let commands = vec![Command::Set(Set::new(key.clone(), "v"))];
            let otherwise = Some(vec![Command::Get { key }]);
            Command::Transaction(Transaction { checks: Vec::new(), commands, otherwise, on_failure: OnFailure::Abort })
        };

        let mut command = nested(key.clone());
        command.select(database);
        assert_eq!(command.into_owned(), nested(key.in_database(database)));
    }
}
