//! Chooses the groups of requests to sample. A group consists of the requests that a worker executes together.
//!
//! The first few requests of each second are all sampled, so that a nearly idle server reports exact numbers. After those, each
//! group is sampled with a fixed probability. The gaps between samples are drawn from a geometric distribution, so a group that
//! is not sampled costs only a decrement, and a periodic workload cannot stay in step with the sampler.

use std::cell::Cell;
use std::ops::Range;

/// The number of requests that are all sampled after [`Sampler::rearm`].
const CREDIT: usize = 12;

/// The mean number of groups per sample after the credit is used up.
const PERIOD: usize = 32;

pub(super) struct Sampler {
    /// The number of groups to skip before the next sample.
    countdown: Cell<u32>,
    credit: Cell<usize>,
    /// The number of groups that the next sample stands for.
    period: Cell<usize>,
    random: Cell<u64>,
}

impl Sampler {
    pub(super) fn new(seed: u64) -> Sampler {
        Sampler { countdown: Cell::new(0), credit: Cell::new(CREDIT), period: Cell::new(1), random: Cell::new(seed) }
    }

    pub(super) fn rearm(&self) {
        self.countdown.set(0);
        self.credit.set(CREDIT);
        self.period.set(1);
    }

    /// Returns whether to sample the current group. If so, it keeps returning `true` until [`Sampler::pick`] is called.
    #[inline]
    pub(super) fn is_due(&self) -> bool {
        let remaining = self.countdown.get().checked_sub(1);
        remaining.map(|remaining| self.countdown.set(remaining)).is_none()
    }

    /// Picks requests from a sampled group of `count`, and schedules the next sample. Returns their indexes, and the number of
    /// requests that each stands for. With `samples_all`, the next group is sampled in any case.
    pub(super) fn pick(&self, count: usize, samples_all: bool) -> (Range<usize>, usize) {
        let picked = if count <= self.credit.get() {
            (0..count, 1)
        } else {
            let index = self.below(count);
            (index..index + 1, count * self.period.get())
        };

        self.credit.set(self.credit.get().saturating_sub(count));
        if self.credit.get() == 0 && !samples_all {
            let uniform = (self.below(1 << 24) + 1) as f32 / (1 << 24) as f32;
            self.countdown.set((uniform.ln() / (1.0 - 1.0 / PERIOD as f32).ln()) as u32);
            self.period.set(PERIOD);
        } else {
            self.period.set(1);
        }
        picked
    }

    /// Returns a random number below `bound`.
    pub(super) fn below(&self, bound: usize) -> usize {
        let mut random = fastrand::Rng::with_seed(self.random.get());
        let number = random.usize(..bound);
        self.random.set(random.get_seed());
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_requests_are_all_sampled() {
        let sampler = Sampler::new(1);
        for _ in 0..2 {
            for count in [1, 10, 1] {
                assert!(sampler.is_due());
                assert_eq!(sampler.pick(count, false), (0..count, 1));
            }
            sampler.rearm();
        }
    }

    #[test]
    fn estimates_do_not_depend_on_the_size_or_order_of_groups() {
        const ROUNDS: usize = 200_000;
        let sampler = Sampler::new(7);
        let mut estimates = [0; 2];
        let mut samples = 0;

        for _ in 0..ROUNDS {
            for (estimate, count) in estimates.iter_mut().zip([1, 16]) {
                if sampler.is_due() {
                    let (picked, weight) = sampler.pick(count, false);
                    *estimate += picked.len() * weight;
                    samples += 1;
                }
            }
        }

        for (found, expected) in [(estimates[0], ROUNDS), (estimates[1], 16 * ROUNDS), (samples, 2 * ROUNDS / PERIOD)] {
            assert!(found.abs_diff(expected) < expected / 20, "expected {expected}, found {found}");
        }
    }
}
