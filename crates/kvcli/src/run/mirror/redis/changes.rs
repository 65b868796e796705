//! The changes that a primary reports. They only name what to copy again, and never carry a value.

use std::fmt::{self, Display, Formatter};

use anyhow::anyhow;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_client::Key;
use kvd_types::Database;

use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::run::mirror::Stopped;
use crate::run::mirror::records::Name;

/// The size at which changes are queued although more have already arrived.
pub(super) const CHANGES_BYTES: usize = 64 << 10;

/// A line of the queue.
pub(super) enum Change {
    Key(Name),
    /// The database has lost its keys.
    Flushed(u8),
    /// Any key of the database can have changed.
    Replaced(u8),
}

impl Change {
    pub(super) fn of_key(database: u64, key: &[u8]) -> Result<Change, Stopped> {
        let name = Name { db: require_supported(database)?, key: key.to_vec() };
        stored_key(&name)?;
        Ok(Change::Key(name))
    }

    pub(super) fn parse(line: &str) -> Option<Change> {
        let (database, rest) = line.split_once(' ')?;
        let db = database.parse().ok()?;
        Some(match rest {
            "-" => Change::Flushed(db),
            "*" => Change::Replaced(db),
            key => Change::Key(Name { db, key: STANDARD.decode(key).ok()? }),
        })
    }
}

impl Display for Change {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Change::Key(name) => write!(f, "{} {}", name.db, STANDARD.encode(&name.key)),
            Change::Flushed(db) => write!(f, "{db} -"),
            Change::Replaced(db) => write!(f, "{db} *"),
        }
    }
}

/// Returns a database's number if kvd has that database.
pub(super) fn supported(database: u64) -> Option<u8> {
    u8::try_from(database).ok().filter(|number| Database::new(*number).is_some())
}

pub(super) fn require_supported(database: u64) -> Result<u8, Stopped> {
    supported(database).ok_or_else(|| {
        let error = anyhow!("the Redis server has written to database {database}, but kvd has only 0 to 15");
        let advice = "move the keys of that database with MOVE or SWAPDB, and repeat the command";
        Stopped::Permanently(Failure::new(Exit::BadFile, error).hint(advice))
    })
}

/// Returns the key under which kvd stores `name`.
pub(super) fn stored_key(name: &Name) -> Result<Key<'static>, Stopped> {
    let key = Key::new(name.key.clone()).map_err(|error| {
        let error = anyhow!("kvd cannot store the key that starts with `{}`: {error}", escape(&name.key[..64]));
        Stopped::Permanently(Failure::new(Exit::Limit, error).hint("delete or rename that key, and repeat the command"))
    })?;
    Ok(key.in_database(Database::new(name.db).expect("the database number is valid")))
}
