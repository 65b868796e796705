//! A common interface for the maps under test: kvd's engine, other concurrent maps and a lower-bound baseline.
//!
//! All maps use the same keys, values and allocator. kvd uses its own hash function and the others use rapidhash. A get
//! copies the value out, as a server would. Operations run in batches of [`BATCH`], so a map that needs an epoch pin
//! takes it once per batch.

mod dashmap;
mod floor;
mod kvd;
mod papaya;
mod scc;
mod shards;

use std::fmt;

use bytes::Bytes;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::args::MemoryOptions;
use crate::keys::{self, KEY_BYTES};
use crate::measure::{self, Job, KEYS_PER_CALL};
use crate::results::MemoryResult;
use crate::scenarios::{self, Grown};

/// Number of operations per batch. A map with epoch-based memory reclamation acquires its guard once per batch.
pub(crate) const BATCH: usize = 64;

/// The hash function used by every map except kvd.
type Hasher = rapidhash::fast::RandomState;

/// The keys of pipelined operations. The flag is true for a set and false for a get.
pub(crate) type Pipeline = [([u8; KEY_BYTES], bool); KEYS_PER_CALL];

/// A concurrent map under test.
pub(crate) trait Side: Sync + Sized {
    /// Per-thread state for accessing the map.
    type Handle<'a>: Handle
    where
        Self: 'a;

    /// Creates an empty map. Only the baseline uses the arguments to preallocate.
    fn empty(keys: usize, value_bytes: usize) -> Self;

    fn handle(&self) -> Self::Handle<'_>;

    /// Returns the number of commits, if the map counts them.
    fn revision(&self) -> Option<u64> {
        None
    }

    /// Creates a map with `keys` keys that all have the same value.
    fn load(keys: usize, value: &Bytes) -> Self {
        let side = Self::empty(keys, value.len());
        insert_all(&side, keys, value);
        side
    }
}

pub(crate) trait Handle {
    type Access<'a>: Access
    where
        Self: 'a;

    /// Starts a batch of operations.
    fn batch(&mut self) -> Self::Access<'_>;
}

pub(crate) trait Access {
    /// Copies the value to the start of `out` and returns its length.
    fn get(&mut self, key: &[u8], out: &mut [u8]) -> Option<usize>;

    /// Inserts a new key.
    fn insert(&mut self, key: &[u8], value: &Bytes);

    /// Overwrites an existing key.
    fn set(&mut self, key: &[u8], value: &Bytes);

    fn remove(&mut self, key: &[u8]);

    /// Gets several keys and returns the number found. Maps with a batch API override this method.
    fn get_many(&mut self, keys: &[&[u8]], out: &mut [u8]) -> usize {
        keys.iter().filter(|key| self.get(key, out).is_some()).count()
    }

    /// Sets several keys independently. Maps with a batch API override this method.
    fn set_each(&mut self, keys: &[&[u8]], value: &Bytes) {
        for key in keys {
            self.set(key, value);
        }
    }

    /// Executes gets and sets of existing keys in order. Maps with a pipeline API override this method.
    fn pipeline(&mut self, pipeline: &Pipeline, value: &Bytes, out: &mut [u8]) {
        for (key, is_set) in pipeline {
            if *is_set {
                self.set(key, value);
            } else {
                self.get(key, out).expect("every key has a value");
            }
        }
    }

    /// Sets several keys, atomically if the map supports it.
    fn set_many(&mut self, keys: &[&[u8]], value: &Bytes) {
        self.set_each(keys, value);
    }
}

