//! Sorts strings and scores by way of integers, which are much cheaper to compare and to move.

use std::cmp::Ordering;

/// An item's index, after a number that orders the item. Items with the same number need a full comparison.
pub(crate) type Keyed = (u64, usize);

/// Maps numbers other than NaN to integers with the same order.
#[inline]
pub(crate) fn number_key(number: f64) -> u64 {
    let bits = (number + 0.0).to_bits();
    if number < 0.0 { !bits } else { bits | 1 << 63 }
}

/// Returns keys for `count` strings: the 8 bytes that follow their common prefix.
pub(crate) fn string_keys<'s>(count: usize, string_at: impl Fn(usize) -> &'s [u8]) -> Vec<Keyed> {
    let common_prefix = |prefix: &'s [u8], string: &'s [u8]| {
        if prefix.is_empty() || string.starts_with(prefix) {
            return prefix;
        }
        &prefix[..prefix.iter().zip(string).take_while(|(one, other)| one == other).count()]
    };
    let prefix_len = (0..count).map(&string_at).reduce(common_prefix).map_or(0, <[u8]>::len);

    let key_of = |rest: &[u8]| match rest.first_chunk() {
        Some(head) => u64::from_be_bytes(*head),
        None => rest.iter().rev().fold(0, |key, byte| key >> 8 | u64::from(*byte) << 56),
    };
    (0..count).map(|index| (key_of(&string_at(index)[prefix_len..]), index)).collect()
}

/// Sorts items, and keeps the first `count`. `break_tie` gets the indexes of items with the same key. The sort is stable.
pub(crate) fn sort_first(items: &mut Vec<Keyed>, count: usize, break_tie: &dyn Fn(usize, usize) -> Ordering) {
    if count < items.len() / 2 {
        let (_, &mut (last_key, _), _) = items.select_nth_unstable_by_key(count, |(key, _)| *key);
        items.retain(|(key, _)| *key <= last_key);
    }

    items.sort_unstable_by_key(|(key, _)| *key);
    for tied in items.chunk_by_mut(|one, other| one.0 == other.0) {
        tied.sort_unstable_by(|one, other| break_tie(one.1, other.1).then(one.1.cmp(&other.1)));
    }
    items.truncate(count);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_numbers_have_their_order() {
        let keys = [f64::NEG_INFINITY, -2.0, -5e-324, 0.0, 5e-324, 1.5, f64::INFINITY].map(number_key);
        assert!(keys.is_sorted_by(|key, next| key < next));
        assert_eq!(number_key(-0.0), number_key(0.0));
    }

    #[test]
    fn strings_get_the_order_of_a_stable_sort() {
        let mut rng = fastrand::Rng::with_seed(1);
        for len in 0..100 {
            let mut strings = vec![vec![7; rng.usize(..3)]; len];
            for string in &mut strings {
                string.extend((0..rng.usize(..12)).map(|_| rng.u8(..5) / 4));
            }
            let mut expected: Vec<_> = (0..len).collect();
            expected.sort_by_key(|index| &strings[*index]);

            let count = rng.usize(..=len);
            let mut items = string_keys(len, |index| &strings[index]);
            sort_first(&mut items, count, &|one, other| strings[one].cmp(&strings[other]));
            assert!(items.iter().map(|(_, index)| index).eq(&expected[..count]));
        }
    }
}
