//! The read set, write set and undo log of an optimistic transaction.

use std::hash::Hasher;

use hashbrown::HashTable;
use kvd_types::{Entry, Key, Revision};
use siphasher::sip::SipHasher13;

use crate::index::SHARED_BYTES;
use crate::txn::write::Write;

/// The number of keys that are found by linear search. Most transactions use one or two keys and need no map.
const FEW: usize = 8;

/// The number of keys for which memory stays allocated between transactions.
const REUSED_KEYS_MAX: usize = 1024;

/// An optimistic transaction's state for one key. Entries and writes are in separate lists, because many keys have neither.
pub(super) struct TrackedKey {
    pub(super) key: Key<'static>,
    /// The revision that was read from the store, or `None` if the key was missing.
    pub(super) revision: Option<Revision>,
    /// The index in [`Keys::entries`] of the entry that was read, or [`NO_INDEX`].
    entry_index: u32,
    write: PendingWrite,
    /// Whether the undo log already holds this key's pending write as of the savepoint.
    is_saved: bool,
}

/// An index beyond the end of every list.
const NO_INDEX: u32 = u32::MAX;

/// The latest pending write of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PendingWrite {
    None,
    Delete,
    /// The write has this index in [`Keys::writes`].
    At(u32),
}

impl TrackedKey {
    pub(super) fn is_written(&self) -> bool {
        self.write != PendingWrite::None
    }
}

/// The distinct keys used by an optimistic transaction.
pub(super) struct Keys {
    all: Vec<TrackedKey>,
    entries: Vec<Entry>,
    writes: Vec<Write>,
    /// The hash and the index in `all` of each key after the first `FEW`.
    indexes: HashTable<(u64, usize)>,
    /// A secretly keyed hasher, so that clients cannot choose keys that collide.
    hasher: SipHasher13,
    /// The pending writes as of the savepoint, for keys written since then.
    undo: Vec<(usize, Option<Box<Write>>)>,
    /// The number of keys that commands named explicitly. The other keys were found by a scan.
    named: usize,
    /// The total size of keys and values, excluding values shared with the store.
    bytes: usize,
}

/// Returns the length of a value, or 0 if it is shared with the store.
fn copied_bytes(entry: Option<&Entry>) -> usize {
    entry.map(|entry| entry.value.len()).filter(|len| *len < SHARED_BYTES).unwrap_or(0)
}

/// Appends an item, and returns its index.
fn push<T>(list: &mut Vec<T>, item: T) -> u32 {
    list.push(item);
    u32::try_from(list.len() - 1).expect("the limits on a batch bound the number of keys")
}

fn clear<T>(list: &mut Vec<T>) {
    list.clear();
    list.shrink_to(REUSED_KEYS_MAX);
}

impl Keys {
    pub(super) fn new(hasher: SipHasher13) -> Keys {
        Keys {
            all: Vec::new(),
            entries: Vec::new(),
            writes: Vec::new(),
            indexes: HashTable::new(),
            hasher,
            undo: Vec::new(),
            named: 0,
            bytes: 0,
        }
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

    /// Returns the entry that was read from the store, if it has been kept.
    pub(super) fn entry_of(&self, tracked: &TrackedKey) -> Option<&Entry> {
        self.entries.get(tracked.entry_index as usize)
    }

    pub(super) fn write_of(&self, tracked: &TrackedKey) -> Option<&Write> {
        match tracked.write {
            PendingWrite::None => None,
            PendingWrite::Delete => Some(&Write::Delete),
            PendingWrite::At(index) => Some(&self.writes[index as usize]),
        }
    }

    /// Adds a new key and returns its index.
    pub(super) fn add(&mut self, key: Key<'static>, base: Option<Entry>) -> usize {
        let at = self.all.len();
        if at >= FEW {
            let hash = self.hash(&key);
            self.indexes.insert_unique(hash, (hash, at), |&(hash, _)| hash);
        }
        self.bytes += key.len() + copied_bytes(base.as_ref());

        let revision = base.as_ref().map(|entry| entry.revision);
        let entry_index = base.map_or(NO_INDEX, |entry| push(&mut self.entries, entry));
        self.all.push(TrackedKey { key, revision, entry_index, write: PendingWrite::None, is_saved: false });
        at
    }

    /// Adds a new key that a command named explicitly. Without `keeps_entry`, only the revision of `base` is kept.
    pub(super) fn add_named(&mut self, key: Key<'static>, base: Option<&Entry>, keeps_entry: bool) {
        let at = self.add(key, base.filter(|_| keeps_entry).cloned());
        self.all[at].revision = base.map(|entry| entry.revision);
        self.named += 1;
    }

    pub(super) fn write(&mut self, at: usize, write: Write) {
        let before = self.replace(at, Some(write));
        if !std::mem::replace(&mut self.all[at].is_saved, true) {
            self.undo.push((at, before.map(Box::new)));
        }
    }

    /// Returns the key's pending write, unless a rollback would restore it.
    pub(super) fn write_since_savepoint(&mut self, at: usize) -> Option<&mut Write> {
        let TrackedKey { write: PendingWrite::At(index), is_saved: true, .. } = self.all[at] else { return None };
        Some(&mut self.writes[index as usize])
    }

    /// Drops the string of the key's pending write, unless a rollback would restore it.
    pub(super) fn release_string(&mut self, at: usize) {
        let Some(write) = self.write_since_savepoint(at) else { return };
        let counted_bytes = write.value_len();
        if let Write::Put { value, .. } = write {
            *value = Default::default();
            self.bytes -= counted_bytes;
        }
    }

    fn replace(&mut self, at: usize, write: Option<Write>) -> Option<Write> {
        self.bytes += write.as_ref().map_or(0, Write::value_len);

        let pending = &mut self.all[at].write;
        let before = match *pending {
            PendingWrite::None => None,
            PendingWrite::Delete => Some(Write::Delete),
            PendingWrite::At(index) => Some(std::mem::replace(&mut self.writes[index as usize], Write::Delete)),
        };
        match (write, *pending) {
            (None, _) => *pending = PendingWrite::None,
            (Some(write), PendingWrite::At(index)) => self.writes[index as usize] = write,
            (Some(Write::Delete), _) => *pending = PendingWrite::Delete,
            (Some(write), _) => *pending = PendingWrite::At(push(&mut self.writes, write)),
        }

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
            self.replace(at, write.map(|write| *write));
            self.all[at].is_saved = false;
        }
    }

    /// Frees the memory that the commit of a large transaction does not need. Lookups and rollbacks are invalid afterwards.
    pub(super) fn shrink_for_commit(&mut self) {
        if self.all.len() > REUSED_KEYS_MAX {
            self.indexes = HashTable::new();
            self.undo = Vec::new();
            self.entries = Vec::new();
            self.all.shrink_to_fit();
            self.writes.shrink_to_fit();
        }
    }

    /// Removes all keys, and keeps the allocations of a small transaction for the next one.
    pub(super) fn clear(&mut self) {
        if self.all.is_empty() {
            return;
        }

        clear(&mut self.all);
        clear(&mut self.entries);
        clear(&mut self.writes);
        clear(&mut self.undo);
        self.indexes.clear();
        self.indexes.shrink_to(REUSED_KEYS_MAX, |&(hash, _)| hash);
        self.named = 0;
        self.bytes = 0;
    }
}
