//! Adapter for dashmap, a sharded map with read-write locks, using its default shard count.

use bytes::Bytes;
use dashmap::DashMap;

use super::{Access, Handle, Hasher, Side};

pub(super) struct Dashmap(DashMap<Box<[u8]>, Box<[u8]>, Hasher>);

impl Side for Dashmap {
    type Handle<'a> = &'a Dashmap;

    fn empty(_keys: usize) -> Self {
        Dashmap(DashMap::with_hasher(Hasher::default()))
    }

    fn handle(&self) -> &Dashmap {
        self
    }
}

impl Handle for &Dashmap {
    type Access<'a>
        = &'a Dashmap
    where
        Self: 'a;

    fn batch(&mut self) -> &Dashmap {
        self
    }
}

impl Access for &Dashmap {
    #[inline]
    fn get(&mut self, key: &[u8], out: &mut [u8]) -> Option<usize> {
        let value = self.0.get(key)?;
        out[..value.len()].copy_from_slice(&value);
        Some(value.len())
    }

    fn insert(&mut self, key: &[u8], value: &Bytes) {
        self.0.insert(key.into(), value[..].into());
    }

    /// Replaces only the value, to avoid allocating the key again.
    fn set(&mut self, key: &[u8], value: &Bytes) {
        *self.0.get_mut(key).expect("the key exists") = value[..].into();
    }
}
