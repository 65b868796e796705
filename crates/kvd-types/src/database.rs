//! The 16 databases (key spaces) of a store, and sets of databases.

use std::fmt;
use std::str::FromStr;

/// One of a store's numbered key spaces. The default is database 0, which a client uses unless it selects another
/// database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Database(u8);

/// The error returned when parsing an invalid database number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a database is a number from 0 to {}", Database::COUNT - 1)]
pub struct UnknownDatabase;

impl Database {
    /// Database 0.
    pub const ZERO: Database = Database(0);

    /// The number of databases in a store.
    pub const COUNT: usize = 16;

    /// Returns the database with this number, or `None` if the number is out of range.
    pub const fn new(number: u8) -> Option<Database> {
        if (number as usize) < Database::COUNT { Some(Database(number)) } else { None }
    }

    /// Returns the database number.
    pub const fn number(self) -> u8 {
        self.0
    }

    /// Returns the database number as an index into an array of [`Database::COUNT`] items.
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// Returns all databases in ascending order.
    pub fn all() -> impl Iterator<Item = Database> + Clone {
        (0..Database::COUNT as u8).map(Database)
    }
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Database {
    type Err = UnknownDatabase;

    fn from_str(text: &str) -> Result<Database, UnknownDatabase> {
        text.parse().ok().and_then(Database::new).ok_or(UnknownDatabase)
    }
}

/// A set of databases. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Databases(u16);

impl Databases {
    /// The empty set.
    pub const NONE: Databases = Databases(0);

    /// The set of all databases.
    pub const ALL: Databases = Databases(u16::MAX);

    /// Returns this set with `database` added.
    #[must_use]
    pub const fn with(self, database: Database) -> Databases {
        Databases(self.0 | 1 << database.0)
    }

    /// Returns whether the set contains `database`.
    pub const fn contains(self, database: Database) -> bool {
        self.0 >> database.0 & 1 == 1
    }

    /// Returns the databases of the set in ascending order.
    pub fn iter(self) -> impl Iterator<Item = Database> + Clone {
        Database::all().filter(move |database| self.contains(*database))
    }
}

impl From<Database> for Databases {
    fn from(database: Database) -> Databases {
        Databases::NONE.with(database)
    }
}

impl FromIterator<Database> for Databases {
    fn from_iter<I: IntoIterator<Item = Database>>(databases: I) -> Databases {
        databases.into_iter().fold(Databases::NONE, Databases::with)
    }
}
