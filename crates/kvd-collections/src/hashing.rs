//! The hash function behind cursors and checksums. It has no seed and must never change, because members of a cluster exchange
//! both. docs/internals/format-collections.md defines it.

/// Multiplies by an odd constant, and folds the upper half of the product into the lower half.
#[inline]
fn mix(bits: u64) -> u64 {
    let product = u128::from(bits ^ 0x2545_f491_4f6c_dd1d) * 0x9e37_79b9_7f4a_7c15;
    product as u64 ^ (product >> 64) as u64
}

/// Continues the hash `state` with a byte string.
#[inline]
pub(crate) fn hash(state: u64, bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let state =
        words.iter().fold(mix(state ^ bytes.len() as u64), |state, word| mix(state ^ u64::from_le_bytes(*word)));
    let last = match bytes.last_chunk() {
        Some(last) => u64::from_le_bytes(*last).unbounded_shr(64 - 8 * rest.len() as u32),
        None => rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    };
    mix(mix(state ^ last))
}

/// Returns the number that orders the members of a hash, set or sorted set that is not packed.
#[inline]
pub(crate) fn name_hash(name: &[u8]) -> u32 {
    (hash(0, name) >> 32) as u32
}
