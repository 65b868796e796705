//! Authorization of commands by key prefix and database.

use crate::{Check, Command, Database, Databases, Key};

/// A client's permissions. The default allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The key prefixes that the client may read.
    pub reads: Vec<Vec<u8>>,
    /// The key prefixes that the client may read and write.
    pub writes: Vec<Vec<u8>>,
    /// Whether the client may do everything, including server administration.
    pub is_admin: bool,
    /// The databases in which `reads` and `writes` apply, or `None` for all databases.
    pub databases: Option<Databases>,
}

/// A part of a command that the client is not permitted to execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forbidden {
    /// Whether the denied access is a write.
    pub is_write: bool,
    /// The part of the command that was denied.
    pub part: Part,
}

/// A part of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The whole command, or its only key.
    Whole,
    /// The item at this position. In a transaction, commands in `otherwise` are numbered after those in `commands`.
    Item(usize),
    /// The check at this position.
    Check(usize),
}

impl Grant {
    /// Returns a grant with all permissions.
    pub fn all() -> Grant {
        Grant { is_admin: true, ..Grant::default() }
    }

    /// Returns whether the prefix permissions apply in `database`.
    pub fn covers(&self, database: Database) -> bool {
        self.is_admin || self.databases.is_none_or(|databases| databases.contains(database))
    }

    /// Returns whether the client may read every key that starts with `prefix`, in the databases to which the grant
    /// applies.
    pub fn reads(&self, prefix: &[u8]) -> bool {
        self.writes(prefix) || self.reads.iter().any(|granted| prefix.starts_with(granted))
    }

    /// Returns whether the client may write every key that starts with `prefix`, in the databases to which the grant
    /// applies.
    pub fn writes(&self, prefix: &[u8]) -> bool {
        self.is_admin || self.writes.iter().any(|granted| prefix.starts_with(granted))
    }

    /// Returns whether the client may read at least some keys.
    pub fn reads_any(&self) -> bool {
        self.is_admin || !self.reads.is_empty() || !self.writes.is_empty()
    }

    /// Returns whether the client may write at least some keys.
    pub fn writes_any(&self) -> bool {
        self.is_admin || !self.writes.is_empty()
    }

    /// Checks that the whole command is permitted.
    ///
    /// # Errors
    /// Returns the first part of the command that is denied.
    pub fn allows(&self, command: &Command<'_>) -> Result<(), Forbidden> {
        let read = |key: &Key<'_>| self.judge(false, key);
        let write = |key: &Key<'_>| self.judge(true, key);

        // No wildcard arm, so that a new command fails to compile until it has a permission check.
        match command {
            Command::Get { key } | Command::Peek { key } | Command::GetAt { key, .. } | Command::History { key } => {
                read(key)
            }
            Command::MultiGet { keys, require_all: _ } => each(keys, read),
            Command::Set(set) => write(&set.key),
            Command::MultiSet { sets } => each(sets, |set| write(&set.key)),
            Command::Delete(delete) => write(&delete.key),
            Command::MultiDelete { deletes, require_all: _ } => each(deletes, |delete| write(&delete.key)),
            Command::DeleteList(keys) => each(keys.iter(), |key| write(&key)),
            Command::Modify(modify) => write(&modify.key),
            Command::Rollback(rollback) => write(&rollback.key),
            Command::Transfer(transfer) => {
                write(&transfer.to)?;
                self.judge(!transfer.keep, &transfer.from)
            }
            Command::Transaction(transaction) => {
                for (index, Check { key, condition: _ }) in transaction.checks.iter().enumerate() {
                    read(key).map_err(|forbidden| Forbidden { part: Part::Check(index), ..forbidden })?;
                }
                each(transaction.commands.iter().chain(transaction.otherwise.iter().flatten()), |command| {
                    self.allows(command)
                })
            }
            Command::Operation(operation) => {
                operation.keys.iter().try_for_each(|operand| self.judge(operand.is_written, &operand.key))
            }
            Command::List(list) => read(&list.prefix),
            Command::ListSorted(list) => read(&list.prefix),
            Command::Clear => write(&Key::empty()),
            Command::ClearDatabases(databases) => {
                databases.iter().try_for_each(|database| write(&Key::empty().in_database(database)))
            }
        }
    }

