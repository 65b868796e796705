//! Which clients may have which keys in their caches. Shared by all threads; databases are not told apart, as in Redis.
//!
//! | no stale value stays, although | because |
//! |---|---|
//! | a commit comes beside a read | the key is noted before the read, and the feed comes after the commit is visible |
//! | the feed takes the note before the read | a connection sends invalidations only after the answers to all noted reads |
//! | a key is read again before the feed comes | a note keeps its first revision |
//! | NOLOOP drops an invalidation | its note stays until the connection does send one |
//! | the table is full | a key leaves it with an invalidation |
//! | a database is flushed, or the feed misses commits | clients empty their caches; notes stay, since some may be newer |
//! | a client is slow, or the leader changes | the connection ends, and the client empties its cache |

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use kvd_engine::Buffers;
use kvd_types::{Database, Key, Revision};

use super::channels::Receiver;
use super::clients::locked;
use super::mailbox::{Content, Post};
use crate::server::body::Counted;

const SHARDS: usize = 64;

/// What a key takes in the table beside its name, about.
const KEY_BYTES: usize = 96;

/// The same for a place in a key's list of notes.
const NOTE_BYTES: usize = 32;

/// A client's cache, from TRACKING ON until OFF.
pub(super) struct Cache {
    receiver: Arc<Receiver>,
    no_loop: AtomicBool,
    /// It holds nothing from before this revision.
    emptied: AtomicU64,
}

/// A cache that is told about all keys with some prefixes.
pub(super) struct Broadcast {
    pub(super) cache: Arc<Cache>,
    /// Sorted; none begins with another.
    pub(super) prefixes: Vec<Box<[u8]>>,
}

/// A cache may hold a key as it was at this revision, or later.
struct Note {
    cache: Weak<Cache>,
    revision: Revision,
}

struct Shard {
    /// Each list is sorted by the cache's address.
    notes: BTreeMap<Box<[u8]>, Vec<Note>>,
    bytes: usize,
    counted: Counted,
}

/// All caches, and their keys.
pub(super) struct TrackedKeys {
    shards: Box<[Mutex<Shard>]>,
    hasher: RandomState,
    /// By connection ID.
    caches: Mutex<BTreeMap<u64, Arc<Cache>>>,
    /// Likewise.
    broadcasts: Mutex<BTreeMap<u64, Arc<Broadcast>>>,
    /// The feed has posted all invalidations up to this revision.
    told: AtomicU64,
}

impl Cache {
    pub(super) fn new(receiver: Arc<Receiver>, now: Revision) -> Cache {
        Cache { receiver, no_loop: false.into(), emptied: now.0.into() }
    }

    pub(super) fn is_no_loop(&self) -> bool {
        self.no_loop.load(Ordering::Acquire) // pairs with `set_no_loop`
    }

    pub(super) fn set_no_loop(&self, no_loop: bool) {
        self.no_loop.store(no_loop, Ordering::Release); // pairs with `is_no_loop`
    }

    fn invalidate(&self, post: &mut Post<'_>, key: Option<&[u8]>, revision: Option<Revision>) {
        post.send(&self.receiver.mailbox, Content::Invalidation(key.map(Box::from), revision));
    }
}

impl Broadcast {
    pub(super) fn changed(&self, post: &mut Post<'_>, key: &Key<'_>, revision: Revision) {
        let (cache, name) = (&self.cache, key.as_bytes());
        let before = &self.prefixes[..self.prefixes.partition_point(|prefix| **prefix <= *name)];
        let is_wanted = before.last().is_some_and(|prefix| name.starts_with(prefix));
        let is_new = revision.0 > cache.emptied.load(Ordering::Relaxed); // an old value costs one invalidation more
        if is_wanted && is_new && cache.receiver.principal.sees_key(key) {
            cache.invalidate(post, Some(name), Some(revision));
        }
    }
}

impl Shard {
    /// Changes the notes of a key, if it has an entry, and counts their memory.
    fn change(&mut self, key: &[u8], change: impl FnOnce(&mut Vec<Note>)) {
        let Some(notes) = self.notes.get_mut(key) else { return };
        let bytes = |notes: &Vec<Note>| {
            if notes.is_empty() { 0 } else { KEY_BYTES + key.len() + notes.capacity() * NOTE_BYTES }
        };
        let before = bytes(notes);
        change(notes);
        let after = bytes(notes);
        if notes.is_empty() {
            self.notes.remove(key);
        }
        if after != before {
            self.bytes = self.bytes + after - before;
            self.counted.set(self.bytes);
        }
    }

