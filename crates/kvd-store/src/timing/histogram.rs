//! A lock-free histogram of durations with log-linear buckets: each power of two is divided into eight buckets, so a bucket's
//! upper bound is at most 12.5% above any duration in it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The number of buckets for each power of two.
const STEPS: usize = 8;

/// The number of buckets. The last bucket ends at 2^27 microseconds (134 seconds), and also counts all longer durations.
const BUCKETS: usize = 25 * STEPS;

/// Counts durations in microseconds.
pub struct Histogram {
    counts: [AtomicU64; BUCKETS],
    sum_us: AtomicU64,
}

/// A copy of the counts of one or more histograms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Distribution {
    counts: Vec<u64>,
    sum_us: u64,
}

/// Converts a duration to microseconds, rounded up.
#[inline]
pub fn micros(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1_000_000).saturating_add(duration.subsec_nanos().div_ceil(1_000).into())
}

fn bucket_of(us: u64) -> usize {
    let below = us.saturating_sub(1);
    let shift = (below | STEPS as u64).ilog2() - STEPS.ilog2();
    (shift as usize * STEPS + (below >> shift) as usize).min(BUCKETS - 1)
}

/// Returns the longest duration in a bucket.
fn bound_us(bucket: usize) -> u64 {
    let shift = (bucket / STEPS).saturating_sub(1);
    ((bucket - shift * STEPS + 1) as u64) << shift
}

impl Histogram {
    pub const fn new() -> Histogram {
        Histogram { counts: [const { AtomicU64::new(0) }; BUCKETS], sum_us: AtomicU64::new(0) }
    }

    /// Counts a duration `count` times.
    #[inline]
    pub fn record(&self, us: u64, count: u64) {
        self.counts[bucket_of(us)].fetch_add(count, Ordering::Relaxed); // Relaxed: the count guards no other data
        self.sum_us.fetch_add(us.wrapping_mul(count), Ordering::Relaxed); // Relaxed: the sum guards no other data
    }

    pub fn read(&self) -> Distribution {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed); // Relaxed: the counts guard no other data
        Distribution { counts: self.counts.iter().map(read).collect(), sum_us: read(&self.sum_us) }
    }
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram::new()
    }
}

impl Default for Distribution {
    fn default() -> Distribution {
        Distribution { counts: vec![0; BUCKETS], sum_us: 0 }
    }
}

impl Distribution {
    pub fn add(&mut self, other: &Distribution) {
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
        self.sum_us = self.sum_us.wrapping_add(other.sum_us);
    }

    /// Removes the durations of an earlier copy of the same histograms.
    pub fn subtract(&mut self, earlier: &Distribution) {
        for (count, before) in self.counts.iter_mut().zip(&earlier.counts) {
            *count = count.saturating_sub(*before);
        }
        self.sum_us = self.sum_us.wrapping_sub(earlier.sum_us);
    }

    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    pub fn sum_us(&self) -> u64 {
        self.sum_us
    }

    /// Returns the upper bound of the bucket that contains the quantile, or `None` if there are no durations.
    pub fn quantile_us(&self, quantile: f64) -> Option<u64> {
        let rank = ((self.count() as f64 * quantile).ceil() as u64).max(1);
        self.cumulative().find(|(_, count)| *count >= rank).map(|(bound_us, _)| bound_us)
    }

    /// Returns each power of two in microseconds, with the number of durations that do not exceed it.
    pub fn by_powers_of_two(&self) -> impl Iterator<Item = (u64, u64)> {
        self.cumulative().filter(|(bound_us, _)| bound_us.is_power_of_two())
    }

    fn cumulative(&self) -> impl Iterator<Item = (u64, u64)> {
        self.counts.iter().enumerate().scan(0, |total, (bucket, count)| {
            *total += count;
            Some((bound_us(bucket), *total))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_are_inclusive() {
        for bucket in 0..BUCKETS {
            assert_eq!(bucket_of(bound_us(bucket)), bucket);
            assert_eq!(bucket_of(bound_us(bucket) + 1), (bucket + 1).min(BUCKETS - 1));
        }
        assert_eq!((bucket_of(0), bucket_of(u64::MAX), bound_us(BUCKETS - 1)), (0, BUCKETS - 1, 1 << 27));
    }

    #[test]
    fn quantiles_follow_the_counts() {
        let histogram = Histogram::new();
        assert_eq!(histogram.read().quantile_us(0.5), None);
        histogram.record(5, 98);
        let earlier = histogram.read();
        histogram.record(1_000, 2);
        let mut all = histogram.read();
        assert_eq!([0.5, 0.98, 0.99].map(|quantile| all.quantile_us(quantile).unwrap()), [5, 5, 1_024]);
        assert_eq!(Vec::from_iter(all.by_powers_of_two().take(4)), [(1, 0), (2, 0), (4, 0), (8, 98)]);
        all.subtract(&earlier);
        assert_eq!((all.count(), all.sum_us(), all.quantile_us(0.5)), (2, 2_000, Some(1_024)));
    }
}
