//! An inner node: its children, their sizes, and the separators between their keys.

use std::{hint, mem};

use triomphe::Arc;

use crate::block::append;
use crate::buffer::Buffer;
use crate::leaf::Leaf;
use crate::memory::Meter;
use crate::node::{Node, Sibling, Totals};

/// The maximum number of children of a branch.
pub(crate) const CHILDREN_MAX: usize = 16;

const WORD: usize = size_of::<u64>();

#[derive(Clone)]
pub(crate) struct Branch {
    _meter: Meter,
    count: u8,
    /// The lower bounds of all children but the first. Copies of the branch share them. A tree without keys has none.
    separators: Option<Separators>,
    /// The size of all allocations in the subtree.
    bytes: usize,
    /// The total length of the keys and values in the subtree.
    pair_bytes: usize,
    /// For each child, the number of pairs in it and the children before it. Unused slots repeat the total.
    ends: [usize; CHILDREN_MAX],
    pub(crate) children: Children,
}

/// All children have the same height, so their type is stored once. Unused slots are `None`.
#[derive(Clone)]
pub(crate) enum Children {
    Leaves([Option<Leaf>; CHILDREN_MAX]),
    Branches([Option<Arc<Branch>>; CHILDREN_MAX]),
}

impl Branch {
    /// Creates a branch of 1 to [`CHILDREN_MAX`] siblings, and takes their nodes.
    pub(crate) fn new(siblings: &mut [Sibling]) -> Arc<Branch> {
        let meter = Meter::new(size_of::<usize>() + size_of::<Branch>());
        let separators = Separators::new(&siblings[1..]);
        let bytes = meter.bytes() + separators.as_ref().map_or(0, |separators| separators.0.header().bytes());
        let count = siblings.len() as u8;
        let children = match siblings[0].node {
            Node::Leaf(_) => Children::Leaves(Default::default()),
            _ => Children::Branches(Default::default()),
        };
        let mut branch = Branch { _meter: meter, count, separators, bytes, pair_bytes: 0, ends: [0; _], children };
        let mut len = 0;
        for at in 0..CHILDREN_MAX {
            if let Some(sibling) = siblings.get_mut(at) {
                let totals = sibling.node.totals();
                len += totals.len;
                branch.bytes += totals.bytes;
                branch.pair_bytes += totals.pair_bytes;
                branch.set(at, mem::take(&mut sibling.node));
            }
            branch.ends[at] = len;
        }
        Arc::new(branch)
    }

    /// Returns the branch for editing, after copying it if it is shared.
    #[inline]
    pub(crate) fn make_mut(branch: &mut Arc<Branch>) -> &mut Branch {
        if !branch.is_unique() {
            *branch = branch.copy();
        }
        Arc::get_mut(branch).expect("the branch was just copied")
    }

    #[inline(never)]
    fn copy(&self) -> Arc<Branch> {
        // Atomic increments wait for their cache misses one after another. Reading the counts first overlaps the misses.
        hint::black_box(match &self.children {
            Children::Leaves(leaves) => leaves.iter().flatten().map(Leaf::reference_count).sum::<usize>(),
            Children::Branches(branches) => branches.iter().flatten().map(Arc::strong_count).sum(),
        });
        Arc::new(self.clone())
    }

    /// Takes all children with their bounds. The branch must be replaced afterwards.
    pub(crate) fn take_siblings(&mut self) -> Vec<Sibling> {
        let count = usize::from(self.count);
        let mut siblings = Vec::with_capacity(count + 1);
        for at in 0..count {
            let separators = self.separators.as_ref().filter(|_| at > 0);
            let bound = separators.map(|separators| separators.get(count - 1, at - 1).to_vec()).unwrap_or_default();
            siblings.push(Sibling { bound, node: self.take(at) });
        }
        siblings
    }

