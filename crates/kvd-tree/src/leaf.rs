//! A leaf: a sorted [`Block`] in one allocation of at most 1 KiB. A pair that exceeds this size has a leaf of its own.

use std::any::Any;
use std::ops::Range;
use std::{hint, mem};

use crate::block::{Block, Format, Pair};
use crate::buffer::Buffer;
use crate::meter::Meter;
use crate::{Edit, End};

/// The maximum size of a block with several pairs. It bounds the bytes that an edit copies.
pub(crate) const BLOCK_BYTES_MAX: usize = 1_024 - Buffer::<Header>::size_for(0);

/// The maximum number of pairs in a leaf.
pub(crate) const PAIRS_MAX: usize = 128;

#[derive(Clone)]
struct Header {
    meter: Meter,
    format: Format,
}

#[derive(Clone)]
pub(crate) struct Leaf(Buffer<Header>);

#[inline]
fn fits(count: usize, size: usize) -> bool {
    count == 1 || count <= PAIRS_MAX && size <= BLOCK_BYTES_MAX
}

impl Leaf {
    /// Encodes at least one sorted pair, or returns `None` if the pairs do not fit in one leaf.
    fn new(pairs: &[Pair<'_>]) -> Option<Leaf> {
        let (format, size) = (pairs.len() <= PAIRS_MAX).then(|| Format::of(pairs))?;
        fits(pairs.len(), size).then(|| Leaf::filled(format, size, |to| format.encode(pairs, to)))
    }

    /// Removes as many of the sorted pairs as fill a leaf, and encodes them. Returns `None` if there are no pairs.
    pub(crate) fn take_from(pairs: &mut &[Pair<'_>]) -> Option<Leaf> {
        let candidates = &pairs[..pairs.len().min(PAIRS_MAX)];
        let first = candidates.first()?;

        // The size is an upper bound, because the chosen pairs can have a longer common prefix than all candidates.
        let prefix_len = first.common_prefix_len(candidates.last()?);
        let mut pair_bytes = 0;
        let mut key_len_max = 0;
        let mut count = 0;
        for pair in candidates {
            pair_bytes += pair.bytes() - prefix_len;
            key_len_max = key_len_max.max(pair.key_len() - prefix_len);
            if !fits(
                count + 1,
                prefix_len + pair_bytes + (count + 1) * Format::unsorted(key_len_max, 0).overhead_per_pair(),
            ) {
                break;
            }
            count += 1;
        }

        *pairs = &pairs[count..];
        Some(Leaf::new(&candidates[..count]).expect("the pairs were measured"))
    }

    pub(crate) fn single(key: &[u8], value: &[u8]) -> Leaf {
        Leaf::new(&[Pair { head: &[], tail: key, value }]).expect("a single pair always fits")
    }

    #[inline]
    fn filled(format: Format, size: usize, fill: impl FnOnce(&mut [u8])) -> Leaf {
        Leaf(Buffer::filled(Header { meter: Meter::new(Buffer::<Header>::allocated_for(size)), format }, size, fill))
    }

    #[inline]
    pub(crate) fn block(&self) -> Block<'_> {
        Block::new(self.0.header().format, self.0.bytes())
    }

    /// Returns the number of pairs.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.0.header().format.count()
    }

