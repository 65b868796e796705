//! Generates the deterministic request traces for the eviction benchmark.

use clap::ValueEnum;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand_distr::{Distribution, Zipf};

use crate::keys::scramble;

/// Number of phases in the shifting trace, each with different popular keys.
const SHIFTS: usize = 8;

/// One request in N belongs to a scan, in the trace with scans.
const SCAN_SHARE: usize = 4;

/// One new key appears every N requests, in the trace that favours recent keys.
const NEW_SHARE: usize = 8;

/// Base-2 logarithms of the value sizes in the mixed-size trace. All sizes are equally common.
const SIZES_LOG2: std::ops::RangeInclusive<u32> = 4..=13;

/// The access pattern of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Trace {
    /// Zipf distribution with exponent 0.99
    Zipf99,
    /// Zipf distribution with exponent 0.7
    Zipf70,
    /// Zipf 0.99 with values of 16 B to 8 KiB
    ZipfSizes,
    /// Zipf 0.99 mixed with scans
    ZipfScans,
    /// Zipf 0.99 with popular keys that change
    Shifting,
    /// New keys, of which the most recent are the most popular
    Recent,
    /// A loop over more keys than fit
    Loop,
}

/// The size parameters of a trace.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    /// Number of keys in the popularity distribution.
    pub(super) keys: usize,
    pub(super) requests: usize,
    /// Approximate number of keys that fit in a cache.
    pub(super) fitting: usize,
    /// The value size for traces with fixed-size values.
    pub(super) value_bytes: usize,
}

impl Trace {
    pub(super) fn name(self) -> &'static str {
        match self {
            Trace::Zipf99 => "Zipf 0.99",
            Trace::Zipf70 => "Zipf 0.7",
            Trace::ZipfSizes => "Zipf 0.99, values of 16 B to 8 KiB",
            Trace::ZipfScans => "Zipf 0.99, a quarter of it scans",
            Trace::Shifting => "Zipf 0.99 that moves to other keys",
            Trace::Recent => "new keys, and Zipf 0.99 by their age",
            Trace::Loop => "a loop over 1.5 times what fits",
        }
    }

    /// Returns the value size for a key. A key always has the same size.
    pub(super) fn value_bytes(self, key: u32, extent: Extent) -> usize {
        if self != Trace::ZipfSizes {
            return extent.value_bytes;
        }
        let count = SIZES_LOG2.end() - SIZES_LOG2.start() + 1;
        1 << (SIZES_LOG2.start() + key.wrapping_mul(0x9e37_79b9) % count)
    }

    /// Returns key indices in request order.
    pub(super) fn requests(self, extent: Extent) -> Vec<u32> {
        let Extent { keys, requests, fitting, .. } = extent;
        let mut random = SmallRng::seed_from_u64(0x6576_6963);
        let exponent = if self == Trace::Zipf70 { 0.7 } else { 0.99 };
        let zipf = Zipf::new(keys as f64, exponent).expect("the key count and exponent are positive");
        let mut rank = || zipf.sample(&mut random) as usize - 1;

        match self {
            Trace::Zipf99 | Trace::Zipf70 | Trace::ZipfSizes => (0..requests).map(|_| scramble(rank(), keys)).collect(),
            Trace::ZipfScans => {
                // Each scan reads consecutive new keys, with indices above those of the popular keys.
                let burst = fitting / 2;
                let mut scanned = 0;
                let is_scan = |at: usize| at % (SCAN_SHARE * burst) >= (SCAN_SHARE - 1) * burst;
                let request = |at: usize| {
                    if !is_scan(at) {
                        return scramble(rank(), keys);
                    }
                    scanned += 1;
                    (keys + scanned) as u32
                };
                (0..requests).map(request).collect()
            }
            Trace::Shifting => {
                let shift = |at: usize| at * SHIFTS / requests * (keys / SHIFTS);
                (0..requests).map(|at| scramble((rank() + shift(at)) % keys, keys)).collect()
            }
            // The trace starts with `keys` existing keys.
            Trace::Recent => (0..requests).map(|at| (keys + at / NEW_SHARE - rank()) as u32).collect(),
            Trace::Loop => {
                let length = fitting * 3 / 2;
                (0..requests).map(|at| (at % length) as u32).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const EXTENT: Extent = Extent { keys: 10_000, requests: 40_000, fitting: 1_000, value_bytes: 64 };

    #[test]
    fn scans_are_a_quarter_of_the_trace_and_never_repeat() {
        let requests = Trace::ZipfScans.requests(EXTENT);
        let scanned: Vec<u32> = requests.iter().copied().filter(|key| *key as usize >= EXTENT.keys).collect();
        assert_eq!(scanned.len(), EXTENT.requests / SCAN_SHARE);
        assert_eq!(scanned.iter().collect::<HashSet<_>>().len(), scanned.len());
    }

    #[test]
    fn popular_keys_change_in_each_phase() {
        let requests = Trace::Shifting.requests(EXTENT);
        let part = requests.len() / SHIFTS;
        let most_requested = |part: &[u32]| {
            let count = |key: u32| part.iter().filter(|&&each| each == key).count();
            part.iter().copied().max_by_key(|key| count(*key)).unwrap()
        };

        let popular: HashSet<u32> = (0..SHIFTS).map(|at| most_requested(&requests[at * part..][..500])).collect();
        assert_eq!(popular.len(), SHIFTS);
    }

    #[test]
    fn value_sizes_cover_the_whole_range() {
        let sizes: HashSet<usize> = (0..1_000).map(|key| Trace::ZipfSizes.value_bytes(key, EXTENT)).collect();
        assert_eq!((sizes.len(), sizes.iter().min(), sizes.iter().max()), (10, Some(&16), Some(&8192)));
    }
}
