//! The keys under which members are stored in trees.

use crate::hashing::name_hash;

/// The length of the hash that precedes a name in the tree of members.
pub(crate) const HASH_BYTES: usize = 4;

/// The length of the score or time that precedes a name in an index.
pub(crate) const ORDER_BYTES: usize = 8;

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

/// Decodes a stored score.
#[inline]
pub(crate) fn score_of(value: &[u8]) -> f64 {
    f64::from_bits(number_of(value))
}

/// Decodes a stored expiry time.
#[inline]
pub(crate) fn number_of(value: &[u8]) -> u64 {
    u64::from_le_bytes(value.try_into().expect("a stored number has 8 bytes"))
}