    /// Returns the size of the allocation.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.0.header().meter.bytes()
    }

    /// Returns the total length of the keys and values.
    #[inline]
    pub(crate) fn pair_bytes(&self) -> usize {
        self.0.header().format.pair_bytes(self.block_bytes())
    }

    #[inline]
    pub(crate) fn block_bytes(&self) -> usize {
        self.0.bytes().len()
    }

    /// See [`Buffer::relocated`].
    pub(crate) fn relocated(&self, should_move: &mut dyn FnMut(&dyn Any) -> bool) -> Option<Leaf> {
        self.0.relocated(should_move).map(Leaf)
    }

    #[inline]
    pub(crate) fn address(&self) -> *const u8 {
        self.0.address()
    }

    #[inline]
    pub(crate) fn reference_count(&self) -> usize {
        self.0.reference_count()
    }

    /// Reads one byte of each cache line. A binary search in a cold leaf would wait for one cache miss after another, while
    /// these misses overlap.
    #[inline]
    pub(crate) fn prefetch(&self) {
        if self.len() > 1 {
            hint::black_box(self.0.bytes().as_chunks::<64>().0.iter().fold(0, |bits, line| bits | line[63]));
        }
    }

    #[inline]
    pub(crate) fn is_shared(&self) -> bool {
        self.0.is_shared()
    }

    /// Returns whether the leaf is at most a quarter full.
    #[inline]
    pub(crate) fn is_small(&self) -> bool {
        self.len() <= PAIRS_MAX / 4 && self.block_bytes() <= BLOCK_BYTES_MAX / 4
    }

    /// Returns whether the leaf holds one pair that is too large to share a leaf.
    fn is_oversized(&self) -> bool {
        self.block_bytes() > BLOCK_BYTES_MAX
    }

    fn pairs(&self, range: Range<usize>) -> impl Iterator<Item = Pair<'_>> {
        let block = self.block();
        range.map(
            #[inline(always)]
            move |index| block.pair(index),
        )
    }

    /// Replaces the pairs in `range` with at most one pair, so that at least one pair remains. Returns the leaves that follow
    /// this one if it had to be split.
    ///
    /// If the pair extends the tree at an `end`, a full leaf stays as it is, and the pair starts a new leaf.
    #[inline]
    pub(crate) fn splice(&mut self, range: Range<usize>, pair: Option<(&[u8], &[u8])>, end: Option<End>) -> Vec<Leaf> {
        let block = self.block();
        match block.splice(range.clone(), pair).filter(|splice| fits(splice.format.count(), splice.size)) {
            Some(splice) => {
                *self = Leaf::filled(splice.format, splice.size, |to| splice.write(to));
                Vec::new()
            }
            None => {
                let (key, value) = pair.expect("a removal always fits");
                let mut leaves = self.rebuilt(range, key, value, end);
                *self = leaves.remove(0);
                leaves
            }
        }
    }

    /// Overwrites a value with one of the same length, in place unless the leaf is shared. Returns `false` if the lengths differ.
    #[inline]
    pub(crate) fn overwrite(&mut self, index: usize, value: &[u8]) -> bool {
        let range = self.block().value_range(index);
        if range.len() != value.len() {
            return false;
        }

        if self.is_shared() {
            self.0 = Buffer::new(self.0.header().clone(), self.0.bytes());
        }
        self.0.change_bytes(|bytes| bytes[range].copy_from_slice(value));
        true
    }

    /// Overwrites a part of the value in a leaf with one pair. The value is first padded with zeros up to `offset`.
    pub(crate) fn write_to_only_value(&mut self, offset: usize, bytes: &[u8]) {
        let old = self.0.bytes();
        let start = self.block().value_range(0).start + offset;
        if self.is_shared() || start + bytes.len() > old.len() {
            let size = old.len().max(start + bytes.len());
            *self = Leaf::filled(self.0.header().format, size, |to| to[..old.len()].copy_from_slice(old));
        }
        self.0.change_bytes(|to| to[start..][..bytes.len()].copy_from_slice(bytes));
    }

    /// Returns the leaves that replace this one when a pair does not fit its encoding.
    #[inline(never)]
    fn rebuilt(&self, range: Range<usize>, key: &[u8], value: &[u8], end: Option<End>) -> Vec<Leaf> {
        let pair = Pair { head: &[], tail: key, value };
        let is_outside = range.is_empty() && (range.start == 0 || range.start == self.len());
        let may_stay = is_outside && (end.is_some() || self.is_oversized() || pair.bytes() > BLOCK_BYTES_MAX);

        let mut leaves = Vec::with_capacity(2);
        if !may_stay || fits(self.len() + 1, self.block_bytes() + value.len()) {
            let mut pairs = Vec::with_capacity(self.len() + 1);
            pairs.extend(self.pairs(0..range.start));
            pairs.push(pair);
            pairs.extend(self.pairs(range.end..self.len()));
            if may_stay { leaves.extend(Leaf::new(&pairs)) } else { pack(&pairs, &mut leaves) }
        }

        if leaves.is_empty() {
            leaves.push(self.clone());
            leaves.insert(usize::from(range.start > 0), Leaf::single(key, value));
        }
        leaves
    }

    /// Returns the leaves that replace `leaf` after sorted edits. None of them is empty.
    pub(crate) fn edited(leaf: Option<&Leaf>, edits: &[Edit<'_>]) -> Vec<Leaf> {
        let block = leaf.map(Leaf::block).unwrap_or_default();
        let mut leaves = Vec::new();
        let mut pairs = Vec::with_capacity(block.count() + edits.len());
        let mut next = 0;
        let mut keep = |range: Range<usize>, pairs: &mut Vec<_>| match leaf {
            // An oversized leaf is reused, so that an edit next to a large value does not copy the value.
            Some(leaf) if !range.is_empty() && leaf.is_oversized() => {
                pack(&mem::take(pairs), &mut leaves);
                leaves.push(leaf.clone());
            }
            _ => pairs.extend(range.map(|index| block.pair(index))),
        };

        for &(key, value) in edits {
            let (before, after) = block.search(key).map_or_else(|at| (at, at), |at| (at, at + 1));
            keep(next..before, &mut pairs);
            pairs.extend(value.map(|value| Pair { head: &[], tail: key, value }));
            next = after;
        }

        keep(next..block.count(), &mut pairs);
        pack(&pairs, &mut leaves);
        leaves
    }

    /// Returns whether two neighbours should be joined, because one is small and both are likely to fit in one leaf.
    #[inline]
    pub(crate) fn should_join(&self, other: &Leaf) -> bool {
        (self.is_small() || other.is_small())
            && self.len() + other.len() <= PAIRS_MAX
            && self.block_bytes() + other.block_bytes() <= BLOCK_BYTES_MAX * 7 / 8
    }

    /// Joins this leaf and the next one, if the result fits in one leaf.
    pub(crate) fn joined(&self, next: &Leaf) -> Option<Leaf> {
        Leaf::new(&self.pairs(0..self.len()).chain(next.pairs(0..next.len())).collect::<Vec<_>>())
    }

    /// Returns the shortest byte string that is greater than all keys of `previous`, and not greater than any key of
    /// this leaf. It is empty in a tree without keys.
    pub(crate) fn separator_after(&self, previous: &Leaf) -> Vec<u8> {
        let first = self.block().pair(0);
        let previous_last = previous.block().pair(previous.len() - 1);
        first.key_bytes().take(first.common_prefix_len(&previous_last) + 1).collect()
    }
}

/// Appends leaves of similar size that hold `pairs`.
fn pack(pairs: &[Pair<'_>], leaves: &mut Vec<Leaf>) {
    if pairs.is_empty() {
        return;
    }
    if pairs.len() > PAIRS_MAX {
        let chunks = pairs.len().div_ceil(PAIRS_MAX);
        for chunk in pairs.chunks(pairs.len().div_ceil(chunks)) {
            pack(chunk, leaves);
        }
        return;
    }
    if let Some(leaf) = Leaf::new(pairs) {
        return leaves.push(leaf);
    }

    // Splitting at the middle byte also separates an oversized pair from its neighbours in two steps.
    let half = pairs.iter().map(Pair::bytes).sum::<usize>() / 2;
    let mut sum = 0;
    let is_in_first_half = |pair: &&Pair<'_>| {
        sum += pair.bytes();
        sum <= half
    };
    let first_len = pairs.iter().take_while(is_in_first_half).count().clamp(1, pairs.len() - 1);
    let (first, second) = pairs.split_at(first_len);
    pack(first, leaves);
    pack(second, leaves);
}
