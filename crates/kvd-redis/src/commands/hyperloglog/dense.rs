//! The dense encoding of a HyperLogLog's registers, which has 6 bits for each register, lowest bit first.

use std::ops::Range;

use super::estimate::{REGISTER_VALUES, REGISTERS, WEIGHED_VALUE_MAX, cardinality, cardinality_of_weights, weight};

pub(super) const BYTES: usize = REGISTERS * 6 / 8;

/// A tally describes up to 256 registers in three bit fields: the sum of their weights, the number of zeros, and the number of
/// values that are too high to have a weight. These are the units of the last two fields.
const ONE_ZERO: u64 = 1 << 40;
const ONE_TOO_HIGH: u64 = 1 << 52;
const TALLIED_BYTES: usize = 256 * 6 / 8;

/// The tally of each pair of registers.
static TALLIES: [u64; REGISTER_VALUES * REGISTER_VALUES] = {
    let mut tallies = [0; REGISTER_VALUES * REGISTER_VALUES];
    let mut pair = 0;
    while pair < tallies.len() {
        tallies[pair] = tally_of((pair / REGISTER_VALUES) as u8) + tally_of((pair % REGISTER_VALUES) as u8);
        pair += 1;
    }
    tallies
};

const fn tally_of(value: u8) -> u64 {
    match value {
        0 => ONE_ZERO,
        1..=WEIGHED_VALUE_MAX => weight(value),
        _ => ONE_TOO_HIGH,
    }
}

/// Reads up to 8 little-endian bytes.
fn word_of<const N: usize>(bytes: &[u8; N]) -> u64 {
    let mut word = [0; 8];
    word[..N].copy_from_slice(bytes);
    u64::from_le_bytes(word)
}

pub(super) fn get(registers: &[u8], index: usize) -> u8 {
    let group = &registers.as_chunks::<3>().0[index / 4];
    (word_of(group) >> (index % 4 * 6) & 0x3f) as u8
}

pub(super) fn set(registers: &mut [u8], index: usize, value: u8) {
    let group = &mut registers.as_chunks_mut::<3>().0[index / 4];
    let shift = index % 4 * 6;
    let word = word_of(group) & !(0x3f << shift) | u64::from(value) << shift;
    group.copy_from_slice(&word.to_le_bytes()[..3]);
}

/// Returns the bytes that hold a range of registers.
pub(super) fn bytes_of(indexes: Range<usize>) -> Range<usize> {
    indexes.start * 6 / 8..(indexes.end * 6).div_ceil(8)
}

/// Raises each register to its value in `others`. Returns whether any register was lower.
pub(super) fn merge(registers: &mut [u8], others: &[u8]) -> bool {
    let mut raised = 0;
    for (block, other) in registers.as_chunks_mut::<24>().0.iter_mut().zip(others.as_chunks::<24>().0) {
        let old = split(block);
        let other = split(other);
        let mut new = [0; 4];
        for at in 0..4 {
            new[at] = maxima(old[at], other[at]);
            raised |= new[at] ^ old[at];
        }

        for at in 0..3 {
            block[6 * at..][..8].copy_from_slice(&new[at].to_le_bytes());
        }
        block[18..].copy_from_slice(&new[3].to_le_bytes()[..6]);
    }
    raised != 0
}

/// Splits 32 registers into four words, each of which starts with eight of them.
fn split(block: &[u8; 24]) -> [u64; 4] {
    let word_at = |offset: usize| word_of::<8>(block[offset..].first_chunk().expect("the offset is at most 16"));
    [word_at(0), word_at(6), word_at(12), word_at(16) >> 16]
}

/// Raises the first eight registers in `word` to their values in `other`, all at once.
fn maxima(word: u64, other: u64) -> u64 {
    const TOP_BITS: u64 = 0x8208_2082_0820;

    // The lower five bits of a register borrow from its top bit, and never from the next register.
    let is_rest_higher = (other | TOP_BITS).wrapping_sub(word & !TOP_BITS);
    let differing = word ^ other;
    let is_higher = (differing & other | !differing & is_rest_higher) & TOP_BITS;

    let mask = (is_higher << 1) - (is_higher >> 5);
    word ^ differing & mask
}

/// Estimates the number of distinct elements.
pub(super) fn count(registers: &[u8]) -> i64 {
    let mut weights = 0;
    let mut zeros = 0;
    for block in registers.as_chunks::<TALLIED_BYTES>().0 {
        let mut tally = 0;
        for groups in block.as_chunks::<24>().0 {
            let bits_at = |offset: usize| {
                word_of::<2>(groups[offset..].first_chunk().expect("the offset is at most 22")) as usize
            };
            for group in 0..8 {
                tally += TALLIES[bits_at(3 * group) & 0xfff];
                tally += TALLIES[bits_at(3 * group + 1) >> 4];
            }
        }

        if tally >= ONE_TOO_HIGH {
            return count_by_histogram(registers);
        }
        weights += tally % ONE_ZERO;
        zeros += tally / ONE_ZERO;
    }
    cardinality_of_weights(weights, zeros as u32)
}

/// Estimates the number for any register values. Only one element in four billion has a value that needs this.
#[cold]
fn count_by_histogram(registers: &[u8]) -> i64 {
    let mut histogram = [0; REGISTER_VALUES];
    for index in 0..REGISTERS {
        histogram[usize::from(get(registers, index))] += 1;
    }
    cardinality(&histogram)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_and_counting_agree_with_single_registers() {
        let mut rng = fastrand::Rng::with_seed(1);
        for values in [0..1, 1..2, 0..4, 0..33, 20..33, 32..34, 0..64] {
            let mut registers = [0; BYTES];
            let mut others = [0; BYTES];
            let mut expected = [0; BYTES];
            for index in 0..REGISTERS {
                set(&mut registers, index, rng.u8(values.clone()));
                set(&mut others, index, rng.u8(values.clone()));
                set(&mut expected, index, get(&registers, index).max(get(&others, index)));
            }

            assert_eq!(merge(&mut registers, &others), values.len() > 1);
            assert!(!merge(&mut registers, &others));
            assert!(registers == expected, "{values:?}");
            assert_eq!(count(&registers), count_by_histogram(&registers), "{values:?}");
        }
    }
}
