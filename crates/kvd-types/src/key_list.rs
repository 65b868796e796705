//! A list of keys that shares the memory of the request that names them.

use std::fmt;
use std::sync::Arc;

use crate::{Database, Key, KeyTooLong};

/// The owner of the bytes of a [`KeyList`]. Its methods must always return the same results.
pub trait KeyNames: Send + Sync {
    /// Returns the number of names.
    fn count(&self) -> usize;

    /// Returns the name at `index`.
    fn name(&self, index: usize) -> &[u8];
}

/// Keys of one database. Unlike a `Vec<Key<'static>>`, the list needs no memory of its own for each key.
#[derive(Clone)]
pub struct KeyList {
    pub(crate) database: Database,
    names: Arc<dyn KeyNames>,
}

impl KeyList {
    /// Creates the list of `names` in `database`.
    ///
    /// # Errors
    /// Returns [`KeyTooLong`] for the first name that cannot be a key.
    pub fn new(database: Database, names: Arc<dyn KeyNames>) -> Result<KeyList, KeyTooLong> {
        for index in 0..names.count() {
            Key::new(names.name(index))?;
        }
        Ok(KeyList { database, names })
    }

    /// Returns the database of all keys.
    pub fn database(&self) -> Database {
        self.database
    }

    /// Returns the number of keys, including repeated ones.
    pub fn len(&self) -> usize {
        self.names.count()
    }

    /// Returns whether the list has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the bytes of the key at `index`.
    pub fn name(&self, index: usize) -> &[u8] {
        self.names.name(index)
    }

    /// Returns the keys in order.
    ///
    /// # Panics
    /// Panics if a name has changed since the list was created.
    pub fn iter(&self) -> impl Iterator<Item = Key<'_>> {
        let key = move |index| Key::new(self.name(index)).expect("`new` has checked each name");
        (0..self.len()).map(move |index| key(index).in_database(self.database))
    }
}

impl PartialEq for KeyList {
    fn eq(&self, other: &KeyList) -> bool {
        self.iter().eq(other.iter())
    }
}

impl fmt::Debug for KeyList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
