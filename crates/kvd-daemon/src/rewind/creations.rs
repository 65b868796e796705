//! Remembers when recent keys were created, in bounded memory. The journal does not distinguish a new key from an
//! overwritten key.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use kvd_types::{Database, Key};

/// The creation of a key that still exists.
#[derive(Clone, Copy)]
struct Creation {
    position: u64,
    expires_at_ms: u64,
}

/// The creation positions of one store's keys. An answer can be later than the true position, but never earlier.
pub(super) struct Creations {
    hasher: RandomState,
    /// The keys that were written most recently, by their hash.
    recent: HashMap<u64, Creation>,
    /// The previous generation of `recent`.
    older: HashMap<u64, Creation>,
    generation_keys_max: usize,
    /// A position at or before which every key that is in neither map was created.
    forgotten: u64,
    /// For each database, the positions of its last clear and of its newest key.
    cleared: [u64; Database::COUNT],
    newest: [u64; Database::COUNT],
}

impl Creations {
    pub(super) fn new(keys_max: usize) -> Creations {
        Creations {
            hasher: RandomState::new(),
            recent: HashMap::new(),
            older: HashMap::new(),
            generation_keys_max: keys_max / 2,
            forgotten: 0,
            cleared: [0; Database::COUNT],
            newest: [0; Database::COUNT],
        }
    }

    /// Records a write, where `at` is its position and time. `is_edit` says that the write changes an existing value. Any
    /// other write counts as the key's creation, unless the key is known to exist.
    pub(super) fn write(&mut self, key: &Key<'_>, is_edit: bool, expires_at_ms: Option<u64>, at: (u64, u64)) {
        let (now, now_ms) = at;
        let database = key.database().index();
        let hash = self.hash(key);

        let position = match self.take(hash) {
            Some(known) if is_edit || known.position > self.cleared[database] && known.expires_at_ms > now_ms => {
                known.position
            }
            None if is_edit => self.forgotten,
            _ => now,
        };
        self.newest[database] = self.newest[database].max(position);

        if self.recent.len() >= self.generation_keys_max {
            self.forgotten = self.older.values().map(|creation| creation.position).fold(self.forgotten, u64::max);
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(hash, Creation { position, expires_at_ms: expires_at_ms.unwrap_or(u64::MAX) });
    }

    /// Records the removal of a key, and returns the position of its creation.
    pub(super) fn remove(&mut self, key: &Key<'_>) -> u64 {
        self.take(self.hash(key)).map_or(self.forgotten, |creation| creation.position)
    }

    /// Records a clear at the position `now`, and returns the position at which the database's newest key was created.
    pub(super) fn clear(&mut self, database: Database, now: u64) -> u64 {
        self.cleared[database.index()] = now;
        std::mem::take(&mut self.newest[database.index()])
    }

    fn hash(&self, key: &Key<'_>) -> u64 {
        self.hasher.hash_one((key.database().index(), key.as_bytes()))
    }

    fn take(&mut self, hash: u64) -> Option<Creation> {
        self.recent.remove(&hash).or_else(|| self.older.remove(&hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: impl ToString) -> Key<'static> {
        Key::new(name.to_string().into_bytes()).unwrap()
    }

    #[test]
    fn overwriting_creates_only_a_key_that_has_expired_or_was_cleared() {
        let mut creations = Creations::new(100);
        for (name, expires_at_ms) in [("kept", None), ("expired", Some(5))] {
            creations.write(&key(name), false, expires_at_ms, (1, 0));
            creations.write(&key(name), false, None, (2, 10));
        }
        assert_eq!([creations.remove(&key("kept")), creations.remove(&key("expired"))], [1, 2]);

        creations.write(&key("cleared"), false, None, (3, 10));
        assert_eq!(creations.clear(key("cleared").database(), 4), 3);
        creations.write(&key("cleared"), false, None, (5, 10));
        assert_eq!(creations.remove(&key("cleared")), 5);
    }

    #[test]
    fn forgotten_keys_are_never_dated_too_early() {
        let mut creations = Creations::new(10);
        for position in 1..=100 {
            creations.write(&key(position), false, None, (position, 0));
            assert!(creations.recent.len() + creations.older.len() <= 10);
        }

        for position in 1..=100 {
            assert_eq!(creations.remove(&key(position)), position.max(90));
        }
    }
}
