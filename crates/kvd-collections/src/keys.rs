//! The keys under which members are stored in trees, and the encoding of scores.

use kvd_tree::head_of;

use crate::hashing::name_hash;

/// The length of the hash that precedes a name in the tree of members.
pub(crate) const HASH_BYTES: usize = 4;

/// The length of the score or time that precedes a name in an index.
pub(crate) const ORDER_BYTES: usize = 8;

/// The length of a score in a tree or an edit.
pub(crate) const SCORE_BYTES: usize = size_of::<f64>();

const SIGN: u64 = 1 << 63;

/// Calls `use_key` with the key of a member.
#[inline]
pub(crate) fn with_member_key<R>(name: &[u8], use_key: impl FnOnce(&[u8]) -> R) -> R {
    with_joined(name_hash(name).to_be_bytes(), name, use_key)
}

/// Calls `use_key` with the key that orders a member in an index.
#[inline]
pub(crate) fn with_index_key<R>(order: u64, name: &[u8], use_key: impl FnOnce(&[u8]) -> R) -> R {
    with_joined(order.to_be_bytes(), name, use_key)
}

/// Joins two parts of a key, on the stack if they are short.
#[inline]
fn with_joined<const N: usize, R>(head: [u8; N], name: &[u8], use_key: impl FnOnce(&[u8]) -> R) -> R {
    let mut short = [0; 64];
    let mut long = Vec::new();
    let key = short.get_mut(..N + name.len()).unwrap_or_else(|| {
        long.resize(N + name.len(), 0);
        &mut long
    });
    key[..N].copy_from_slice(&head);
    key[N..].copy_from_slice(name);
    use_key(key)
}

/// Maps scores to integers with the same order.
#[inline]
pub(crate) fn score_order(score: f64) -> u64 {
    let bits = score.to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

#[inline]
pub(crate) fn score_from_order(order: u64) -> f64 {
    f64::from_bits(if order & SIGN == 0 { !order } else { order ^ SIGN })
}

/// A score in a packed sorted set. An integer that fits into 1 to 7 bytes is stored in them, as a signed big-endian number.
pub(crate) struct PackedScore {
    bytes: [u8; SCORE_BYTES],
    len: usize,
}

impl PackedScore {
    /// Encodes a score that is not negative zero.
    #[inline]
    pub(crate) fn new(score: f64) -> PackedScore {
        let integer = score as i64;
        let magnitude_bits = i64::BITS - (integer ^ integer >> (i64::BITS - 1)).leading_zeros();
        let len = magnitude_bits as usize / 8 + 1;

        if integer as f64 == score && len < SCORE_BYTES {
            PackedScore { bytes: (integer << (8 * (SCORE_BYTES - len))).to_be_bytes(), len }
        } else {
            PackedScore { bytes: score.to_le_bytes(), len: SCORE_BYTES }
        }
    }

    #[inline]
    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Decodes a stored score, packed or not.
#[inline]
pub(crate) fn score_of(value: &[u8]) -> f64 {
    match value.first_chunk() {
        Some(bytes) => f64::from_le_bytes(*bytes),
        None => (head_of(value).cast_signed() >> (8 * (SCORE_BYTES - value.len()))) as f64,
    }
}

/// Decodes a stored expiry time.
#[inline]
pub(crate) fn number_of(value: &[u8]) -> u64 {
    u64::from_le_bytes(value.try_into().expect("a stored number has 8 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_scores_are_exact_and_short_for_integers() {
        let integers = (0..64).flat_map(|bits| [-1.0, 0.0, 1.0].map(|offset| 2_f64.powi(bits) + offset));
        for magnitude in integers.chain([0.5, 1e300, f64::MIN_POSITIVE, f64::INFINITY]) {
            for score in [magnitude, 0.0 - magnitude] {
                assert_eq!(score_of(PackedScore::new(score).as_bytes()).to_bits(), score.to_bits());
            }
        }

        let lengths = [0.0, 127.0, -128.0, 128.0, 1.8e12, 0.5].map(|score| PackedScore::new(score).as_bytes().len());
        assert_eq!(lengths, [1, 1, 1, 2, 6, 8]);
    }
}
