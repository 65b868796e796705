//! Parses and formats the `db` query parameter, which selects a database.

use std::fmt;
use std::str::FromStr;

use kvd_types::{Command, Database, Databases, Key, UnknownDatabase};

use super::code::BAD_QUERY;
use super::problem::Problem;
use super::query::{Query, digits};

pub(super) const FIELD: &str = "db";

/// The meaning of the `db` query parameter on a route.
#[derive(Clone, Copy)]
pub(super) enum DbField {
    /// The database of the request's keys.
    Keys,
    /// The database to which a new transaction is restricted.
    Begin,
    /// The database to export, or `all`.
    Export,
    /// The database that receives all imported items.
    Import,
}

/// The value of the `db` query parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    One(Database),
    /// All databases. Only export and import accept this value.
    All,
}

impl FromStr for Selection {
    type Err = UnknownDatabase;

    fn from_str(text: &str) -> Result<Selection, UnknownDatabase> {
        match text {
            "all" => Ok(Selection::All),
            _ => digits(text.as_bytes()).and_then(Database::new).map(Selection::One).ok_or(UnknownDatabase),
        }
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Selection::One(database) => database.fmt(f),
            Selection::All => f.write_str("all"),
        }
    }
}

impl Selection {
    pub fn one(self) -> Option<Database> {
        match self {
            Selection::One(database) => Some(database),
            Selection::All => None,
        }
    }
}

impl Query<'_> {
    /// Removes and parses the `db` parameter, if the route accepts it.
    #[inline]
    pub(super) fn take_selection(&mut self, field: Option<DbField>) -> Result<Option<Selection>, Problem> {
        let Some(text) = field.and_then(|_| self.take(FIELD)) else { return Ok(None) };

        let takes_all = matches!(field, Some(DbField::Export | DbField::Import));
        let hint = match str::from_utf8(&text).unwrap_or_default().parse() {
            Ok(Selection::All) if !takes_all => "; only export and import accept `all`",
            Ok(selection) => return Ok(Some(selection)),
            Err(UnknownDatabase) if takes_all => ", or `all`",
            Err(UnknownDatabase) => "",
        };
        Err(Problem::new(BAD_QUERY, format!("`{FIELD}`: {UnknownDatabase}{hint}")))
    }
}

/// Returns the `db` field of a response, which is omitted for database 0.
pub(super) fn shown(database: Database) -> Option<u8> {
    (database != Database::ZERO).then_some(database.number())
}

/// Returns the databases that a command reads or writes.
pub fn of_command(command: &Command<'_>) -> Databases {
    match command {
        Command::MultiGet { keys, .. } => keys.iter().map(Key::database).collect(),
        Command::MultiSet { sets } => sets.iter().map(|set| set.key.database()).collect(),
        Command::MultiDelete { deletes, .. } => deletes.iter().map(|delete| delete.key.database()).collect(),
        Command::DeleteList(keys) => keys.database().into(),
        Command::Transfer(transfer) => Databases::from(transfer.from.database()).with(transfer.to.database()),
        Command::Transaction(transaction) => {
            let commands = transaction.commands.iter().chain(transaction.otherwise.iter().flatten());
            let checked = transaction.checks.iter().map(|check| check.key.database());
            commands.flat_map(|command| of_command(command).iter()).chain(checked).collect()
        }
        Command::List(list) => list.prefix.database().into(),
        Command::ListSorted(list) => list.prefix.database().into(),
        Command::Clear => Database::ZERO.into(),
        Command::ClearDatabases(databases) => *databases,
        single_key_command => single_key_command.single_key().map(Key::database).into_iter().collect(),
    }
}

impl Problem {
    /// Returns the 400 error for a request to database `other` in a transaction that is restricted to `database`.
    pub fn other_database(database: Database, other: Database) -> Problem {
        let detail = format!(
            "the transaction was opened for database {database}, but this request is for database {other}: select \
             database {database} in every request of the transaction"
        );
        Problem::new(BAD_QUERY, detail)
    }
}
