//! In-process caches for the eviction benchmark: kvd's engine, and simulations of exact LRU and Belady's optimal
//! policy.

use std::collections::BinaryHeap;

use bytes::Bytes;
use kvd_engine::{Config, Engine, MemoryPolicy, Worker};
use kvd_types::{Command, Key, Set};

use crate::keys::{KEY_BYTES, key};

/// Number of requests between runs of engine maintenance.
const MAINTAINED_EVERY: usize = 8_192;

/// A look-aside cache: the caller looks up keys and then inserts the misses.
pub(super) trait Cache {
    /// Returns whether each key is cached.
    fn lookup(&mut self, keys: &[u32]) -> anyhow::Result<Vec<bool>>;

    /// Inserts a value for each missed key.
    fn insert(&mut self, missed: &[u32]) -> anyhow::Result<()>;
}

/// Replays `requests` and returns the hit ratio, excluding the first `warm_up` requests.
pub(super) fn hit_ratio(cache: &mut impl Cache, requests: &[u32], warm_up: usize) -> anyhow::Result<f64> {
    /// Number of lookups per batch, like a client's pipeline.
    const AT_ONCE: usize = 32;

    let (mut hits, mut at) = (0, 0);
    for keys in requests.chunks(AT_ONCE) {
        let is_cached = cache.lookup(keys)?;
        let missed: Vec<u32> =
            keys.iter().zip(&is_cached).filter(|(_, is_cached)| !**is_cached).map(|(key, _)| *key).collect();
        cache.insert(&missed)?;
        if at >= warm_up {
            hits += keys.len() - missed.len();
        }
        at += keys.len();
    }

    let counted = requests.len() - warm_up.next_multiple_of(AT_ONCE).min(requests.len());
    Ok(hits as f64 / counted as f64)
}

/// A function that returns the value size for a key.
pub(super) type ValueBytes<'a> = &'a dyn Fn(u32) -> usize;

pub(super) struct Kvd<'a> {
    engine: Engine,
    worker: Worker,
    /// Stands in for the server's maintenance thread.
    background: Worker,
    value_bytes: ValueBytes<'a>,
    /// A buffer that all values are sliced from.
    value: Bytes,
    lookups: usize,
}

impl<'a> Kvd<'a> {
    pub(super) fn new(memory_bytes: u64, value_bytes: ValueBytes<'a>, longest: usize) -> Kvd<'a> {
        let memory_bytes_max = memory_bytes;
        let memory_policy = MemoryPolicy::Evict;
        let engine = Engine::open(Config { memory_bytes_max, memory_policy, ..Config::default() });
        let worker = engine.worker();
        let background = engine.worker();
        Kvd { engine, worker, background, value_bytes, value: vec![0; longest].into(), lookups: 0 }
    }

    /// Returns the number of cached keys and the overhead per key in bytes.
    pub(super) fn usage(&self) -> (u64, f64) {
        let totals = self.engine.stats().totals;
        let overhead = totals.record_bytes + totals.index_bytes;
        (totals.keys, overhead as f64 / totals.keys as f64)
    }
}

impl Cache for Kvd<'_> {
    fn lookup(&mut self, keys: &[u32]) -> anyhow::Result<Vec<bool>> {
        let keys: Vec<[u8; KEY_BYTES]> = keys.iter().map(|index| key(*index)).collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let mut is_cached = vec![false; keys.len()];
        self.engine.get_many(&mut self.worker, &keys, |at, found| is_cached[at] = found.is_some());

        self.lookups += keys.len();
        if self.lookups >= MAINTAINED_EVERY {
            self.lookups = 0;
            while self.engine.maintain(&mut self.background) {}
        }
        Ok(is_cached)
    }

    fn insert(&mut self, missed: &[u32]) -> anyhow::Result<()> {
        for index in missed {
            let bytes = key(*index);
            let set = Set::new(Key::new(&bytes)?, self.value.slice(..(self.value_bytes)(*index)));
            self.engine.execute(&mut self.worker, &Command::Set(set))?;
        }
        Ok(())
    }
}

/// An exact LRU simulation, using a linked list with the most recently used key first.
pub(super) struct Lru<'a> {
    /// The memory limit.
    bytes_max: f64,
    bytes: f64,
    /// Bytes per entry in addition to the key and value.
    overhead: f64,
    value_bytes: ValueBytes<'a>,
    /// Previous and next links for each key, or `NONE` if the key is not cached. `HEAD` is the sentinel of the circular
    /// list.
    links: Vec<[u32; 2]>,
}

const NONE: u32 = u32::MAX;
const HEAD: usize = 0;

