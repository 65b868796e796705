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

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::keys::{self, KEY_BYTES};
use crate::measure::{self, Job, KEYS_PER_CALL};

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

    /// Creates an empty map. Only the baseline preallocates for `keys` keys.
    fn empty(keys: usize) -> Self;

    fn handle(&self) -> Self::Handle<'_>;

    /// Returns the number of commits, if the map counts them.
    fn revision(&self) -> Option<u64> {
        None
    }

    /// Creates a map with the keys of the indices `0..keys`, which all have the same value.
    fn load(keys: usize) -> Self {
        let side = Self::empty(keys);
        let value = keys::value();

        let mut handle = side.handle();
        for first in (0..keys).step_by(BATCH) {
            let mut access = handle.batch();
            for index in first..keys.min(first + BATCH) {
                access.insert(&keys::key(index as u32), &value);
            }
        }
        drop(handle);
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

    /// Gets several keys and returns the number found. Maps with a batch API override this method.
    fn get_many(&mut self, keys: &[&[u8]], out: &mut [u8]) -> usize {
        keys.iter().filter(|key| self.get(key, out).is_some()).count()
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
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SideName {
    Kvd,
    Papaya,
    Dashmap,
    Scc,
    Shards,
    /// The read-only baseline.
    Floor,
}

impl SideName {
    pub(crate) const ALL: [SideName; 6] =
        [Self::Kvd, Self::Papaya, Self::Dashmap, Self::Scc, Self::Shards, Self::Floor];
    /// The maps that kvd is compared with.
    pub(crate) const PEERS: [SideName; 4] = [Self::Papaya, Self::Dashmap, Self::Scc, Self::Shards];

    pub(crate) fn name(self) -> &'static str {
        match self {
            SideName::Kvd => "kvd",
            SideName::Papaya => "papaya",
            SideName::Dashmap => "dashmap",
            SideName::Scc => "scc",
            SideName::Shards => "shards",
            SideName::Floor => "floor",
        }
    }

    pub(crate) fn load(self, keys: usize) -> Loaded {
        fn load<S: Side + 'static>(keys: usize) -> Measure {
            let side = S::load(keys);
            Box::new(move |job| measure::measure(&side, job))
        }

        let measure = match self {
            SideName::Kvd => load::<kvd::Kvd>(keys),
            SideName::Papaya => load::<papaya::Papaya>(keys),
            SideName::Dashmap => load::<dashmap::Dashmap>(keys),
            SideName::Scc => load::<scc::Scc>(keys),
            SideName::Shards => load::<shards::Shards>(keys),
            SideName::Floor => load::<floor::Floor>(keys),
        };
        Loaded { side: self, measure }
    }
}

/// Runs a job on a map, and returns nanoseconds per operation on one thread.
type Measure = Box<dyn Fn(&Job<'_>) -> anyhow::Result<f64>>;

/// A loaded map with its type erased.
pub(crate) struct Loaded {
    pub(crate) side: SideName,
    pub(crate) measure: Measure,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behaves<S: Side>() {
        let value = keys::value();
        let side = S::load(1_000);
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

        access.set(keys[0], &Bytes::from(vec![1; 100]));
        assert_eq!(access.get(keys[0], &mut out), Some(100));

        // Each key is set and then read, so the last get returns the new value.
        let pipeline = std::array::from_fn(|at| (keys::key(at as u32 / 2), at % 2 == 0));
        access.pipeline(&pipeline, &Bytes::from_static(b"pipelined"), &mut out);
        assert_eq!(&out[..9], b"pipelined");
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
