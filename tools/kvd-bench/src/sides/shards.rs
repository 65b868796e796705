//! A simple sharded map: 256 hashbrown tables, each protected by a parking_lot read-write lock. One hash selects both
//! the shard and the slot.

use std::hash::BuildHasher;

use bytes::Bytes;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry as TableEntry;
use parking_lot::RwLock;

use super::{Access, Handle, Hasher, Side};

const SHARDS: usize = 256;

struct Entry {
    key: Box<[u8]>,
    value: Box<[u8]>,
}

/// A shard, aligned to a cache line to avoid false sharing between locks.
#[repr(align(64))]
struct Shard(RwLock<HashTable<Entry>>);

pub(super) struct Shards {
    shards: Box<[Shard]>,
    hasher: Hasher,
}

impl Shards {
    fn find(&self, key: &[u8]) -> (u64, &RwLock<HashTable<Entry>>) {
        let hash = self.hasher.hash_one(key);
        // Avoid the hash bits that hashbrown uses: the lowest for the slot and the highest seven for the tag.
        let shard = (hash >> 49) as usize % SHARDS;
        (hash, &self.shards[shard].0)
    }
}

impl Side for Shards {
    type Handle<'a> = &'a Shards;

    fn empty(_keys: usize) -> Self {
        let shards = (0..SHARDS).map(|_| Shard(RwLock::new(HashTable::new()))).collect();
        Shards { shards, hasher: Hasher::default() }
    }

    fn handle(&self) -> &Shards {
        self
    }
}

impl Handle for &Shards {
    type Access<'a>
        = &'a Shards
    where
        Self: 'a;

    fn batch(&mut self) -> &Shards {
        self
    }
}

impl Access for &Shards {
    #[inline]
    fn get(&mut self, key: &[u8], out: &mut [u8]) -> Option<usize> {
        let (hash, shard) = self.find(key);
        let table = shard.read();
        let value = &table.find(hash, |entry| *entry.key == *key)?.value;
        out[..value.len()].copy_from_slice(value);
        Some(value.len())
    }

    fn insert(&mut self, key: &[u8], value: &Bytes) {
        let (hash, shard) = self.find(key);
        let new_key: Box<[u8]> = key.into();
        let value: Box<[u8]> = value[..].into();
        let rehash = |entry: &Entry| self.hasher.hash_one(&*entry.key);
        match shard.write().entry(hash, |entry| *entry.key == *key, rehash) {
            TableEntry::Occupied(mut entry) => entry.get_mut().value = value,
            TableEntry::Vacant(slot) => drop(slot.insert(Entry { key: new_key, value })),
        }
    }

    /// Replaces only the value, to avoid allocating the key again.
    fn set(&mut self, key: &[u8], value: &Bytes) {
        let (hash, shard) = self.find(key);
        let mut new: Box<[u8]> = value[..].into();
        let mut table = shard.write();
        let entry = table.find_mut(hash, |entry| *entry.key == *key).expect("the key exists");
        std::mem::swap(&mut entry.value, &mut new);
        // Release the lock before the old value is freed.
        drop(table);
    }
}
