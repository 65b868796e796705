//! Computes and applies deltas, which are the edits that turn one plain string into another.
//!
//! A delta uses three of the [`Edit`]s of collections: `Write` overwrites bytes, and `Insert` and `Cut` add and remove bytes.

use std::ops::Range;

use bytes::Bytes;
use kvd_collections::{Damaged, Edit, decode};

/// Equal parts are skipped in blocks of this size.
const BLOCK_BYTES: usize = 256;

/// A write continues across fewer equal bytes than this, because a further edit would take more space than they do.
const GAP_BYTES: usize = 4;

const OUT_OF_RANGE: Damaged = Damaged("a delta reaches past the end of its string");

/// Returns the edits that turn `old` into `new`, or `None` if they would take more than `bytes_max` bytes.
///
/// The edits overwrite any number of ranges, but insert or remove bytes in only one place.
pub fn between(old: &[u8], new: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let prefix_len = common_prefix_len(old, new);
    let suffix_len = if old.len() == new.len() { 0 } else { common_suffix_len(&old[prefix_len..], &new[prefix_len..]) };
    encode(old, new, prefix_len..usize::MAX, suffix_len, bytes_max)
}

/// Like [`between`], but compares only the range `changed`. Outside it, `new` must equal `old` except for appended bytes.
pub fn within(old: &[u8], new: &[u8], changed: Range<usize>, bytes_max: usize) -> Option<Vec<u8>> {
    encode(old, new, changed, 0, bytes_max)
}

/// Encodes the differences within `compared`, and inserts or removes bytes before the last `suffix_len` bytes.
fn encode(old: &[u8], new: &[u8], compared: Range<usize>, suffix_len: usize, bytes_max: usize) -> Option<Vec<u8>> {
    let aligned_len = old.len().min(new.len()) - suffix_len;
    let end = compared.end.min(aligned_len);

    let mut edits = Vec::new();
    let mut offset = compared.start;
    while offset < end
        && let Some(changed) = next_change(&old[..end], &new[..end], offset)
    {
        if edits.len() + changed.len() > bytes_max {
            return None;
        }
        offset = changed.end;
        Edit::Write { offset: changed.start, bytes: &new[changed] }.encode(&mut edits);
    }

    if new.len() > old.len() {
        Edit::Insert { rank: aligned_len, value: &new[aligned_len..new.len() - suffix_len] }.encode(&mut edits);
    } else if new.len() < old.len() {
        Edit::Cut { rank: aligned_len, count: old.len() - new.len() }.encode(&mut edits);
    }
    (edits.len() <= bytes_max).then_some(edits)
}

/// Returns the string that `edits` turn `old` into, in an allocation of its exact size.
///
/// # Errors
/// If the edits are malformed, or do not fit the string.
pub fn apply(old: &[u8], edits: &[u8]) -> Result<Bytes, Damaged> {
    let mut string = old.to_vec();
    for edit in decode(edits) {
        let (start, removed_len, inserted) = match edit? {
            Edit::Write { offset, bytes } => (offset, bytes.len(), bytes),
            Edit::Insert { rank, value } => (rank, 0, value),
            Edit::Cut { rank, count } => (rank, count, &[][..]),
            _ => return Err(Damaged("a delta has an edit that only a collection accepts")),
        };
        let end = start.checked_add(removed_len).filter(|end| *end <= string.len()).ok_or(OUT_OF_RANGE)?;

        string.reserve_exact(inserted.len().saturating_sub(removed_len));
        string.splice(start..end, inserted.iter().copied());
    }
    Ok(string.into_boxed_slice().into())
}

/// Returns the edits that turn the result of `edits` back into `old`.
///
/// # Panics
/// If the edits are not those that [`between`] or [`within`] has returned for `old`.
pub fn inverse(old: &[u8], edits: &[u8]) -> Vec<u8> {
    // The order can stay, because the writes do not overlap, and all lie before the place where the length changes.
    let mut inverse = Vec::new();
    for edit in decode(edits) {
        let undo = match edit {
            Ok(Edit::Write { offset, bytes }) => Edit::Write { offset, bytes: &old[offset..offset + bytes.len()] },
            Ok(Edit::Insert { rank, value }) => Edit::Cut { rank, count: value.len() },
            Ok(Edit::Cut { rank, count }) => Edit::Insert { rank, value: &old[rank..rank + count] },
            _ => unreachable!("a delta has only these edits"),
        };
        undo.encode(&mut inverse);
    }
    inverse
}

/// Returns the first range from `offset` on in which two strings of the same length differ.
fn next_change(old: &[u8], new: &[u8], offset: usize) -> Option<Range<usize>> {
    let start = offset + common_prefix_len(&old[offset..], &new[offset..]);
    if start == old.len() {
        return None;
    }

    let mut end = start + 1;
    while let Some(changed) = (end..old.len()).take(GAP_BYTES).find(|at| old[*at] != new[*at]) {
        end = changed + 1;
    }
    Some(start..end)
}

fn common_prefix_len(left: &[u8], right: &[u8]) -> usize {
    let mut len = equal_blocks_len::<BLOCK_BYTES>(left, right);
    len += equal_blocks_len::<16>(&left[len..], &right[len..]);
    len + equal_blocks_len::<1>(&left[len..], &right[len..])
}

/// Returns the length of the common prefix, rounded down to a multiple of `N`.
fn equal_blocks_len<const N: usize>(left: &[u8], right: &[u8]) -> usize {
    let pairs = left.as_chunks::<N>().0.iter().zip(right.as_chunks::<N>().0);
    N * pairs.take_while(|(left, right)| left == right).count()
}

fn common_suffix_len(left: &[u8], right: &[u8]) -> usize {
    let blocks = left.as_rchunks::<16>().1.iter().rev().zip(right.as_rchunks::<16>().1.iter().rev());
    let len = 16 * blocks.take_while(|(left, right)| left == right).count();

    let bytes = left[..left.len() - len].iter().rev().zip(right[..right.len() - len].iter().rev());
    len + bytes.take_while(|(left, right)| left == right).count()
}