    /// Returns the number of children.
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.count.into()
    }

    /// Takes a child for editing. The caller must then call [`set`](Branch::set) and [`resize`](Branch::resize), or replace the
    /// branch.
    #[inline]
    pub(crate) fn take(&mut self, at: usize) -> Node {
        match &mut self.children {
            Children::Leaves(leaves) => leaves[at].take().map_or(Node::Empty, Node::Leaf),
            Children::Branches(branches) => branches[at].take().map_or(Node::Empty, Node::Branch),
        }
    }

    /// Puts a child into an empty slot.
    #[inline(always)]
    pub(crate) fn set(&mut self, at: usize, child: Node) {
        match (&mut self.children, child) {
            (_, Node::Empty) => {}
            (Children::Leaves(leaves), Node::Leaf(leaf)) => leaves[at] = Some(leaf),
            (Children::Branches(branches), Node::Branch(branch)) => branches[at] = Some(branch),
            _ => unreachable!("siblings have the same height"),
        }
    }

    /// Returns whether a branch is at most a quarter full.
    #[inline]
    pub(crate) fn is_small(&self) -> bool {
        self.count() <= CHILDREN_MAX / 4
    }

    /// Returns whether a child is empty, or is small and can be merged with a neighbour.
    #[inline]
    pub(crate) fn should_merge(&self, at: usize) -> bool {
        match &self.children {
            Children::Branches(branches) => {
                branches[at].as_ref().is_none_or(|child| child.is_small() && self.count > 1)
            }
            Children::Leaves(leaves) => leaves[at].as_ref().is_none_or(|leaf| {
                let joins =
                    |at: usize| leaves.get(at).and_then(Option::as_ref).is_some_and(|other| leaf.should_join(other));
                leaf.is_small() && (joins(at.wrapping_sub(1)) || joins(at + 1))
            }),
        }
    }

    /// Returns the leaf that `choose` leads to, by selecting a child of each branch.
    #[inline(always)]
    pub(crate) fn descend(&self, mut choose: impl FnMut(&Branch) -> usize) -> Option<&Leaf> {
        let mut branch = self;
        loop {
            let at = choose(branch) % CHILDREN_MAX;
            match &branch.children {
                Children::Leaves(leaves) => return leaves[at].as_ref(),
                Children::Branches(branches) => branch = branches[at].as_ref()?,
            }
        }
    }

    #[inline]
    pub(crate) fn totals(&self) -> Totals {
        Totals { len: self.ends[CHILDREN_MAX - 1], bytes: self.bytes, pair_bytes: self.pair_bytes }
    }

    /// Records that the totals of a child have changed.
    #[inline]
    pub(crate) fn resize(&mut self, at: usize, before: Totals, after: Totals) {
        self.bytes = self.bytes + after.bytes - before.bytes;
        self.pair_bytes = self.pair_bytes + after.pair_bytes - before.pair_bytes;
        if before.len != after.len {
            self.ends[at..].iter_mut().for_each(|end| *end = *end + after.len - before.len);
        }
    }

    /// Returns the number of pairs in the children before `at`.
    #[inline]
    pub(crate) fn start(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |previous| self.ends[previous])
    }

    /// Returns the index of the child that contains `rank`, or of the last child if the rank is past the end.
    #[inline]
    pub(crate) fn child_at(&self, rank: usize) -> usize {
        self.ends[..CHILDREN_MAX - 1].partition_point(|end| *end <= rank).min(usize::from(self.count) - 1)
    }

    /// Returns the index of the child whose range contains `key`. `head` is the result of [`head_of`] for the key.
    #[inline]
    pub(crate) fn child_for(&self, key: &[u8], head: u64) -> usize {
        let Some(separators) = &self.separators else { return 0 };
        let count = usize::from(self.count) - 1;
        let heads = &separators.0.bytes().as_chunks::<WORD>().0[..count];
        let at = heads.partition_point(|own| u64::from_ne_bytes(*own) < head);
        if heads.get(at) == Some(&head.to_ne_bytes()) { separators.count_up_to(count, at, key) } else { at }
    }
}

/// Returns the first 8 bytes of a key, padded with zeros. Keys with different heads compare as their heads do.
#[inline]
pub(crate) fn head_of(key: &[u8]) -> u64 {
    match key.first_chunk() {
        Some(head) => u64::from_be_bytes(*head),
        None => key.iter().rev().fold(0, |head, byte| head >> 8 | u64::from(*byte) << 56),
    }
}

/// The heads of all separators, then the offsets at which they end, and then the separators.
#[derive(Clone)]
struct Separators(Buffer<Meter>);

impl Separators {
    fn new(siblings: &[Sibling]) -> Option<Separators> {
        let len = Some(siblings.iter().map(|sibling| sibling.bound.len()).sum::<usize>()).filter(|len| *len > 0)?;
        let size = 2 * WORD * siblings.len() + len;
        Some(Separators(Buffer::filled(Meter::new(Buffer::<Meter>::size_for(size)), size, |mut to| {
            siblings.iter().for_each(|sibling| append(&mut to, &head_of(&sibling.bound).to_ne_bytes()));
            let mut end = 0;
            for sibling in siblings {
                end += sibling.bound.len() as u64;
                append(&mut to, &end.to_ne_bytes());
            }
            siblings.iter().for_each(|sibling| append(&mut to, &sibling.bound));
        })))
    }

    /// Returns how many of `count` separators are not greater than `key`, given that the first `low` are less.
    #[inline(never)]
    fn count_up_to(&self, count: usize, mut low: usize, key: &[u8]) -> usize {
        let mut high = count;
        while low < high {
            let middle = low.midpoint(high);
            if self.get(count, middle) <= key { low = middle + 1 } else { high = middle }
        }
        low
    }

    /// Returns one of `count` separators.
    fn get(&self, count: usize, index: usize) -> &[u8] {
        let (ends, bytes) = self.0.bytes()[WORD * count..].split_at(WORD * count);
        let end = |index: usize| u64::from_ne_bytes(ends.as_chunks().0[index]) as usize;
        &bytes[index.checked_sub(1).map_or(0, end)..end(index)]
    }
}
