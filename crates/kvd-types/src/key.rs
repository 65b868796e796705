//! A key: any string of bytes up to [`KEY_BYTES_CEILING`], in one database. Never normalised, never case-folded.
//! Knows nothing of how a key is written in a URL, a JSON body or a command line.

use std::borrow::{Borrow, Cow};
use std::fmt;
use std::hash::{Hash, Hasher};

use crate::{Database, KEY_BYTES_CEILING};

/// A key, borrowed from the request that named it or owned.
///
/// A get borrows its key from the connection's buffer, so that looking a key up allocates nothing.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key<'a> {
    /// First, so that keys are ordered by it first.
    database: Database,
    bytes: Cow<'a, [u8]>,
}

/// The bytes offered as a key are more than [`KEY_BYTES_CEILING`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a key has at most {KEY_BYTES_CEILING} bytes, this one has {actual}")]
pub struct KeyTooLong {
    /// Length of what was offered, in bytes.
    pub actual: usize,
}

impl<'a> Key<'a> {
    /// Takes `bytes` as a key of database 0; the empty string is a key like any other.
    ///
    /// # Errors
    /// [`KeyTooLong`] above [`KEY_BYTES_CEILING`].
    pub fn new(bytes: impl Into<Cow<'a, [u8]>>) -> Result<Self, KeyTooLong> {
        let bytes = bytes.into();
        if bytes.len() > KEY_BYTES_CEILING {
            return Err(KeyTooLong { actual: bytes.len() });
        }
        Ok(Key { database: Database::ZERO, bytes })
    }

    /// The empty key.
    pub const fn empty() -> Self {
        Key { database: Database::ZERO, bytes: Cow::Borrowed(&[]) }
    }

    /// The key with the same bytes in this database.
    #[must_use]
    pub fn in_database(mut self, database: Database) -> Self {
        self.select(database);
        self
    }

    pub(crate) fn select(&mut self, database: Database) {
        self.database = database;
    }

    /// The database that it is in.
    pub fn database(&self) -> Database {
        self.database
    }

    /// The key's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The key as text, if it is UTF-8.
    pub fn as_text(&self) -> Option<&str> {
        std::str::from_utf8(&self.bytes).ok()
    }

    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether this is the empty key.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The same key, borrowed from this one.
    pub fn borrow(&self) -> Key<'_> {
        Key { database: self.database, bytes: Cow::Borrowed(&self.bytes) }
    }

    /// The same key, owning its bytes.
    pub fn into_owned(self) -> Key<'static> {
        Key { database: self.database, bytes: Cow::Owned(self.bytes.into_owned()) }
    }
}

impl fmt::Debug for Key<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.bytes.escape_ascii())?;
        if self.database == Database::ZERO { Ok(()) } else { write!(f, " of database {}", self.database) }
    }
}

impl Hash for Key<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bytes.hash(state);
    }
}

/// In a map whose keys are all of one database, a key is found by its bytes: they are ordered and hashed alike.
impl Borrow<[u8]> for Key<'_> {
    fn borrow(&self) -> &[u8] {
        &self.bytes
    }
}

impl AsRef<[u8]> for Key<'_> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ceiling_is_inclusive() {
        assert_eq!(Key::new(vec![b'k'; KEY_BYTES_CEILING]).unwrap().len(), KEY_BYTES_CEILING);
        assert_eq!(Key::new(vec![b'k'; KEY_BYTES_CEILING + 1]), Err(KeyTooLong { actual: KEY_BYTES_CEILING + 1 }));
    }
}