    fn judge(&self, is_write: bool, key: &Key<'_>) -> Result<(), Forbidden> {
        let bytes = key.as_bytes();
        let is_allowed = self.covers(key.database()) && if is_write { self.writes(bytes) } else { self.reads(bytes) };
        if is_allowed { Ok(()) } else { Err(Forbidden { is_write, part: Part::Whole }) }
    }
}

/// Checks the items in order, and reports the position of the first denied item.
fn each<T>(items: impl IntoIterator<Item = T>, judge: impl Fn(T) -> Result<(), Forbidden>) -> Result<(), Forbidden> {
    items.into_iter().enumerate().try_for_each(|(index, item)| {
        judge(item).map_err(|forbidden| Forbidden { part: Part::Item(index), ..forbidden })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Condition, Delete, List, ListValues, OnFailure, Set, Transaction, Transfer};

    fn grant() -> Grant {
        Grant { reads: vec![b"config/".to_vec()], writes: vec![b"jobs/".to_vec()], ..Grant::default() }
    }

    fn key(name: &str) -> Key<'_> {
        Key::new(name.as_bytes()).unwrap()
    }

    #[test]
    fn permissions_match_key_prefixes() {
        let grant = grant();
        assert!(grant.reads(b"config/a") && grant.reads(b"config/") && grant.reads(b"jobs/1"));
        assert!(!grant.reads(b"config") && !grant.reads(b"") && !grant.reads(b"Config/a"));
        assert!(grant.writes(b"jobs/1") && !grant.writes(b"config/a"));

        assert!(!Grant::default().reads(b"a") && Grant::all().writes(b""));
        let everything = Grant { writes: vec![Vec::new()], ..Grant::default() };
        assert!(everything.writes(b"") && everything.reads(b"a"));
    }

    #[test]
    fn one_forbidden_key_rejects_the_whole_command() {
        let get = |name| Command::Get { key: key(name) };
        let set = |name| Command::Set(Set::new(key(name), "1"));
        let transfer =
            |from, to, keep| Command::Transfer(Transfer { from: key(from), to: key(to), replace: true, keep });
        let list =
            |prefix| Command::List(List { prefix: key(prefix), limit: 1, cursor: None, values: ListValues::None });
        let transaction = |checked, commands, otherwise| {
            let checks = vec![Check { key: key(checked), condition: Condition::Exists }];
            Command::Transaction(Transaction {
                checks,
                commands,
                otherwise,
                on_failure: OnFailure::Abort,
                encoder: None,
            })
        };
        let read = false;
        let write = true;

        for (command, expected) in [
            (get("config/a"), None),
            (get("other"), Some((read, Part::Whole))),
            (set("config/a"), Some((write, Part::Whole))),
            (
                Command::MultiGet { keys: vec![key("jobs/1"), key("x")], require_all: false },
                Some((read, Part::Item(1))),
            ),
            (
                Command::MultiDelete { deletes: vec![Delete::new(key("config/a"))], require_all: false },
                Some((write, Part::Item(0))),
            ),
            (transfer("config/a", "jobs/1", true), None),
            (transfer("config/a", "jobs/1", false), Some((write, Part::Whole))),
            (transfer("jobs/1", "config/a", true), Some((write, Part::Whole))),
            (list("config/"), None),
            (list("conf"), Some((read, Part::Whole))),
            (Command::Clear, Some((write, Part::Whole))),
            (transaction("config/a", vec![set("jobs/1")], Some(vec![get("config/b")])), None),
            (transaction("x", vec![], None), Some((read, Part::Check(0)))),
            (transaction("jobs/1", vec![set("jobs/1")], Some(vec![set("x")])), Some((write, Part::Item(1)))),
        ] {
            let forbidden = grant().allows(&command).err().map(|forbidden| (forbidden.is_write, forbidden.part));
            assert_eq!(forbidden, expected, "{command:?}");
            assert_eq!(Grant::all().allows(&command), Ok(()));
            assert!(Grant::default().allows(&command).is_err(), "{command:?}");
        }
    }
}
