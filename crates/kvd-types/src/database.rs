//! The sixteen key spaces of a store, and sets of them. Knows nothing of how a store keeps them apart.

use std::fmt;
use std::str::FromStr;

/// A key space. The default is database 0, which a client uses unless it names another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Database(u8);

/// The text is not the number of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a database is a number from 0 to {}", Database::COUNT - 1)]
pub struct UnknownDatabase;

impl Database {
    /// Database 0.
    pub const ZERO: Database = Database(0);

    /// How many databases a store has.
    pub const COUNT: usize = 16;

    /// The database with this number, if there is one.
    pub const fn new(number: u8) -> Option<Database> {
        if (number as usize) < Database::COUNT { Some(Database(number)) } else { None }
    }

    /// Its number.
    pub const fn number(self) -> u8 {
        self.0
    }

    /// Its place in an array of [`Database::COUNT`] items.
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// All databases, in order.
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
    /// No database.
    pub const NONE: Databases = Databases(0);

    /// Every database.
    pub const ALL: Databases = Databases(u16::MAX);

    /// These and one more.
    #[must_use]
    pub const fn with(self, database: Database) -> Databases {
        Databases(self.0 | 1 << database.0)
    }

    /// Whether the set has this database.
    pub const fn contains(self, database: Database) -> bool {
        self.0 >> database.0 & 1 == 1
    }

    /// Its databases, in order.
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
