//! A map keyed by database and key, which supports lookups with a borrowed key.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use kvd_types::{Database, Key};

/// Values by key. Each database has its own map, because a lookup by bytes cannot distinguish databases.
pub(crate) struct KeyMap<V>(BTreeMap<Database, BTreeMap<Key<'static>, V>>);

impl<V> KeyMap<V> {
    pub(crate) fn new() -> KeyMap<V> {
        KeyMap(BTreeMap::new())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.values().map(BTreeMap::len).sum()
    }

    pub(crate) fn get(&self, key: &Key<'_>) -> Option<&V> {
        self.0.get(&key.database())?.get(key.as_bytes())
    }

    /// Removes a key, and returns whether it was present.
    pub(crate) fn remove(&mut self, key: &Key<'_>) -> bool {
        self.0.get_mut(&key.database()).is_some_and(|keys| keys.remove(key.as_bytes()).is_some())
    }

    pub(crate) fn entry(&mut self, key: Key<'static>) -> Entry<'_, Key<'static>, V> {
        self.0.entry(key.database()).or_default().entry(key)
    }

    /// Iterates over the entries in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Key<'static>, &V)> {
        self.0.values().flatten()
    }
}
