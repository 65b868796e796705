//! A tree whose first and last leaves are stored beside it, so that most edits at its ends copy one leaf and no path.

use std::mem;
use std::ops::Range;

use crate::node::Node;
use crate::{Cursor, Direction, Disposal, End, Position, Relocation, Tree};

const FRONT: usize = 0;
const BODY: usize = 1;
const BACK: usize = 2;

/// A sequence of values or a sorted map, like a [`Tree`], that is optimised for edits at both ends.
#[derive(Clone, Default)]
pub struct Deque {
    /// Three trees, whose concatenation is the content. The outer ones have at most one leaf, and any of them can be empty.
    parts: [Tree; 3],
}

impl From<Tree> for Deque {
    fn from(body: Tree) -> Deque {
        Deque { parts: [Tree::new(), body, Tree::new()] }
    }
}

impl Deque {
    pub const fn new() -> Deque {
        Deque { parts: [const { Tree::new() }; _] }
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.parts.iter().map(Tree::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.parts.iter().all(Tree::is_empty)
    }

    /// Returns the size of all nodes in bytes, including nodes that are shared with clones.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.parts.iter().map(Tree::bytes).sum()
    }

    /// Returns the total length of all keys and values.
    #[inline]
    pub fn pair_bytes(&self) -> usize {
        self.parts.iter().map(Tree::pair_bytes).sum()
    }

    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.parts.iter().rev().find_map(|part| part.get(key))
    }

    /// Returns the number of keys that are less than `key`.
    pub fn rank(&self, key: &[u8]) -> usize {
        match self.parts[BACK].rank(key) {
            0 => self.parts[FRONT].rank(key) + self.parts[BODY].rank(key),
            rank => self.parts[FRONT].len() + self.parts[BODY].len() + rank,
        }
    }

    /// Returns a cursor over a range of ranks. Ranks past the end are ignored.
    #[inline]
    pub fn range(&self, ranks: Range<usize>, direction: Direction) -> Cursor<'_> {
        Cursor::new(&self.parts, ranks, direction)
    }

    /// Adds or replaces a pair. Returns whether that changed anything.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> bool {
        let (part, (position, old)) = self.locate(key);
        if old == Some(value) {
            return false;
        }
        self.put_at(part, &position, key, value);
        true
    }

    /// Overwrites a part of a value, which is first padded with zeros up to `offset`. A missing value counts as empty.
    pub fn write(&mut self, key: &[u8], offset: usize, bytes: &[u8]) {
        let (part, (position, old)) = self.locate(key);
        if position.is_occupied && position.leaf_len == 1 {
            // This copies a large value once instead of twice.
            return self.parts[part].edit_leaf(&position.path, None, &mut |node, _| {
                let Node::Leaf(leaf) = node else { unreachable!("an occupied position is in a leaf") };
                leaf.write_to_only_value(offset, bytes);
                Vec::new()
            });
        }

        let mut value = old.unwrap_or_default().to_vec();
        value.resize(value.len().max(offset + bytes.len()), 0);
        value[offset..][..bytes.len()].copy_from_slice(bytes);
        self.put_at(part, &position, key, &value);
    }

    /// Returns the part that has `key` or should get it, and the key's position and value in that part.
    #[inline]
    fn locate(&self, key: &[u8]) -> (usize, (Position, Option<&[u8]>)) {
        let in_back = self.parts[BACK].locate(key);
        if in_back.0.is_before_leaf()
            && let Some(part) = (FRONT..BACK).find(|part| self.parts[*part].rank(key) < self.parts[*part].len())
        {
            return (part, self.parts[part].locate(key));
        }
        (BACK, in_back)
    }

    /// Removes a pair. Returns whether it existed.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        self.parts.iter_mut().any(|part| part.remove(key))
    }

    /// Inserts a value into a sequence without keys.
    ///
    /// # Panics
    /// Panics if `rank` is greater than the length.
    pub fn insert(&mut self, rank: usize, value: &[u8]) {
        let body_start = self.parts[FRONT].len();
        let back_start = body_start + self.parts[BODY].len();
        let (part, start) = match rank {
            _ if rank > 0 && rank >= back_start => (BACK, back_start),
            _ if rank <= body_start => (FRONT, 0),
            _ => (BODY, body_start),
        };

        let position = self.parts[part].position_at(rank - start);
        assert!(position.index <= position.leaf_len, "the rank is past the end");
        self.put_at(part, &position, &[], value);
    }

    /// Replaces a value in a sequence without keys.
    ///
    /// # Panics
    /// Panics unless `rank` is less than the length.
    pub fn replace(&mut self, mut rank: usize, value: &[u8]) {
        let mut part = FRONT;
        while rank >= self.parts[part].len() {
            rank -= self.parts[part].len();
            part += 1;
        }

        let position = Position { is_occupied: true, ..self.parts[part].position_at(rank) };
        self.put_at(part, &position, &[], value);
    }

    /// Removes a range of ranks in logarithmic time, and gives the removed subtrees to `disposal`.
    /// Ranks past the end are ignored.
    pub fn cut(&mut self, ranks: Range<usize>, disposal: &mut Disposal) {
        let len = self.len();
        let [front, body, back] = &mut self.parts;
        if ranks.start == 0 && front.is_empty() && !body.is_empty() {
            *front = body.pop_leaf(End::Front);
        } else if ranks.end == len && back.is_empty() && !body.is_empty() {
            *back = body.pop_leaf(End::Back);
        }

        let mut start = 0;
        for part in &mut self.parts {
            let len = part.len();
            let part_ranks = ranks.start.saturating_sub(start)..ranks.end.saturating_sub(start).min(len);
            if !part_ranks.is_empty() {
                part.cut(part_ranks, disposal);
            }
            start += len;
        }
    }

    /// Empties the deque, and gives its nodes to `disposal`.
    #[inline]
    pub fn release(&mut self, disposal: &mut Disposal) {
        for part in &mut self.parts {
            disposal.release(part);
        }
    }

    /// See [`Relocation::relocate`].
    pub fn relocate(&mut self, relocation: &mut Relocation<'_>) -> bool {
        let mut has_moved = false;
        for part in &mut self.parts {
            has_moved |= relocation.relocate(part);
        }
        has_moved
    }

    /// Puts a pair into one part. If that splits an outer part, its inner leaves move to the body.
    fn put_at(&mut self, part: usize, position: &Position, key: &[u8], value: &[u8]) {
        if part == BODY {
            return self.parts[BODY].put_at(position, key, value);
        }
        let following = self.parts[part].root.splice(position.replaced(), Some((key, value)), position.end());
        if following.is_empty() {
            return;
        }

        let [_, body, back] = &mut self.parts;
        let leaves = following.into_iter().map(|sibling| sibling.node);
        if part == FRONT {
            for leaf in leaves.rev() {
                body.push_leaf(End::Front, leaf);
            }
        } else {
            for leaf in leaves {
                body.push_leaf(End::Back, mem::replace(&mut back.root, leaf));
            }
        }
    }
}