/// Inserts the keys with indices `0..keys`.
pub(crate) fn insert_all(side: &impl Side, keys: usize, value: &Bytes) {
    let mut handle = side.handle();
    let mut index = 0;
    while index < keys {
        let mut access = handle.batch();
        let end = keys.min(index + BATCH);
        for index in index..end {
            access.insert(&keys::key(index as u32), value);
        }
        index = end;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SideName {
    /// kvd's engine
    Kvd,
    /// papaya::HashMap
    Papaya,
    /// dashmap::DashMap
    Dashmap,
    /// scc::HashMap
    Scc,
    /// 256 hashbrown shards, each with a read-write lock
    Shards,
    /// A baseline that only hashes the key and takes two cache misses
    Floor,
}

impl SideName {
    /// Returns whether this is a map that kvd is compared with, rather than kvd or the baseline.
    pub(crate) fn is_peer(self) -> bool {
        !matches!(self, SideName::Kvd | SideName::Floor)
    }

    /// Returns false for the baseline, which is read-only.
    pub(crate) fn is_map(self) -> bool {
        self != SideName::Floor
    }

    /// Returns an upper estimate of resident bytes per key, used to decide which maps fit in memory.
    pub(crate) fn bytes_per_key_max(self, value_bytes: usize) -> usize {
        value_bytes
            + match self {
                SideName::Kvd => 120,
                SideName::Floor => 40,
                _ => 180,
            }
    }

    /// Returns the name used on the command line.
    pub(crate) fn flag(self) -> String {
        self.to_possible_value().expect("no side is hidden").get_name().to_owned()
    }

    pub(crate) fn load(self, keys: usize, value: &Bytes) -> Box<dyn Loaded> {
        fn loaded<S: Side + 'static>(keys: usize, value: &Bytes) -> Box<dyn Loaded> {
            Box::new(Map { side: S::load(keys, value), value: value.clone() })
        }

        match self {
            SideName::Kvd => loaded::<kvd::Kvd>(keys, value),
            SideName::Papaya => loaded::<papaya::Papaya>(keys, value),
            SideName::Dashmap => loaded::<dashmap::Dashmap>(keys, value),
            SideName::Scc => loaded::<scc::Scc>(keys, value),
            SideName::Shards => loaded::<shards::Shards>(keys, value),
            SideName::Floor => loaded::<floor::Floor>(keys, value),
        }
    }

    pub(crate) fn grow(self, keys: usize, value: &Bytes) -> anyhow::Result<Grown> {
        match self {
            SideName::Kvd => scenarios::grow::<kvd::Kvd>(keys, value),
            SideName::Papaya => scenarios::grow::<papaya::Papaya>(keys, value),
            SideName::Dashmap => scenarios::grow::<dashmap::Dashmap>(keys, value),
            SideName::Scc => scenarios::grow::<scc::Scc>(keys, value),
            SideName::Shards => scenarios::grow::<shards::Shards>(keys, value),
            SideName::Floor => anyhow::bail!("the floor is not a map: it does not grow"),
        }
    }

    pub(crate) fn measure_memory(self, task: &MemoryOptions) -> anyhow::Result<MemoryResult> {
        match self {
            SideName::Kvd => scenarios::measure_memory::<kvd::Kvd>(task),
            SideName::Papaya => scenarios::measure_memory::<papaya::Papaya>(task),
            SideName::Dashmap => scenarios::measure_memory::<dashmap::Dashmap>(task),
            SideName::Scc => scenarios::measure_memory::<scc::Scc>(task),
            SideName::Shards => scenarios::measure_memory::<shards::Shards>(task),
            SideName::Floor => anyhow::bail!("the floor is not a map: it has no overhead to measure"),
        }
    }
}

impl fmt::Display for SideName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SideName::Kvd => "kvd",
            SideName::Papaya => "papaya",
            SideName::Dashmap => "dashmap",
            SideName::Scc => "scc",
            SideName::Shards => "shards",
            SideName::Floor => "floor",
        })
    }
}

/// A loaded map with its type erased.
pub(crate) trait Loaded {
    /// Runs the job and returns nanoseconds per operation on one thread.
    fn measure(&self, job: &Job<'_>) -> anyhow::Result<f64>;
}

struct Map<S> {
    side: S,
    value: Bytes,
}

impl<S: Side> Loaded for Map<S> {
    fn measure(&self, job: &Job<'_>) -> anyhow::Result<f64> {
        measure::measure(&self.side, &self.value, job)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behaves<S: Side>() {
        let value = keys::value(64);
        let side = S::load(1_000, &value);
        let mut handle = side.handle();
        let mut access = handle.batch();
        let mut out = [0xff; 128];

        for index in 0..1_000 {
            assert_eq!(access.get(&keys::key(index), &mut out), Some(64));
            assert_eq!(out[..64], value[..]);
        }
        assert_eq!(access.get(&keys::key(1_000), &mut out), None);

        let keys: Vec<[u8; 16]> = (990..1_010).map(keys::key).collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        assert_eq!(access.get_many(&keys, &mut out), 10);

        access.set(keys[0], &keys::value(100));
        assert_eq!(access.get(keys[0], &mut out), Some(100));
        access.set_many(&keys[..10], &keys::value(33));
        assert_eq!(access.get(keys[9], &mut out), Some(33));

        // Each key is set and then read, so the last get returns the new value.
        let pipeline = std::array::from_fn(|at| (keys::key(at as u32 / 2), at % 2 == 0));
        access.pipeline(&pipeline, &Bytes::from_static(b"pipelined"), &mut out);
        assert_eq!(&out[..9], b"pipelined");

        access.remove(keys[0]);
        assert_eq!(access.get(keys[0], &mut out), None);
        access.insert(keys[0], &value);
        assert_eq!(access.get(keys[0], &mut out), Some(64));
    }

    #[test]
    fn all_maps_support_the_basic_operations() {
        behaves::<kvd::Kvd>();
        behaves::<papaya::Papaya>();
        behaves::<dashmap::Dashmap>();
        behaves::<scc::Scc>();
        behaves::<shards::Shards>();
    }
}