impl<'a> Lru<'a> {
    /// Creates an empty cache for key indices below `keys_end`.
    pub(super) fn new(bytes_max: u64, overhead: f64, value_bytes: ValueBytes<'a>, keys_end: u32) -> Lru<'a> {
        let mut links = vec![[NONE; 2]; keys_end as usize + 1];
        links[HEAD] = [HEAD as u32; 2];
        Lru { bytes_max: bytes_max as f64, bytes: 0.0, overhead, value_bytes, links }
    }

    pub(super) fn keys(&self) -> u64 {
        self.links.iter().skip(HEAD + 1).filter(|links| **links != [NONE; 2]).count() as u64
    }

    fn bytes_of(&self, key: u32) -> f64 {
        (KEY_BYTES + (self.value_bytes)(key)) as f64 + self.overhead
    }

    fn unlink(&mut self, at: usize) {
        let [before, after] = self.links[at];
        self.links[before as usize][1] = after;
        self.links[after as usize][0] = before;
        self.links[at] = [NONE; 2];
    }

    fn push(&mut self, at: usize) {
        let first = self.links[HEAD][1];
        self.links[at] = [HEAD as u32, first];
        self.links[first as usize][0] = at as u32;
        self.links[HEAD][1] = at as u32;
    }
}

impl Cache for Lru<'_> {
    fn lookup(&mut self, keys: &[u32]) -> anyhow::Result<Vec<bool>> {
        let mut touch = |key: &u32| {
            let at = *key as usize + 1;
            let is_cached = self.links[at] != [NONE; 2];
            if is_cached {
                self.unlink(at);
                self.push(at);
            }
            is_cached
        };
        Ok(keys.iter().map(&mut touch).collect())
    }

    fn insert(&mut self, missed: &[u32]) -> anyhow::Result<()> {
        for key in missed {
            let at = *key as usize + 1;
            if self.links[at] != [NONE; 2] {
                continue; // duplicate key in this batch
            }

            self.bytes += self.bytes_of(*key);
            self.push(at);
            while self.bytes > self.bytes_max {
                let last = self.links[HEAD][0] as usize;
                self.unlink(last);
                self.bytes -= self.bytes_of(last as u32 - 1);
            }
        }
        Ok(())
    }
}

/// Returns the hit ratio of Belady's policy for a cache of `fitting` equally sized entries. The policy evicts the key
/// whose next use is furthest away, which may be the new key.
pub(super) fn optimum(requests: &[u32], fitting: usize, warm_up: usize) -> f64 {
    let keys_end = requests.iter().max().map_or(0, |key| *key as usize + 1);
    let never = requests.len();
    let mut next = vec![never; keys_end];
    let mut next_use: Vec<usize> = requests
        .iter()
        .rev()
        .enumerate()
        .map(|(back, key)| std::mem::replace(&mut next[*key as usize], never - 1 - back))
        .collect();
    next_use.reverse();

    // The time of each cached key's next use, or `never + 1` if the key is not cached.
    let mut next_use_of_cached = vec![never + 1; keys_end];
    let (mut count, mut hits) = (0, 0);
    // Heap entries can be stale, so they are checked against `next_use_of_cached` when popped.
    let mut by_next_use: BinaryHeap<(usize, u32)> = BinaryHeap::new();

    for (at, key) in requests.iter().enumerate() {
        let is_cached = next_use_of_cached[*key as usize] != never + 1;
        hits += usize::from(is_cached && at >= warm_up);
        count += usize::from(!is_cached);
        next_use_of_cached[*key as usize] = next_use[at];
        by_next_use.push((next_use[at], *key));
        while count > fitting {
            let (next_time, key) = by_next_use.pop().expect("every cached key is in the heap");
            if next_use_of_cached[key as usize] == next_time {
                next_use_of_cached[key as usize] = never + 1;
                count -= 1;
            }
        }
    }
    hits as f64 / (requests.len() - warm_up) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lru_keeps_recently_used_keys() {
        let mut lru = Lru::new(3 * 32, 8.0, &|_| 8, 10);
        let mut use_all = |keys: &[u32]| {
            for key in keys {
                if !lru.lookup(&[*key]).unwrap()[0] {
                    lru.insert(&[*key]).unwrap();
                }
            }
            (0..10).filter(|key| lru.links[*key as usize + 1] != [NONE; 2]).collect::<Vec<u32>>()
        };
        assert_eq!(use_all(&[1, 2, 3]), [1, 2, 3]);
        assert_eq!(use_all(&[1, 4]), [1, 3, 4]);
        assert_eq!(use_all(&[0, 9]), [0, 4, 9]);
    }

    #[test]
    fn optimal_policy_caches_part_of_a_loop() {
        // With four keys in a loop and three slots, at least two thirds of the requests hit.
        let requests: Vec<u32> = (0..400).map(|at| at % 4).collect();
        let ratio = optimum(&requests, 3, 100);
        assert!((0.66..0.76).contains(&ratio), "{ratio}");
        assert_eq!(optimum(&requests, 4, 100), 1.0);
        assert_eq!(optimum(&(0..100).collect::<Vec<u32>>(), 4, 0), 0.0);
    }

    #[test]
    fn kvd_keeps_popular_keys_within_its_limit() {
        let mut kvd = Kvd::new(1 << 20, &|_| 64, 64);
        let requests: Vec<u32> = (0..40_000).map(|at| if at % 2 == 0 { at / 2 } else { at % 500 }).collect();
        let ratio = hit_ratio(&mut kvd, &requests, 10_000).unwrap();
        assert!((0.45..0.55).contains(&ratio), "half of the requests are for 500 popular keys: {ratio}");
        let (keys, overhead) = kvd.usage();
        assert!((5_000..12_000).contains(&keys) && (10.0..80.0).contains(&overhead), "{keys} keys, {overhead} bytes");
    }
}
