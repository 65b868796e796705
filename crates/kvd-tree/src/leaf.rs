//! A leaf: a sorted run of pairs in one immutable allocation.
//!
//! ```text
//!  pair count | prefix length | for each pair: key offset, value offset | prefix | body: key, value, key, value, ...
//!  u16          u32             u16, u16
//! ```
//!
//! The keys in the body lack the common prefix, and offsets count from the start of the body. A pair that exceeds
//! [`BODY_BYTES_MAX`] has a leaf of its own. Its whole key is then the prefix, so both of its offsets are 0.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::Edit;

/// The maximum size of the keys and values in a leaf with several pairs. It bounds the bytes that an edit copies.
pub(crate) const BODY_BYTES_MAX: usize = 1_024;

/// The maximum number of pairs in a leaf.
pub(crate) const PAIRS_MAX: usize = 64;

const HEADER_BYTES: usize = 6;

const OFFSETS_BYTES: usize = 4;

#[derive(Clone)]
pub(crate) struct Leaf(Arc<[u8]>);

/// A borrowed pair. The key is `head` followed by `tail`, so that keys can be read from a leaf without joining them.
#[derive(Clone, Copy)]
pub(crate) struct Pair<'a> {
    pub(crate) head: &'a [u8],
    pub(crate) tail: &'a [u8],
    pub(crate) value: &'a [u8],
}

impl Pair<'_> {
    fn key_len(&self) -> usize {
        self.head.len() + self.tail.len()
    }

    fn key_bytes(&self) -> impl Iterator<Item = u8> {
        self.head.iter().chain(self.tail).copied()
    }

    fn common_prefix_len(&self, other: &Pair<'_>) -> usize {
        self.key_bytes().zip(other.key_bytes()).take_while(|(one, other)| one == other).count()
    }
}

impl Leaf {
    /// Encodes sorted pairs, or returns `None` if they do not fit in one leaf. A single pair always fits.
    pub(crate) fn new(pairs: &[Pair<'_>]) -> Option<Leaf> {
        if pairs.len() > PAIRS_MAX {
            return None;
        }
        let prefix_len = pairs.first().zip(pairs.last()).map_or(0, |(first, last)| first.common_prefix_len(last));
        let body_len: usize = pairs.iter().map(|pair| pair.key_len() - prefix_len + pair.value.len()).sum();
        if body_len > BODY_BYTES_MAX && pairs.len() > 1 {
            return None;
        }
        let mut bytes = Vec::with_capacity(HEADER_BYTES + pairs.len() * OFFSETS_BYTES + prefix_len + body_len);
        bytes.extend_from_slice(&(pairs.len() as u16).to_le_bytes());
        bytes.extend_from_slice(&u32::try_from(prefix_len).expect("a key is shorter than 4 GiB").to_le_bytes());
        let mut key_at = 0;
        for pair in pairs {
            let value_at = key_at + pair.key_len() - prefix_len;
            bytes.extend_from_slice(&(key_at as u32 | (value_at as u32) << 16).to_le_bytes());
            key_at = value_at + pair.value.len();
        }
        bytes.extend(pairs.iter().take(1).flat_map(Pair::key_bytes).take(prefix_len));
        for pair in pairs {
            if let Some(head) = pair.head.get(prefix_len..).filter(|head| !head.is_empty()) {
                bytes.extend_from_slice(head);
            }
            bytes.extend_from_slice(&pair.tail[prefix_len.saturating_sub(pair.head.len())..]);
            bytes.extend_from_slice(pair.value);
        }
        Some(Leaf(bytes.into()))
    }

    /// Returns the number of pairs.
    pub(crate) fn len(&self) -> usize {
        self.number_at(0)
    }

    /// Returns the size of the allocation, without its reference counts.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    fn number_at(&self, at: usize) -> usize {
        usize::from(u16::from_le_bytes([self.0[at], self.0[at + 1]]))
    }

    /// Returns the common prefix and the body.
    pub(crate) fn parts(&self) -> (&[u8], &[u8]) {
        let prefix_len = self.number_at(2) | self.number_at(4) << 16;
        self.0[HEADER_BYTES + self.len() * OFFSETS_BYTES..].split_at(prefix_len)
    }

