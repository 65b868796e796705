//! A count-min sketch with aging that estimates how often each key was accessed recently, in a few bytes per key.
//!
//! ```text
//!  hash = [ line, as a fraction (32) | - (12) | four counter indexes (20) ]   line = 64 bytes = 4 groups of 32 counters
//! ```
//!
//! A key's four counters share one cache line, so an access costs one cache miss. The estimate is their minimum,
//! because collisions can only raise a counter. An access increments only the counters at that minimum (conservative
//! update). Missing keys are counted too, so a hot key keeps its frequency after eviction.
//!
//! Aging is incremental. Lines are halved in rotation, at a rate that halves every counter once per
//! [`USES_PER_HALVING`] accesses per stored key.

/// One cache line of 4-bit counters.
#[derive(Clone, Copy)]
#[repr(align(64))]
struct Line([u64; WORDS]);

const WORDS: usize = 8;

/// The value at which a counter saturates.
const COUNT_MAX: u64 = 15;

/// The number of stored keys per line, which gives 8 counters (4 bytes) per key. A larger sketch would be more
/// accurate, but would lower the hit rate by taking memory from keys.
const KEYS_PER_LINE: u64 = 16;

/// The number of accesses per stored key between two halvings of a counter. Higher values suit steady traffic, and
/// lower values adapt faster. See decision record 8 for measurements.
const USES_PER_HALVING: u64 = 8;

/// The access frequency sketch of a store.
pub(crate) struct FrequencySketch {
    /// The counters, in hash order.
    lines: Vec<Line>,
    /// The line to be halved next.
    next_halved: usize,
    /// The number of accesses since a line was last halved.
    uses: u64,
    /// The number of accesses after which the next line is halved.
    interval: u64,
}

impl FrequencySketch {
    pub(crate) fn new() -> FrequencySketch {
        let mut frequency = FrequencySketch { lines: vec![Line([0; WORDS])], next_halved: 0, uses: 0, interval: 1 };
        frequency.fit(0);
        frequency
    }

    /// Returns the sketch's memory use in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        size_of_val(&*self.lines) as u64
    }

    /// Resizes the sketch for `keys` keys, preserving the counts.
    pub(crate) fn fit(&mut self, keys: u64) {
        let wanted = keys.div_ceil(KEYS_PER_LINE).max(1);
        let lines = self.lines.len() as u64;
        // Use hysteresis so that small changes in the number of keys do not cause a resize.
        if lines < wanted || lines > 2 * wanted {
            self.resize(wanted + wanted / 8);
        }
        self.interval = (USES_PER_HALVING * keys / self.lines.len() as u64).max(1);
    }

    /// Resizes the sketch. Each new line takes the maximum of the old lines that overlap its hash range.
    fn resize(&mut self, lines: u64) {
        let old = self.lines.len() as u64;
        let line = |at: u64| {
            let mut line = Line([0; WORDS]);
            let first = at * old / lines;
            let last = ((at + 1) * old - 1) / lines;
            for old_line in &self.lines[first as usize..=last as usize] {
                line.take_higher(old_line);
            }
            line
        };

        self.lines = (0..lines).map(line).collect();
        self.next_halved = 0;
    }

    /// Records one access.
    pub(crate) fn count(&mut self, hash: u64) {
        let at = self.line_of(hash);
        let least = self.lines[at].least(hash);
        if least < COUNT_MAX {
            self.lines[at].raise(hash, least);
        }

        self.uses += 1;
        if self.uses >= self.interval {
            self.uses = 0;
            self.lines[self.next_halved].halve();
            self.next_halved = (self.next_halved + 1) % self.lines.len();
        }
    }

    /// Returns the estimated number of recent accesses, up to 15. Collisions occasionally make the estimate too high.
    pub(crate) fn estimate(&self, hash: u64) -> u64 {
        self.lines[self.line_of(hash)].least(hash)
    }

    fn line_of(&self, hash: u64) -> usize {
        (((hash >> 32) * self.lines.len() as u64) >> 32) as usize
    }
}

