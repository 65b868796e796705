//! A persistent, counted B+tree that maps byte strings to byte strings.
//!
//! ```
//! use kvd_tree::Tree;
//!
//! let mut tree = Tree::default();
//! tree.apply(&[(b"a", Some(b"1")), (b"b", Some(b"2"))]);
//! let before = tree.clone();
//! tree.remove(b"a");
//! assert_eq!((before.rank(b"b"), tree.rank(b"b")), (1, 0));
//! assert_eq!(tree.seek(b"").next_pair(), Some((&b"b"[..], &b"2"[..])));
//! ```
//!
//! **Persistent.** Cloning a tree takes constant time, and later changes do not affect the clone. A change copies only
//! the shared nodes on its path, so a reader can keep a clone for as long as it likes without blocking a writer. A node is
//! freed when the last tree that uses it is dropped.
//!
//! **Counted.** Each branch knows the number of pairs below each child. The rank of a key, the pair at a rank and the size
//! of any range are found in logarithmic time. A [`Deque`] can also hold a sequence of values without keys.
//!
//! **Compact.** A leaf is one allocation of at most 1 KiB, and stores the common prefix of its keys once. A larger pair has
//! a leaf of its own, which edits of other pairs do not copy.
//!
//! This crate is internal to kvd. Only the items that `kvd-client` exports are stable.

mod block;
mod buffer;
mod change;
mod cursor;
mod deque;
mod disposal;
mod leaf;
mod meter;
mod node;
mod prefetch;
mod relocation;
mod separators;
mod slots;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::{iter, mem, slice};

pub use block::{Block, Format, Pair, Splice, head_of};
pub use buffer::Buffer;
pub use cursor::{Cursor, Direction};
pub use deque::Deque;
pub use disposal::Disposal;
pub use meter::{allocated_bytes, measure};
pub use prefetch::{Prefetch, request_lines};
pub use relocation::Relocation;

use change::LeafEdit;
use leaf::Leaf;
use node::{Branch, Node, Sibling};

/// A change to one key: its new value, or `None` to remove it.
pub type Edit<'a> = (&'a [u8], Option<&'a [u8]>);

/// A limit on the number of branches above a leaf. Each level needs several times as many pairs as the level below.
const HEIGHT_MAX: usize = 32;

/// The size above which most leaves of a tree are unlikely to be in a core's cache.
const CACHED_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Front,
    Back,
}

/// The place of a pair in a tree, or the place where it would be inserted. It is valid for that tree and its clones until
/// they change.
#[derive(Clone, Copy, Default)]
pub struct Position {
    /// The index of the child at each level.
    path: [u8; HEIGHT_MAX],
    height: usize,
    index: usize,
    leaf_len: usize,
    is_occupied: bool,
}

impl Position {
    #[inline]
    fn push(&mut self, child: usize) {
        self.path[self.height] = child as u8;
        self.height += 1;
    }

    /// Returns the indexes of the pairs that a put replaces.
    #[inline]
    fn replaced(&self) -> Range<usize> {
        self.index..self.index + usize::from(self.is_occupied)
    }

    /// Returns the end of the leaf that a put extends.
    #[inline]
    fn end(&self) -> Option<End> {
        match self.index {
            _ if self.is_occupied => None,
            0 => Some(End::Front),
            index => (index == self.leaf_len).then_some(End::Back),
        }
    }

    /// Returns whether the position is before all pairs of its leaf.
    fn is_before_leaf(&self) -> bool {
        !self.is_occupied && self.index == 0
    }
}

/// A sorted map from byte strings to byte strings.
#[derive(Clone, Default)]
pub struct Tree {
    root: Node,
}

impl Tree {
    pub const fn new() -> Tree {
        Tree { root: Node::Empty }
    }

    /// Builds a tree with full nodes in linear time. The keys must be strictly ascending, or all empty.
    pub fn from_sorted(mut pairs: &[Pair<'_>]) -> Tree {
        let mut leaves = iter::from_fn(|| Leaf::take_from(&mut pairs));
        let Some(first) = leaves.next() else { return Tree::new() };
        let following = change::siblings_after(&first, leaves.collect());

        let mut tree = Tree { root: Node::Leaf(first) };
        tree.fix_root(following, None);
        tree
    }

    /// Returns the number of pairs.
    #[inline]
    pub fn len(&self) -> usize {
        self.root.totals().len
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        matches!(self.root, Node::Empty)
    }

    /// Returns the size of all nodes in bytes, including nodes that are shared with clones.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.root.totals().bytes
    }

