//! The read set, write set and undo log of an optimistic transaction.

use std::hash::Hasher;

use bytes::Bytes;
use hashbrown::HashTable;
use kvd_types::{Entry, Key};
use siphasher::sip::SipHasher13;

use crate::index::SHARED_BYTES;
use crate::txn::write::Write;

/// The number of keys that are found by linear search. Most transactions use one or two keys and need no map.
const FEW: usize = 8;

/// The number of keys for which memory stays allocated between transactions.
const REUSED_KEYS_MAX: usize = 1024;

/// An optimistic transaction's state for one key.
pub(super) struct TrackedKey {
    pub(super) key: Key<'static>,
    /// The entry that was read from the store.
    pub(super) base: Option<Entry>,
    /// The latest pending write.
    pub(super) write: Option<Write>,
    /// Whether the undo log already holds this key's pending write as of the savepoint.
    is_saved: bool,
    /// Whether the value in `base` was dropped because the transaction deletes the key.
    pub(super) lacks_value: bool,
}

/// The distinct keys used by an optimistic transaction.
pub(super) struct Keys {
    all: Vec<TrackedKey>,
    /// The hash and the index in `all` of each key after the first `FEW`.
    indexes: HashTable<(u64, usize)>,
    /// A secretly keyed hasher, so that clients cannot choose keys that collide.
    hasher: SipHasher13,
    /// The pending writes as of the savepoint, for keys written since then.
    undo: Vec<(usize, Option<Write>)>,
    /// The number of keys that commands named explicitly. The other keys were found by a scan.
    named: usize,
    /// The total size of keys and values, excluding values shared with the store.
    bytes: usize,
}

/// Returns the length of a value, or 0 if it is shared with the store.
fn copied_bytes(entry: Option<&Entry>) -> usize {
    entry.map(|entry| entry.value.len()).filter(|len| *len < SHARED_BYTES).unwrap_or(0)
}

impl Keys {
    pub(super) fn new(hasher: SipHasher13) -> Keys {
        Keys { all: Vec::new(), indexes: HashTable::new(), hasher, undo: Vec::new(), named: 0, bytes: 0 }
    }

    fn hash(&self, key: &Key<'_>) -> u64 {
        let mut hasher = self.hasher;
        hasher.write(key.as_bytes());
        hasher.finish()
    }

    pub(super) fn all(&self) -> &[TrackedKey] {
        &self.all
    }

    pub(super) fn named(&self) -> usize {
        self.named
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn find(&self, key: &Key<'_>) -> Option<usize> {
        let among_first = self.all.iter().take(FEW).position(|tracked| tracked.key == *key);
        if among_first.is_some() || self.indexes.is_empty() {
            return among_first;
        }
        let hash = self.hash(key);
        self.indexes.find(hash, |&(other, at)| other == hash && self.all[at].key == *key).map(|&(_, at)| at)
    }

    /// Adds a new key and returns its index.
    pub(super) fn add(&mut self, key: Key<'static>, base: Option<Entry>) -> usize {
        let at = self.all.len();
        if at >= FEW {
            let hash = self.hash(&key);
            self.indexes.insert_unique(hash, (hash, at), |&(hash, _)| hash);
        }
        self.bytes += key.len() + copied_bytes(base.as_ref());
        self.all.push(TrackedKey { key, base, write: None, is_saved: false, lacks_value: false });
        at
    }

    /// Drops the stored value of a key, so that it no longer counts against the byte limits.
    pub(super) fn drop_value(&mut self, at: usize) {
        let tracked = &mut self.all[at];
        self.bytes -= copied_bytes(tracked.base.as_ref());
        if let Some(entry) = &mut tracked.base {
            entry.value = Bytes::new();
            tracked.lacks_value = true;
        }
    }

    /// Undoes [`drop_value`](Keys::drop_value).
    pub(super) fn restore_value(&mut self, at: usize, base: Option<Entry>) {
        self.bytes += copied_bytes(base.as_ref());
        self.all[at].base = base;
        self.all[at].lacks_value = false;
    }

    /// Adds a new key that a command named explicitly, and returns its index.
    pub(super) fn add_named(&mut self, key: Key<'static>, base: Option<Entry>) -> usize {
        self.named += 1;
        self.add(key, base)
    }

    pub(super) fn write(&mut self, at: usize, write: Write) {
        let before = self.replace(at, Some(write));
        if !std::mem::replace(&mut self.all[at].is_saved, true) {
            self.undo.push((at, before));
        }
    }

    /// Returns the key's pending write, unless a rollback would restore it.
    pub(super) fn write_since_savepoint(&mut self, at: usize) -> Option<&mut Write> {
        let tracked = &mut self.all[at];
        if tracked.is_saved { tracked.write.as_mut() } else { None }
    }

    fn replace(&mut self, at: usize, write: Option<Write>) -> Option<Write> {
        self.bytes += write.as_ref().map_or(0, Write::value_len);
        let before = std::mem::replace(&mut self.all[at].write, write);
        self.bytes -= before.as_ref().map_or(0, Write::value_len);
        before
    }

    pub(super) fn savepoint(&mut self) {
        for (at, _) in self.undo.drain(..) {
            self.all[at].is_saved = false;
        }
    }

    pub(super) fn rollback_to_savepoint(&mut self) {
        while let Some((at, write)) = self.undo.pop() {
            self.replace(at, write);
            self.all[at].is_saved = false;
        }
    }

    /// Removes all keys, and keeps the allocations of a small transaction for the next one.
    pub(super) fn clear(&mut self) {
        self.all.clear();
        self.all.shrink_to(REUSED_KEYS_MAX);
        self.undo.clear();
        self.undo.shrink_to(REUSED_KEYS_MAX);
        self.indexes.clear();
        self.indexes.shrink_to(REUSED_KEYS_MAX, |&(hash, _)| hash);
        self.named = 0;
        self.bytes = 0;
    }
}
