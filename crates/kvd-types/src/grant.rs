//! What a client may do with keys, told by how the keys begin. Knows nothing of how a client says who it is.

use crate::{Check, Command, Database, Databases, Key};

/// The rights of a client. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// Keys that begin with one of these may be read.
    pub reads: Vec<Vec<u8>>,
    /// Keys that begin with one of these may be read and written.
    pub writes: Vec<Vec<u8>>,
    /// Everything is allowed, control of the server too.
    pub is_admin: bool,
    /// The databases in which `reads` and `writes` apply; none for all.
    pub databases: Option<Databases>,
}

/// A part of a command that a grant does not cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forbidden {
    /// Whether it is a write.
    pub is_write: bool,
    /// Where in the command it is.
    pub part: Part,
}

/// A part of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The command itself, or its one key.
    Whole,
    /// The item at this position. Of a transaction `otherwise` counts on after `commands`.
    Item(usize),
    /// The check at this position.
    Check(usize),
}

impl Grant {
    /// Every right.
    pub fn all() -> Grant {
        Grant { is_admin: true, ..Grant::default() }
    }

    /// Whether the rights by prefix apply in this database.
    pub fn covers(&self, database: Database) -> bool {
        self.is_admin || self.databases.is_none_or(|databases| databases.contains(database))
    }

    /// Whether the key may be read in a covered database; or, of a prefix, every key that begins with it.
    pub fn reads(&self, prefix: &[u8]) -> bool {
        self.writes(prefix) || self.reads.iter().any(|granted| prefix.starts_with(granted))
    }

    /// The same for writing.
    pub fn writes(&self, prefix: &[u8]) -> bool {
        self.is_admin || self.writes.iter().any(|granted| prefix.starts_with(granted))
    }

    /// Whether there are keys that may be read.
    pub fn reads_any(&self) -> bool {
        self.is_admin || !self.reads.is_empty() || !self.writes.is_empty()
    }

    /// Whether there are keys that may be written.
    pub fn writes_any(&self) -> bool {
        self.is_admin || !self.writes.is_empty()
    }

    /// Whether all of a command is covered.
    ///
    /// # Errors
    /// The first part that is not.
    pub fn allows(&self, command: &Command<'_>) -> Result<(), Forbidden> {
        let read = |key: &Key<'_>| self.judge(false, key);
        let write = |key: &Key<'_>| self.judge(true, key);
        // Without a wildcard: a new command does not compile before it has an arm here.
        match command {
            Command::Get { key } | Command::Peek { key } | Command::GetAt { key, .. } | Command::History { key } => {
                read(key)
            }
            Command::MultiGet { keys, require_all: _ } => each(keys, read),
            Command::Set(set) => write(&set.key),
            Command::MultiSet { sets } => each(sets, |set| write(&set.key)),
            Command::Delete(delete) => write(&delete.key),
            Command::MultiDelete { deletes, require_all: _ } => each(deletes, |delete| write(&delete.key)),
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
                each(transaction.commands.iter().chain(transaction.otherwise.iter().flatten()), |one| self.allows(one))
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

/// Judges items in order, and names the first that is not covered by its position.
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
    fn rights_are_told_by_how_a_key_begins() {
        let grant = grant();
        assert!(grant.reads(b"config/a") && grant.reads(b"config/") && grant.reads(b"jobs/1"));
        assert!(!grant.reads(b"config") && !grant.reads(b"") && !grant.reads(b"Config/a"));
        assert!(grant.writes(b"jobs/1") && !grant.writes(b"config/a"));
        assert!(!Grant::default().reads(b"a") && Grant::all().writes(b""));
        let everything = Grant { writes: vec![Vec::new()], ..Grant::default() };
        assert!(everything.writes(b"") && everything.reads(b"a"));
    }

    #[test]
    fn one_key_outside_of_the_grant_refuses_a_whole_command() {
        let get = |name| Command::Get { key: key(name) };
        let set = |name| Command::Set(Set::new(key(name), "1"));
        let transfer =
            |from, to, keep| Command::Transfer(Transfer { from: key(from), to: key(to), replace: true, keep });
        let list =
            |prefix| Command::List(List { prefix: key(prefix), limit: 1, cursor: None, values: ListValues::None });
        let transaction = |checked, commands, otherwise| {
            let checks = vec![Check { key: key(checked), condition: Condition::Exists }];
            Command::Transaction(Transaction { checks, commands, otherwise, on_failure: OnFailure::Abort })
        };
        let (read, write) = (false, true);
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
