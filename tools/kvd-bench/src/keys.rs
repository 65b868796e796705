//! Generates keys and access sequences. Sequences are computed before timing starts, so choosing a key adds the same
//! small cost for every map.

use std::fmt;

use bytes::Bytes;
use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rand_distr::{Distribution, Zipf};
use serde::{Deserialize, Serialize};

pub(crate) const KEY_BYTES: usize = 16;
/// The size of the values in the benchmarks of the engine and other maps.
pub(crate) const VALUE_BYTES: usize = 64;

/// The Zipf exponent used by YCSB and most cache benchmarks.
const ZIPF_EXPONENT: f64 = 0.99;
const SEQUENCE_MAX: usize = 1 << 22;
/// Minimum length of a key access sequence. A sequence of this length is short enough to leave a small map in the CPU
/// cache, but too long for the CPU to predict.
const SEQUENCE_MIN: usize = 1 << 16;
/// A prime larger than any key count, so multiplication modulo the key count is a permutation.
const PRIME: u64 = 4_294_967_291;

/// Computes the key for an index. Loading it from a table would add a cache miss to each operation.
#[inline]
pub(crate) fn key(index: u32) -> [u8; KEY_BYTES] {
    let wide = u64::from(index) + 1;
    let mixed = wide.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut key = [0; KEY_BYTES];
    key[..8].copy_from_slice(&(mixed ^ (mixed >> 32)).to_le_bytes());
    key[8..].copy_from_slice(&wide.to_le_bytes());
    key
}

/// Permutes `0..keys` so that allocators and prefetchers cannot exploit the order.
pub(crate) fn scramble(rank: usize, keys: usize) -> u32 {
    (rank as u64 * PRIME % keys as u64) as u32
}

/// Formats a key count, such as `10 M`.
pub(crate) fn count(keys: usize) -> String {
    match keys {
        _ if keys >= 1_000_000 && keys.is_multiple_of(1_000_000) => format!("{} M", keys / 1_000_000),
        _ if keys >= 1_000 && keys.is_multiple_of(1_000) => format!("{} k", keys / 1_000),
        _ => keys.to_string(),
    }
}

/// Returns a value whose first byte is 0. Chained gets use that byte to create a data dependency.
pub(crate) fn value() -> Bytes {
    (0..VALUE_BYTES).map(|index| index as u8).collect::<Vec<u8>>().into()
}

/// A distribution of accesses over keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Dist {
    /// All keys are equally likely
    Uniform,
    /// Zipf distribution with exponent 0.99, with the popular keys scattered
    Zipf,
    /// A single key
    #[value(skip)]
    Hot,
}

impl fmt::Display for Dist {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Dist::Uniform => "uniform",
            Dist::Zipf => "Zipf",
            Dist::Hot => "one key",
        })
    }
}

/// Returns key indices in access order.
pub(crate) fn sequence(dist: Dist, keys: usize) -> Vec<u32> {
    let mut random = SmallRng::seed_from_u64(0x6b76_6400 + keys as u64);
    let length = (4 * keys).clamp(SEQUENCE_MIN, SEQUENCE_MAX);
    match dist {
        Dist::Uniform => (0..length).map(|_| random.random_range(0..keys as u32)).collect(),
        Dist::Zipf => {
            let zipf = Zipf::new(keys as f64, ZIPF_EXPONENT).expect("the key count and exponent are positive");
            (0..length).map(|_| scramble(zipf.sample(&mut random) as usize - 1, keys)).collect()
        }
        Dist::Hot => vec![0; SEQUENCE_MIN],
    }
}

/// A cursor that cycles through a sequence of key indices.
pub(crate) struct KeyCursor<'a> {
    sequence: &'a [u32],
    position: usize,
}

impl<'a> KeyCursor<'a> {
    pub(crate) fn new(sequence: &'a [u32], start: usize) -> Self {
        KeyCursor { sequence, position: start % sequence.len() }
    }

    #[inline]
    pub(crate) fn next(&mut self) -> u32 {
        let index = self.sequence[self.position];
        self.position += 1;
        if self.position == self.sequence.len() {
            self.position = 0;
        }
        index
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn scrambled_keys_are_distinct() {
        for keys in [16, 1_000, 4_096, 100_000] {
            let distinct: HashSet<_> = (0..keys).map(|rank| key(scramble(rank, keys))).collect();
            assert_eq!(distinct.len(), keys);
        }
    }

    #[test]
    fn distributions_have_the_expected_frequencies() {
        let keys = 1_000;
        let share = |dist, index| {
            let sequence = sequence(dist, keys);
            sequence.iter().filter(|&&each| each == index).count() as f64 / sequence.len() as f64
        };

        // The sum of rank^-0.99 over a thousand ranks is 7.73.
        let first = share(Dist::Zipf, scramble(0, keys));
        let tenth = share(Dist::Zipf, scramble(9, keys));
        assert!((0.12..0.14).contains(&first), "{first}");
        assert!((0.011..0.016).contains(&tenth), "{tenth}");

        let any = share(Dist::Uniform, 17);
        assert!((0.0005..0.0015).contains(&any), "{any}");
    }

    #[test]
    fn cursor_wraps_around() {
        let mut cursor = KeyCursor::new(&[7, 8, 9], 5);
        assert_eq!([cursor.next(), cursor.next(), cursor.next(), cursor.next()], [9, 7, 8, 9]);
    }
}