    pub(crate) fn pair(&self, index: usize) -> Pair<'_> {
        let ((head, body), offsets_at) = (self.parts(), HEADER_BYTES + index * OFFSETS_BYTES);
        let (key_at, value_at) = (self.number_at(offsets_at), self.number_at(offsets_at + 2));
        let end = if index + 1 < self.len() { self.number_at(offsets_at + OFFSETS_BYTES) } else { body.len() };
        Pair { head, tail: &body[key_at..value_at], value: &body[value_at..end] }
    }

    /// Returns the index of `key`, or the index at which it would be inserted as the error.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let (prefix, _) = self.parts();
        let Some(tail) = key.strip_prefix(prefix) else { return Err(if key < prefix { 0 } else { self.len() }) };
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.pair(middle).tail.cmp(tail) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Returns the number of keys that are less than `key`.
    pub(crate) fn rank(&self, key: &[u8]) -> usize {
        self.search(key).unwrap_or_else(|rank| rank)
    }

    /// Returns whether the leaf is at most a quarter full, so that it should be merged with a neighbour.
    pub(crate) fn is_small(&self) -> bool {
        self.len() <= PAIRS_MAX / 4 && self.parts().1.len() <= BODY_BYTES_MAX / 4
    }

    /// Returns whether the leaf holds one pair that is too large to share a leaf.
    fn is_oversized(&self) -> bool {
        self.parts().1.len() > BODY_BYTES_MAX
    }

    /// Returns the leaves that replace this one after sorted edits. None of them is empty.
    pub(crate) fn edited(&self, edits: &[Edit<'_>]) -> Vec<Leaf> {
        let (mut leaves, mut pairs, mut next) = (Vec::new(), Vec::with_capacity(self.len() + edits.len()), 0);
        for &(key, value) in edits {
            let (before, after) = self.search(key).map_or_else(|at| (at, at), |at| (at, at + 1));
            self.keep(next..before, &mut pairs, &mut leaves);
            pairs.extend(value.map(|value| Pair { head: &[], tail: key, value }));
            next = after;
        }
        self.keep(next..self.len(), &mut pairs, &mut leaves);
        pack(&pairs, &mut leaves);
        leaves
    }

    /// Appends a range of this leaf's pairs to `pairs`. An oversized leaf is reused instead, so that an edit next to a
    /// large value does not copy the value.
    fn keep<'a>(&'a self, range: std::ops::Range<usize>, pairs: &mut Vec<Pair<'a>>, leaves: &mut Vec<Leaf>) {
        if !range.is_empty() && self.is_oversized() {
            pack(&std::mem::take(pairs), leaves);
            leaves.push(self.clone());
        } else {
            pairs.extend(range.map(|index| self.pair(index)));
        }
    }

    /// Joins this leaf and the next one, if the result fits in one leaf.
    pub(crate) fn joined(&self, next: &Leaf) -> Option<Leaf> {
        let pairs = [self, next].into_iter().flat_map(|leaf| (0..leaf.len()).map(|index| leaf.pair(index)));
        Leaf::new(&pairs.collect::<Vec<_>>())
    }

    /// Returns the shortest byte string that is greater than all keys of `previous`, and not greater than any key of
    /// this leaf.
    pub(crate) fn separator_after(&self, previous: &Leaf) -> Arc<[u8]> {
        let first = self.pair(0);
        first.key_bytes().take(first.common_prefix_len(&previous.pair(previous.len() - 1)) + 1).collect()
    }
}

/// Appends leaves of similar size that hold `pairs`.
fn pack(pairs: &[Pair<'_>], leaves: &mut Vec<Leaf>) {
    if pairs.is_empty() {
        return;
    }
    match Leaf::new(pairs) {
        Some(leaf) => leaves.push(leaf),
        None => {
            let pieces = pairs.len().div_ceil(PAIRS_MAX).max(2);
            pairs.chunks(pairs.len().div_ceil(pieces)).for_each(|piece| pack(piece, leaves));
        }
    }
}
