//! A lower bound on the cost of an uncached get: one hash, two dependent cache misses and a copy, with no key
//! comparison or synchronization.
//!
//! There is one cache-line bucket per five keys, as in a well-filled index. The hash selects a bucket and one of its 16
//! slots. Keys that collide share a record, so there are about 86% as many records as keys.

use std::hash::BuildHasher;

use bytes::Bytes;

use super::{Access, Handle, Hasher, Side};
use crate::keys::{self, VALUE_BYTES};

const LINE_BYTES: usize = 64;
const SLOTS: usize = LINE_BYTES / size_of::<u32>();
const KEYS_PER_BUCKET: usize = 5;
const FREE: u32 = u32::MAX;

#[derive(Clone)]
#[repr(align(64))]
struct Bucket([u32; SLOTS]);

pub(super) struct Floor {
    buckets: Vec<Bucket>,
    /// Cache-line-aligned records, stored consecutively from offset `first`.
    records: Vec<u8>,
    /// Offset of the first cache line boundary in `records`.
    first: usize,
    record_bytes: usize,
    value_bytes: usize,
    hasher: Hasher,
}

impl Floor {
    fn slot(&self, key: &[u8]) -> (usize, usize) {
        let hash = self.hasher.hash_one(key);
        let bucket = (u128::from(hash) * self.buckets.len() as u128) >> 64;
        (bucket as usize, hash as usize % SLOTS)
    }
}

impl Side for Floor {
    type Handle<'a> = &'a Floor;

    fn empty(keys: usize) -> Self {
        let record_bytes = VALUE_BYTES.next_multiple_of(LINE_BYTES);
        let records = vec![0; keys * record_bytes + LINE_BYTES];
        Floor {
            buckets: vec![Bucket([FREE; SLOTS]); keys.div_ceil(KEYS_PER_BUCKET)],
            first: records.as_ptr().align_offset(LINE_BYTES),
            records,
            record_bytes,
            value_bytes: VALUE_BYTES,
            hasher: Hasher::default(),
        }
    }

    fn load(keys: usize) -> Self {
        let mut floor = Self::empty(keys);
        let value = keys::value();
        let mut records = 0;
        for index in 0..keys {
            let (bucket, slot) = floor.slot(&keys::key(index as u32));
            let slot = &mut floor.buckets[bucket].0[slot];
            if *slot == FREE {
                *slot = records;
                let at = floor.first + records as usize * floor.record_bytes;
                floor.records[at..at + value.len()].copy_from_slice(&value);
                records += 1;
            }
        }
        floor
    }

    fn handle(&self) -> &Floor {
        self
    }
}

impl Handle for &Floor {
    type Access<'a>
        = &'a Floor
    where
        Self: 'a;

    fn batch(&mut self) -> &Floor {
        self
    }
}

impl Access for &Floor {
    #[inline]
    fn get(&mut self, key: &[u8], out: &mut [u8]) -> Option<usize> {
        let (bucket, slot) = self.slot(key);
        let at = self.first + self.buckets[bucket].0[slot] as usize * self.record_bytes;
        out[..self.value_bytes].copy_from_slice(self.records.get(at..at + self.value_bytes)?);
        Some(self.value_bytes)
    }

    fn insert(&mut self, _key: &[u8], _value: &Bytes) {
        read_only();
    }

    fn set(&mut self, _key: &[u8], _value: &Bytes) {
        read_only();
    }
}

fn read_only() -> ! {
    unreachable!("no scenario writes to the floor")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_keys_resolve_and_few_collide() {
        let value = keys::value();
        let floor = Floor::load(10_000);
        let slots = floor.buckets.iter().flat_map(|bucket| bucket.0);
        let record_count = slots.filter(|&slot| slot != FREE).count();
        assert!((8_400..8_800).contains(&record_count), "{record_count}");

        let mut out = [0xff; 128];
        for index in 0..10_000 {
            assert_eq!((&floor).get(&keys::key(index), &mut out), Some(VALUE_BYTES));
            assert_eq!(out[..VALUE_BYTES], value[..]);
        }
    }
}
