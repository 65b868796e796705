//! Keys: arbitrary byte strings of up to [`KEY_BYTES_CEILING`] bytes within a database. Keys are never normalized or
//! case-folded.

use std::borrow::{Borrow, Cow};
use std::fmt;
use std::hash::{Hash, Hasher};

use crate::Database;

/// Longest key that any configuration allows, in bytes. Enforced by [`Key::new`].
pub const KEY_BYTES_CEILING: usize = 65_536;

/// A key, either owned or borrowed from a request.
///
/// Borrowing from the connection's buffer lets a lookup run without allocating.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key<'a> {
    /// Declared first so that the derived ordering compares databases first.
    database: Database,
    bytes: Cow<'a, [u8]>,
}

/// The error returned for a key longer than [`KEY_BYTES_CEILING`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a key may have at most {KEY_BYTES_CEILING} bytes, found {actual}")]
pub struct KeyTooLong {
    /// The length of the rejected key, in bytes.
    pub actual: usize,
}

impl<'a> Key<'a> {
    /// Creates a key in database 0. The empty string is a valid key.
    ///
    /// # Errors
    /// Returns [`KeyTooLong`] if `bytes` is longer than [`KEY_BYTES_CEILING`].
    pub fn new(bytes: impl Into<Cow<'a, [u8]>>) -> Result<Self, KeyTooLong> {
        let bytes = bytes.into();
        if bytes.len() > KEY_BYTES_CEILING {
            return Err(KeyTooLong { actual: bytes.len() });
        }
        Ok(Key { database: Database::ZERO, bytes })
    }

    /// Returns the empty key.
    pub const fn empty() -> Self {
        Key { database: Database::ZERO, bytes: Cow::Borrowed(&[]) }
    }

    /// Returns the key with the same bytes in `database`.
    #[must_use]
    pub fn in_database(mut self, database: Database) -> Self {
        self.select(database);
        self
    }

    pub(crate) fn select(&mut self, database: Database) {
        self.database = database;
    }

    /// Returns the key's database.
    pub fn database(&self) -> Database {
        self.database
    }

    /// Returns the key's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the key as text if it is valid UTF-8.
    pub fn as_text(&self) -> Option<&str> {
        std::str::from_utf8(&self.bytes).ok()
    }

    /// Returns the key's length in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns whether this is the empty key.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns a key that borrows this key's bytes.
    pub fn borrow(&self) -> Key<'_> {
        Key { database: self.database, bytes: Cow::Borrowed(&self.bytes) }
    }

    /// Copies the bytes if they are borrowed.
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

/// Allows map lookups by bytes. This is valid only if all keys in the map belong to one database, because only then are
/// keys ordered like their bytes.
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
    fn maximum_key_length_is_inclusive() {
        assert_eq!(Key::new(vec![b'k'; KEY_BYTES_CEILING]).unwrap().len(), KEY_BYTES_CEILING);
        assert_eq!(Key::new(vec![b'k'; KEY_BYTES_CEILING + 1]), Err(KeyTooLong { actual: KEY_BYTES_CEILING + 1 }));
    }
}