/// Returns the word index and bit shift of each of a hash's four counters.
fn counters(hash: u64) -> [(usize, u32); 4] {
    std::array::from_fn(|counter| {
        let bits = hash >> (5 * counter);
        (2 * counter + (bits & 1) as usize, 4 * (bits >> 1 & 15) as u32)
    })
}

impl Line {
    fn least(&self, hash: u64) -> u64 {
        counters(hash).map(|(word, shift)| self.0[word] >> shift & COUNT_MAX).into_iter().min().unwrap_or(0)
    }

    /// Increments the hash's counters that equal `least`.
    fn raise(&mut self, hash: u64, least: u64) {
        for (word, shift) in counters(hash) {
            if self.0[word] >> shift & COUNT_MAX == least {
                self.0[word] += 1 << shift;
            }
        }
    }

    fn halve(&mut self) {
        // The mask stops each counter's lowest bit from shifting into its neighbor.
        for word in &mut self.0 {
            *word = *word >> 1 & 0x7777_7777_7777_7777;
        }
    }

    fn take_higher(&mut self, other: &Line) {
        for (word, other) in self.0.iter_mut().zip(other.0) {
            let higher = |shift: u32| (*word >> shift & COUNT_MAX).max(other >> shift & COUNT_MAX) << shift;
            *word = (0..u64::BITS).step_by(4).map(higher).sum();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a pseudorandom hash of `number`.
    fn hash(number: u64) -> u64 {
        let mixed = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9)
    }

    #[test]
    fn frequent_keys_are_distinguished_from_rare_keys() {
        const KEYS: u64 = 10_000;
        let mut frequency = FrequencySketch::new();
        frequency.fit(KEYS);

        for round in 0..5 {
            // Access a tenth of the keys in every round, and each other key only once.
            for key in 0..KEYS / 10 {
                frequency.count(hash(key));
            }
            for key in 0..KEYS / 5 {
                frequency.count(hash(KEYS + round * KEYS / 5 + key));
            }
        }

        assert!((0..KEYS / 10).all(|key| frequency.estimate(hash(key)) >= 2), "only aging may lower a count");
        let looks_used = (0..KEYS).filter(|key| frequency.estimate(hash(10 * KEYS + key)) > 0).count() as u64;
        assert!(looks_used < KEYS / 10, "{looks_used} of {KEYS} keys that were never accessed have a nonzero count");
        let overcounted = (0..KEYS).filter(|key| frequency.estimate(hash(KEYS + key)) > 1).count() as u64;
        assert!(overcounted < KEYS / 20, "{overcounted} of {KEYS} keys that were accessed once have a count above one");
    }

    #[test]
    fn counts_of_unused_keys_decay() {
        const KEYS: u64 = 1_000;
        let mut frequency = FrequencySketch::new();
        frequency.fit(KEYS);
        for _ in 0..20 {
            frequency.count(hash(1));
        }
        assert_eq!(frequency.estimate(hash(1)), COUNT_MAX);

        // Access enough distinct other keys to halve every line twice.
        for key in 0..2 * USES_PER_HALVING * KEYS + KEYS {
            frequency.count(hash(2 + key));
        }

        let count = frequency.estimate(hash(1));
        assert!((3..=4).contains(&count), "expected the count to be halved about twice, found {count}");
    }

    #[test]
    fn counts_survive_growth_and_shrinking() {
        let mut frequency = FrequencySketch::new();
        frequency.fit(100);
        for key in 0..50 {
            for _ in 0..1 + key % 3 {
                frequency.count(hash(key));
            }
        }
        let counts = |frequency: &FrequencySketch| (0..50).map(|key| frequency.estimate(hash(key))).collect::<Vec<_>>();
        let before = counts(&frequency);
        let bytes = frequency.bytes();

        frequency.fit(1_000_000);
        assert_eq!(counts(&frequency), before);
        assert!(frequency.bytes() > 1_000 * bytes && frequency.bytes() <= 5 * 1_000_000);

        frequency.fit(100);
        assert!(counts(&frequency).iter().zip(&before).all(|(after, before)| after >= before));
        assert_eq!(frequency.bytes(), bytes);
    }
}