    /// Returns the total length of all keys and values.
    #[inline]
    pub fn pair_bytes(&self) -> usize {
        self.root.totals().pair_bytes
    }

    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let block = self.descend_to_key(key, |_, _| {})?;
        block.search(key).ok().map(|index| block.pair(index).value)
    }

    /// Returns the position and the value of `key`, so that an edit that depends on the value needs no second search.
    pub fn locate(&self, key: &[u8]) -> (Position, Option<&[u8]>) {
        let mut position = Position::default();
        let Some(block) = self.descend_to_key(key, |_, child| position.push(child)) else { return (position, None) };
        let found = block.search(key);
        position.index = found.unwrap_or_else(|index| index);
        position.is_occupied = found.is_ok();
        position.leaf_len = block.count();
        (position, found.ok().map(|index| block.pair(index).value))
    }

    /// Returns the number of keys that are less than `key`.
    pub fn rank(&self, key: &[u8]) -> usize {
        let mut rank = 0;
        let block = self.descend_to_key(key, |branch, child| rank += branch.start(child));
        rank + block.map_or(0, |block| block.search(key).unwrap_or_else(|index| index))
    }

    /// Returns the number of keys that start with `prefix`.
    pub fn count_prefix(&self, prefix: &[u8]) -> usize {
        prefix_end(prefix).map_or(self.len(), |end| self.rank(&end)) - self.rank(prefix)
    }

    /// Returns a forward cursor at the first key that is not less than `key`.
    pub fn seek(&self, key: &[u8]) -> Cursor<'_> {
        self.range(self.rank(key)..usize::MAX, Direction::Forward)
    }

    /// Returns a cursor over a range of ranks. Ranks past the end are ignored.
    #[inline]
    pub fn range(&self, ranks: Range<usize>, direction: Direction) -> Cursor<'_> {
        Cursor::new(slice::from_ref(self), ranks, direction)
    }

    /// Returns the leaf whose range contains `key`, and reports the child that it chooses at each branch.
    #[inline]
    fn descend_to_key(&self, key: &[u8], mut visit: impl FnMut(&Branch, usize)) -> Option<Block<'_>> {
        let Node::Branch(root) = &self.root else { return self.root.as_leaf().map(Leaf::block) };
        let head = block::head_of(key);
        let leaf = root.descend(|branch| {
            let child = branch.child_for(key, head);
            visit(branch, child);
            child
        })?;

        if root.totals().bytes > CACHED_BYTES_MAX {
            leaf.prefetch();
        }
        Some(leaf.block())
    }

    /// Returns the leaf that contains `rank` and the index in it, and reports the child that it chooses at each branch.
    #[inline]
    fn descend_to_rank(&self, mut rank: usize, mut visit: impl FnMut(usize)) -> (Block<'_>, usize) {
        let leaf = match &self.root {
            Node::Branch(root) => root.descend(|branch| {
                let child = branch.child_at(rank);
                visit(child);
                rank -= branch.start(child);
                child
            }),
            root => root.as_leaf(),
        };
        (leaf.map(Leaf::block).unwrap_or_default(), rank)
    }

    /// Returns the position before the pair at `rank`.
    #[inline]
    fn position_at(&self, rank: usize) -> Position {
        let mut position = Position::default();
        let (block, index) = self.descend_to_rank(rank, |child| position.push(child));
        position.index = index;
        position.leaf_len = block.count();
        position
    }
}

