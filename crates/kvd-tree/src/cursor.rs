//! Reads a range of pairs in either direction.

use std::ops::Range;

use crate::Tree;
use crate::block::{Block, Pair};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Forward,
    Backward,
}

/// A range of pairs that have not been read yet. It is not an [`Iterator`], because it may assemble each key in a buffer.
pub struct Cursor<'t> {
    /// The trees whose concatenation is read. The cursor finds each leaf by its rank, so it needs no stack.
    trees: &'t [Tree],
    block: Block<'t>,
    /// The rank of the first pair in `block`.
    start: usize,
    ranks: Range<usize>,
    direction: Direction,
    key: Vec<u8>,
}

impl<'t> Cursor<'t> {
    #[inline]
    pub(crate) fn new(trees: &'t [Tree], ranks: Range<usize>, direction: Direction) -> Cursor<'t> {
        let ranks = ranks.start..ranks.end.min(trees.iter().map(Tree::len).sum());
        Cursor { trees, block: Block::default(), start: 0, ranks, direction, key: Vec::new() }
    }

    /// Creates a cursor over a block that is not part of a tree. Ranks past the end are ignored.
    #[inline]
    pub fn in_block(block: Block<'t>, ranks: Range<usize>, direction: Direction) -> Cursor<'t> {
        let ranks = ranks.start..ranks.end.min(block.count());
        Cursor { trees: &[], block, start: 0, ranks, direction, key: Vec::new() }
    }

    /// Returns the next pair without joining the parts of its key.
    #[inline(always)]
    pub fn next_parts(&mut self) -> Option<Pair<'t>> {
        let rank = if self.direction == Direction::Forward { self.ranks.next() } else { self.ranks.next_back() }?;
        if rank.wrapping_sub(self.start) >= self.block.count() {
            self.load(rank);
        }
        Some(self.block.pair(rank - self.start))
    }

    /// Moves to the leaf that contains `rank`.
    #[inline(never)]
    fn load(&mut self, rank: usize) {
        let mut within = rank;
        for tree in self.trees {
            if within < tree.len() {
                let (block, index) = tree.descend_to_rank(within, |_| {});
                self.block = block;
                self.start = rank - index;
                return;
            }
            within -= tree.len();
        }
    }

    /// Returns the next key and value.
    #[inline]
    pub fn next_pair(&mut self) -> Option<(&[u8], &'t [u8])> {
        let pair = self.next_parts()?;
        Some((self.key_from(&pair, 0), pair.value))
    }

    /// Returns the key of `pair` without its first `skip` bytes. The key is copied only if the rest is stored in two parts.
    #[inline(always)]
    pub fn key_from(&mut self, pair: &Pair<'t>, skip: usize) -> &[u8] {
        if pair.head.len() <= skip {
            return &pair.tail[skip - pair.head.len()..];
        }
        if pair.tail.is_empty() { &pair.head[skip..] } else { self.join(&pair.head[skip..], pair.tail) }
    }

    fn join(&mut self, head: &[u8], tail: &[u8]) -> &[u8] {
        self.key.clear();
        self.key.reserve(head.len() + tail.len());
        self.key.extend_from_slice(head);
        self.key.extend_from_slice(tail);
        &self.key
    }
}
