//! The tracking table for client-side caching, which records which clients may have cached which keys. All threads
//! share it. As in Redis, it does not distinguish databases.
//!
//! These rules ensure that no stale value stays cached:
//!
//! - A key is tracked before it is read, and the feed runs after a commit is visible, so a racing commit still
//!   invalidates it.
//! - The feed may remove an entry before its read runs, so invalidations are sent only after the responses to all
//!   tracked reads.
//! - If a key is read again before the feed runs, its entry keeps the first revision.
//! - If NOLOOP suppresses an invalidation, the entry stays until the connection does send one.
//! - When the table is full, evicting a key sends an invalidation.
//! - After a database flush or missed commits, clients flush their caches. Entries stay, because some may be newer.
//! - When the memory for messages is full, one invalidation of all keys replaces those that are queued for a client.
//! - If a client is slow or the leader changes, the connection is closed, and the client flushes its cache.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use kvd_engine::Buffers;
use kvd_store::{Counted, locked};
use kvd_types::{Database, Key, Revision};

use super::channels::Receiver;
use super::mailbox::{Content, PushSender};

const SHARDS: usize = 64;

/// The approximate memory overhead of a tracked key in bytes, excluding its name.
const KEY_BYTES: usize = 96;

/// The approximate size in bytes of one slot in a key's list of tracking entries.
const NOTE_BYTES: usize = 32;

/// The server's record of one client's cache, from TRACKING ON until TRACKING OFF.
pub(crate) struct Cache {
    receiver: Arc<Receiver>,
    no_loop: AtomicBool,
    /// The cache holds no data from before this revision.
    emptied: AtomicU64,
}

/// A cache in broadcast mode, which gets invalidations for all keys with certain prefixes.
pub(crate) struct Broadcast {
    pub(crate) cache: Arc<Cache>,
    /// The key prefixes, in sorted order. No prefix starts with another prefix in the list.
    pub(crate) prefixes: Vec<Box<[u8]>>,
}

/// A tracking entry: the cache may hold the key's value from this revision or later.
struct TrackingEntry {
    cache: Weak<Cache>,
    revision: Revision,
}

struct Shard {
    /// The tracking entries of each key, sorted by the memory address of their `Cache`.
    notes: BTreeMap<Box<[u8]>, Vec<TrackingEntry>>,
    bytes: usize,
    counted: Counted,
}

/// All client caches and the keys that they track.
pub(crate) struct TrackedKeys {
    shards: Box<[Mutex<Shard>]>,
    hasher: RandomState,
    /// All caches, by client ID.
    caches: Mutex<BTreeMap<u64, Arc<Cache>>>,
    /// The caches in broadcast mode, by client ID.
    broadcasts: Mutex<BTreeMap<u64, Arc<Broadcast>>>,
    /// The feed has queued all invalidations up to this revision.
    notified_revision: AtomicU64,
}

impl Cache {
    pub(crate) fn new(receiver: Arc<Receiver>, now: Revision) -> Cache {
        Cache { receiver, no_loop: false.into(), emptied: now.0.into() }
    }

    pub(crate) fn is_no_loop(&self) -> bool {
        self.no_loop.load(Ordering::Acquire) // Acquire: pairs with the Release store in `set_no_loop`
    }

    pub(crate) fn set_no_loop(&self, no_loop: bool) {
        self.no_loop.store(no_loop, Ordering::Release); // Release: pairs with the Acquire load in `is_no_loop`
    }

    fn invalidate(&self, sender: &mut PushSender<'_>, key: Option<&[u8]>, revision: Option<Revision>) {
        sender.send(&self.receiver.mailbox, Content::Invalidation(key.map(Box::from), revision));
    }
}

impl Broadcast {
    pub(crate) fn changed(&self, sender: &mut PushSender<'_>, key: &Key<'_>, revision: Revision) {
        let cache = &self.cache;
        let name = key.as_bytes();
        let before = &self.prefixes[..self.prefixes.partition_point(|prefix| **prefix <= *name)];
        let is_wanted = before.last().is_some_and(|prefix| name.starts_with(prefix));
        let is_new = revision.0 > cache.emptied.load(Ordering::Relaxed); // a stale value only causes an extra invalidation
        if is_wanted && is_new && cache.receiver.principal.sees_key(key) {
            cache.invalidate(sender, Some(name), Some(revision));
        }
    }
}

impl Shard {
    /// Modifies a key's tracking entries, if the key is in the table, and updates the memory accounting.
    fn change(&mut self, key: &[u8], change: impl FnOnce(&mut Vec<TrackingEntry>)) {
        let Some(notes) = self.notes.get_mut(key) else { return };
        let bytes = |notes: &Vec<TrackingEntry>| {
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

    /// Evicts the next key in sort order, which avoids the need for an LRU list.
    fn evict_after(&mut self, sender: &mut PushSender<'_>, key: &[u8]) {
        let following = self.notes.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded));
        let evicted = following.chain(&self.notes).next().expect("a shard that uses memory has keys").0.clone();
        self.change(&evicted, |notes| {
            for cache in notes.drain(..).filter_map(|note| note.cache.upgrade()) {
                cache.invalidate(sender, Some(&evicted), None);
            }
        });
    }
}