/// Editing.
impl Tree {
    /// Adds or replaces a pair. Returns whether that changed anything.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> bool {
        let (position, old) = self.locate(key);
        let is_change = old != Some(value);
        if is_change {
            self.put_at(&position, key, value);
        }
        is_change
    }

    /// Removes a pair. Returns whether it existed.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let (position, _) = self.locate(key);
        self.remove_at(&position);
        position.is_occupied
    }

    /// Adds or replaces a pair at the position that [`locate`](Tree::locate) has returned for its key.
    pub fn put_at(&mut self, position: &Position, key: &[u8], value: &[u8]) {
        self.splice(position, position.is_occupied.into(), Some((key, value)), position.end());
    }

    /// Removes the pair at a position that [`locate`](Tree::locate) has returned, if there is one.
    pub fn remove_at(&mut self, position: &Position) {
        if position.is_occupied {
            self.splice(position, 1, None, None);
        }
    }

    /// Removes a range of ranks in logarithmic time, and gives the removed subtrees to `disposal`.
    /// Ranks past the end are ignored.
    pub fn cut(&mut self, ranks: Range<usize>, disposal: &mut Disposal) {
        let ranks = ranks.start..ranks.end.min(self.len());
        if ranks.is_empty() {
            return;
        }

        let position = self.position_at(ranks.start);
        if position.index + ranks.len() <= position.leaf_len {
            self.splice(&position, ranks.len(), None, None);
        } else {
            let following = self.root.cut(ranks, disposal);
            self.fix_root(following, None);
        }
    }

    /// Applies a batch of edits. Each affected leaf is rewritten once, so a large batch is cheaper than single edits.
    ///
    /// # Panics
    /// Panics unless the keys are strictly ascending.
    pub fn apply(&mut self, edits: &[Edit<'_>]) {
        assert!(edits.is_sorted_by(|edit, next| edit.0 < next.0), "the keys of a batch must be strictly ascending");
        if !edits.is_empty() {
            let following = self.root.apply(edits);
            self.fix_root(following, None);
        }
    }

    /// Replaces `count` pairs of one leaf with at most one pair.
    fn splice(&mut self, position: &Position, count: usize, pair: Option<(&[u8], &[u8])>, end: Option<End>) {
        let range = position.index..position.index + count;
        let following = match self.root {
            Node::Branch(_) => {
                self.root.edit(&position.path, end, &mut |leaf, end| leaf.splice(range.clone(), pair, end))
            }
            _ => self.root.splice(range, pair, end),
        };
        self.fix_root(following, end);
    }

    fn path_to(&self, end: End) -> [u8; HEIGHT_MAX] {
        let mut position = Position::default();
        if let (Node::Branch(root), End::Back) = (&self.root, end) {
            root.descend(|branch| {
                position.push(branch.count() - 1);
                branch.count() - 1
            });
        }
        position.path
    }

    /// Removes the leaf at one end, and returns it as a tree.
    fn pop_leaf(&mut self, end: End) -> Tree {
        let mut popped = Tree::default();
        self.edit_leaf(&self.path_to(end), None, &mut |leaf, _| {
            popped.root = mem::take(leaf);
            Vec::new()
        });
        popped
    }

    /// Adds a leaf at one end. Its keys must all be beyond that end.
    fn push_leaf(&mut self, end: End, mut pushed: Node) {
        self.edit_leaf(&self.path_to(end), Some(end), &mut |first, _| {
            if end == End::Front || matches!(first, Node::Empty) {
                mem::swap(first, &mut pushed);
            }
            match (first, mem::take(&mut pushed)) {
                (Node::Leaf(first), Node::Leaf(second)) => {
                    vec![Sibling { bound: second.separator_after(first), node: Node::Leaf(second) }]
                }
                _ => Vec::new(),
            }
        });
    }

    #[inline]
    fn edit_leaf(&mut self, path: &[u8], end: Option<End>, edit: &mut LeafEdit<'_>) {
        let following = self.root.edit(path, end, edit);
        self.fix_root(following, end);
    }

    /// Adds levels above a root that has been split, and removes those that have only one child.
    #[inline(always)]
    fn fix_root(&mut self, following: Vec<Sibling>, end: Option<End>) {
        if !following.is_empty() || matches!(&self.root, Node::Branch(root) if root.count() == 1) {
            self.change_height(following, end);
        }
    }

    #[cold]
    fn change_height(&mut self, mut following: Vec<Sibling>, end: Option<End>) {
        while !following.is_empty() {
            following.insert(0, Sibling { bound: Vec::new(), node: mem::take(&mut self.root) });
            following = self.root.replace(following, end);
        }
        while let Node::Branch(root) = &mut self.root
            && root.count() == 1
        {
            self.root = Branch::make_mut(root).take(0);
        }
    }
}

/// Returns the least byte string that is greater than every key that starts with `prefix`. There is none if the prefix
/// is empty or consists of the byte 255.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}
