//! The mathematics of HyperLogLog: which register an element updates, and the count that the registers imply. Both must match
//! Redis exactly, so that values can move between the two servers.

const INDEX_BITS: u32 = 14;
pub(super) const REGISTERS: usize = 1 << INDEX_BITS;

/// The number of hash bits that remain after the register's index.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;

/// The number of values that a 6-bit register can have.
pub(super) const REGISTER_VALUES: usize = 64;

const HASH_SEED: u64 = 0xadc8_3b19;

/// Returns the index of an element's register, and the value that the register must at least have.
pub(super) fn register_of(element: &[u8]) -> (usize, u8) {
    let hash = murmur_hash_64a(element);
    let index = hash as usize % REGISTERS;
    let value = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() as u8 + 1;
    (index, value)
}

/// Computes Austin Appleby's MurmurHash64A.
fn murmur_hash_64a(bytes: &[u8]) -> u64 {
    let multiply = |bits: u64| bits.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let fold = |bits: u64| bits ^ bits >> 47;

    let (words, tail) = bytes.as_chunks();
    let mut hash = HASH_SEED ^ multiply(bytes.len() as u64);
    for word in words {
        hash = multiply(hash ^ multiply(fold(multiply(u64::from_le_bytes(*word)))));
    }
    if !tail.is_empty() {
        hash = multiply(hash ^ tail.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)));
    }

    fold(multiply(fold(hash)))
}

/// Estimates the number of distinct elements from the number of registers that have each value.
pub(super) fn cardinality(histogram: &[u32; REGISTER_VALUES]) -> i64 {
    let registers = REGISTERS as f64;
    let saturated = registers * tau((registers - f64::from(histogram[RANK_BITS + 1])) / registers);
    let nonzero = histogram[1..=RANK_BITS].iter().rev().fold(saturated, |sum, count| (sum + f64::from(*count)) * 0.5);
    estimate(nonzero, histogram[0])
}

/// The highest register value that has a [`weight`].
pub(super) const WEIGHED_VALUE_MAX: u8 = 32;

/// Returns `2^-value` in fixed point. The value must not be zero.
pub(super) const fn weight(value: u8) -> u64 {
    1 << (WEIGHED_VALUE_MAX - value)
}

/// Returns the same estimate as [`cardinality`], from the sum of the registers' weights and the number of zero registers. The
/// sum has at most 46 bits, so neither function rounds it.
pub(super) fn cardinality_of_weights(weights: u64, zeros: u32) -> i64 {
    estimate(weights as f64 / (1_u64 << WEIGHED_VALUE_MAX) as f64, zeros)
}

/// Computes the improved raw estimator of Otmar Ertl's "New cardinality estimation algorithms for HyperLogLog sketches" (2017).
fn estimate(nonzero: f64, zeros: u32) -> i64 {
    let registers = REGISTERS as f64;
    let denominator = nonzero + registers * sigma(f64::from(zeros) / registers);
    let alpha = 0.5 / std::f64::consts::LN_2;
    (alpha * registers * registers / denominator).round() as i64
}

/// Sums the series that corrects for the share `x` of registers that are zero.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }

    let mut sum = x;
    let mut weight = 1.0;
    loop {
        x *= x;
        let next = sum + x * weight;
        if next == sum {
            return sum;
        }
        sum = next;
        weight *= 2.0;
    }
}

/// Sums the series that corrects for saturated registers. `x` is the share of the other registers.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }

    let mut sum = 1.0 - x;
    let mut weight = 0.5;
    loop {
        x = x.sqrt();
        let next = sum - (1.0 - x) * (1.0 - x) * weight;
        if next == sum {
            return sum / 3.0;
        }
        sum = next;
        weight *= 0.5;
    }
}