impl TrackedKeys {
    pub(crate) fn new(buffers: &Buffers) -> TrackedKeys {
        let shard = |_| Mutex::new(Shard { notes: BTreeMap::new(), bytes: 0, counted: Counted::new(buffers, 0) });
        TrackedKeys {
            shards: (0..SHARDS).map(shard).collect(),
            hasher: RandomState::new(),
            caches: Mutex::default(),
            broadcasts: Mutex::default(),
            notified_revision: AtomicU64::new(0),
        }
    }

    fn shard(&self, key: &[u8]) -> MutexGuard<'_, Shard> {
        locked(&self.shards[self.hasher.hash_one(key) as usize % SHARDS])
    }

    /// Adds a connection's cache, or replaces its prefixes.
    pub(crate) fn add(&self, id: u64, broadcast: &Arc<Broadcast>) {
        locked(&self.caches).insert(id, Arc::clone(&broadcast.cache));
        if !broadcast.prefixes.is_empty() {
            locked(&self.broadcasts).insert(id, Arc::clone(broadcast));
        }
    }

    /// Removes a connection's cache. Its tracking entries are removed lazily, when their keys are next used.
    pub(crate) fn remove(&self, id: u64) {
        locked(&self.caches).remove(&id);
        locked(&self.broadcasts).remove(&id);
    }

    pub(crate) fn broadcasts(&self) -> Vec<Arc<Broadcast>> {
        locked(&self.broadcasts).values().cloned().collect()
    }

    /// Tracks a key that a client is about to read. `revision` must already be visible.
    pub(crate) fn note(&self, sender: &mut PushSender<'_>, cache: &Arc<Cache>, key: &[u8], revision: Revision) {
        let mut shard = self.shard(key);
        if !shard.notes.contains_key(key) {
            shard.notes.insert(key.into(), Vec::with_capacity(1));
        }
        shard.change(key, |notes| {
            let Err(index) = notes.binary_search_by_key(&Arc::as_ptr(cache), |note| note.cache.as_ptr()) else {
                return;
            };
            notes.insert(index, TrackingEntry { cache: Arc::downgrade(cache), revision });
            if notes.len() == notes.capacity() {
                notes.retain(|note| note.cache.strong_count() > 0);
            }
        });

        while shard.bytes > sender.mailboxes.share_bytes() / SHARDS {
            shard.evict_after(sender, key);
        }
    }

    /// Stops tracking a key for a client that is being sent its invalidation.
    pub(crate) fn forget(&self, cache: &Arc<Cache>, key: &[u8]) {
        self.shard(key).change(key, |notes| notes.retain(|note| note.cache.as_ptr() != Arc::as_ptr(cache)));
    }

    /// Sends invalidations for a key changed by a visible commit. A change may be reported twice or out of order.
    pub(crate) fn changed(&self, sender: &mut PushSender<'_>, key: &Key<'_>, revision: Revision) {
        let name = key.as_bytes();
        self.shard(name).change(name, |notes| {
            notes.retain(|note| {
                let Some(cache) = note.cache.upgrade() else { return false };
                if note.revision >= revision || !cache.receiver.principal.sees_key(key) {
                    return true;
                }
                cache.invalidate(sender, Some(name), Some(revision));
                cache.is_no_loop()
            });
        });
    }

    /// Invalidates entire caches, because any key of `database` (or of all databases) may have changed up to this
    /// visible revision.
    pub(crate) fn flush(&self, sender: &mut PushSender<'_>, database: Option<Database>, revision: Revision) {
        for cache in locked(&self.caches).values() {
            let is_affected = database.is_none_or(|database| cache.receiver.principal.sees_database(database));
            // Relaxed is enough, because `emptied` changes only under the `caches` lock.
            if is_affected && cache.emptied.fetch_max(revision.0, Ordering::Relaxed) < revision.0 {
                cache.invalidate(sender, None, None);
            }
        }
    }

    pub(crate) fn set_notified_revision(&self, revision: Revision) {
        self.notified_revision.store(revision.0, Ordering::Release); // Release: pairs with the load in `notified_revision()`
    }

    pub(crate) fn notified_revision(&self) -> Revision {
        Revision(self.notified_revision.load(Ordering::Acquire)) // Acquire: pairs with `set_notified_revision`
    }

    /// Returns the number of tracked keys.
    pub(crate) fn count(&self) -> usize {
        self.shards.iter().map(|shard| locked(shard).notes.len()).sum()
    }
}