    /// Drops the key that follows this one: that needs no list by age.
    fn evict_after(&mut self, post: &mut Post<'_>, key: &[u8]) {
        let following = self.notes.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded));
        let evicted = following.chain(&self.notes).next().expect("a shard with bytes has keys").0.clone();
        self.change(&evicted, |notes| {
            for cache in notes.drain(..).filter_map(|note| note.cache.upgrade()) {
                cache.invalidate(post, Some(&evicted), None);
            }
        });
    }
}

impl TrackedKeys {
    pub(super) fn new(buffers: &Buffers) -> TrackedKeys {
        let shard = |_| Mutex::new(Shard { notes: BTreeMap::new(), bytes: 0, counted: Counted::new(buffers, 0) });
        TrackedKeys {
            shards: (0..SHARDS).map(shard).collect(),
            hasher: RandomState::new(),
            caches: Mutex::default(),
            broadcasts: Mutex::default(),
            told: AtomicU64::new(0),
        }
    }

    fn shard(&self, key: &[u8]) -> MutexGuard<'_, Shard> {
        locked(&self.shards[self.hasher.hash_one(key) as usize % SHARDS])
    }

    /// Adds a connection's cache, or replaces its prefixes.
    pub(super) fn add(&self, id: u64, broadcast: &Arc<Broadcast>) {
        locked(&self.caches).insert(id, Arc::clone(&broadcast.cache));
        if !broadcast.prefixes.is_empty() {
            locked(&self.broadcasts).insert(id, Arc::clone(broadcast));
        }
    }

    /// The cache's notes go when their keys are touched.
    pub(super) fn remove(&self, id: u64) {
        locked(&self.caches).remove(&id);
        locked(&self.broadcasts).remove(&id);
    }

    pub(super) fn broadcasts(&self) -> Vec<Arc<Broadcast>> {
        locked(&self.broadcasts).values().cloned().collect()
    }

    /// A client is about to read a key. Readers see `revision` already.
    pub(super) fn note(&self, post: &mut Post<'_>, cache: &Arc<Cache>, key: &[u8], revision: Revision) {
        let mut shard = self.shard(key);
        if !shard.notes.contains_key(key) {
            shard.notes.insert(key.into(), Vec::with_capacity(1));
        }
        shard.change(key, |notes| {
            let Err(at) = notes.binary_search_by_key(&Arc::as_ptr(cache), |note| note.cache.as_ptr()) else { return };
            notes.insert(at, Note { cache: Arc::downgrade(cache), revision });
            if notes.len() == notes.capacity() {
                notes.retain(|note| note.cache.strong_count() > 0);
            }
        });
        while shard.bytes > post.shared.channels.share_bytes() / SHARDS {
            shard.evict_after(post, key);
        }
    }

    /// The client is being sent an invalidation of this key.
    pub(super) fn forget(&self, cache: &Arc<Cache>, key: &[u8]) {
        self.shard(key).change(key, |notes| notes.retain(|note| note.cache.as_ptr() != Arc::as_ptr(cache)));
    }

    /// A visible commit has changed a key. It may be reported twice, and out of order.
    pub(super) fn changed(&self, post: &mut Post<'_>, key: &Key<'_>, revision: Revision) {
        let name = key.as_bytes();
        self.shard(name).change(name, |notes| {
            notes.retain(|note| {
                let Some(cache) = note.cache.upgrade() else { return false };
                if note.revision >= revision || !cache.receiver.principal.sees_key(key) {
                    return true;
                }
                cache.invalidate(post, Some(name), Some(revision));
                cache.is_no_loop()
            });
        });
    }

    /// Any key of a database, or of all, may have changed up to this visible revision.
    pub(super) fn flush(&self, post: &mut Post<'_>, database: Option<Database>, revision: Revision) {
        for cache in locked(&self.caches).values() {
            let is_meant = database.is_none_or(|database| cache.receiver.principal.sees_database(database));
            // Relaxed: changed under the lock of `caches` alone.
            if is_meant && cache.emptied.fetch_max(revision.0, Ordering::Relaxed) < revision.0 {
                cache.invalidate(post, None, None);
            }
        }
    }

    pub(super) fn set_told(&self, revision: Revision) {
        self.told.store(revision.0, Ordering::Release); // pairs with `told`
    }

    pub(super) fn told(&self) -> Revision {
        Revision(self.told.load(Ordering::Acquire)) // pairs with `set_told`
    }

    /// How many keys have notes.
    pub(super) fn count(&self) -> usize {
        self.shards.iter().map(|shard| locked(shard).notes.len()).sum()
    }
}
