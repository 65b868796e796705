//! The nodes of a tree. A branch has its children, their sizes, and the separators between their keys.

use std::ops::Range;
use std::{hint, mem, ptr};

use triomphe::Arc;

use crate::leaf::Leaf;
use crate::meter::{Meter, allocated_bytes};
use crate::separators::Separators;
use crate::slots::{LINK_BYTES_MAX, SLOTS, Slots};

/// The maximum number of children of a branch.
pub(crate) const CHILDREN_MAX: usize = SLOTS;

#[derive(Clone, Default)]
pub(crate) enum Node {
    #[default]
    Empty,
    Leaf(Leaf),
    Branch(Arc<Branch>),
}

/// A node that has been taken out of its parent, or does not have one yet.
pub(crate) struct Sibling {
    /// A lower bound of the node's keys that is greater than the keys of the previous sibling. The bound of the first
    /// sibling is meaningless, because the parent's bound applies.
    pub(crate) bound: Vec<u8>,
    pub(crate) node: Node,
}

/// The sizes of a subtree.
#[derive(Clone, Copy, Default)]
pub(crate) struct Totals {
    pub(crate) len: usize,
    pub(crate) bytes: usize,
    pub(crate) pair_bytes: usize,
}

impl Node {
    #[inline]
    pub(crate) fn totals(&self) -> Totals {
        match self {
            Node::Empty => Totals::default(),
            Node::Leaf(leaf) => Totals { len: leaf.len(), bytes: leaf.bytes(), pair_bytes: leaf.pair_bytes() },
            Node::Branch(branch) => branch.totals(),
        }
    }

    #[inline]
    pub(crate) fn as_leaf(&self) -> Option<&Leaf> {
        if let Node::Leaf(leaf) = self { Some(leaf) } else { None }
    }

    /// Returns the leaf, or `None` if the node is empty. It must not be a branch.
    #[inline]
    pub(crate) fn into_leaf(self) -> Option<Leaf> {
        match self {
            Node::Empty => None,
            Node::Leaf(leaf) => Some(leaf),
            Node::Branch(_) => unreachable!("siblings have the same height"),
        }
    }
}

// In this order, the first cache line has all small fields, and the children and the ends have two lines each.
#[derive(Clone)]
#[repr(C)]
pub(crate) struct Branch {
    _meter: Meter,
    count: u8,
    /// The size of all allocations in the subtree.
    bytes: usize,
    /// The total length of the keys and values in the subtree.
    pair_bytes: usize,
    pub(crate) children: Children,
    /// For each child, the number of pairs in it and the children before it. Unused slots repeat the total.
    ends: [usize; CHILDREN_MAX],
}

/// All children have the same height, so their type is stored once. Unused slots are `None`. The extra slot has the separators.
#[derive(Clone)]
pub(crate) enum Children {
    Leaves(Slots<Leaf, Separators>),
    Branches(Slots<Arc<Branch>, Separators>),
}

impl Branch {
    /// The size of a branch with its reference count and its links, but without its separators.
    pub(crate) const BYTES: usize = allocated_bytes(size_of::<usize>() + size_of::<Branch>()) + LINK_BYTES_MAX;

    /// Creates a branch of 1 to [`CHILDREN_MAX`] siblings, and takes their nodes.
    pub(crate) fn new(siblings: &mut [Sibling]) -> Arc<Branch> {
        let meter = Meter::new(Branch::BYTES);
        let separators = Separators::new(siblings[1..].iter().map(|sibling| &sibling.bound[..]));
        let bytes = meter.bytes() + separators.as_ref().map_or(0, Separators::bytes);
        let count = siblings.len() as u8;
        let children = match siblings[0].node {
            Node::Leaf(_) => Children::Leaves(Slots::new(Default::default(), separators)),
            _ => Children::Branches(Slots::new(Default::default(), separators)),
        };
        let mut branch = Branch { _meter: meter, count, bytes, pair_bytes: 0, ends: [0; _], children };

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

    /// Like [`make_mut`](Branch::make_mut), but for an edit of the one leaf at `path`. It also copies the shared branches below.
    #[inline]
    pub(crate) fn make_path_mut<'b>(branch: &'b mut Arc<Branch>, path: &[u8]) -> &'b mut Branch {
        if !branch.is_unique() {
            *branch = branch.copy_path(path);
        }
        Arc::get_mut(branch).expect("the branch was just copied")
    }

    /// Copies the branches on a path, without counting references to the nodes beside it.
    #[inline(never)]
    fn copy_path(&self, path: &[u8]) -> Arc<Branch> {
        let at = usize::from(path[0]);
        let children = match &self.children {
            Children::Leaves(leaves) => Children::Leaves(leaves.replacing(at, leaves[at].clone())),
            Children::Branches(branches) => {
                let child = branches[at].as_ref().map(|child| child.copy_path(&path[1..]));
                Children::Branches(branches.replacing(at, child))
            }
        };
        Arc::new(Branch { _meter: self._meter.clone(), children, ..*self })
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
        let mut siblings = Vec::with_capacity(self.count() + 1);
        siblings.extend(self.bounds(0..self.count()).map(|bound| Sibling { bound: bound.to_vec(), node: Node::Empty }));
        let nodes = siblings.iter_mut().map(|sibling| &mut sibling.node);
        match &mut self.children {
            Children::Leaves(leaves) => {
                for (node, leaf) in nodes.zip(leaves.edit(0..CHILDREN_MAX)) {
                    *node = leaf.take().map_or(Node::Empty, Node::Leaf);
                }
            }
            Children::Branches(branches) => {
                for (node, branch) in nodes.zip(branches.edit(0..CHILDREN_MAX)) {
                    *node = branch.take().map_or(Node::Empty, Node::Branch);
                }
            }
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
            Children::Leaves(leaves) => leaves.edit_one(at).take().map_or(Node::Empty, Node::Leaf),
            Children::Branches(branches) => branches.edit_one(at).take().map_or(Node::Empty, Node::Branch),
        }
    }

    /// Puts a child into a slot, without updating the totals.
    #[inline(always)]
    pub(crate) fn set(&mut self, at: usize, child: Node) {
        match (&mut self.children, child) {
            (_, Node::Empty) => {}
            (Children::Leaves(leaves), Node::Leaf(leaf)) => *leaves.edit_one(at) = Some(leaf),
            (Children::Branches(branches), Node::Branch(branch)) => *branches.edit_one(at) = Some(branch),
            _ => unreachable!("siblings have the same height"),
        }
    }

    /// Inserts a child after the first one. The branch must not be full.
    pub(crate) fn insert(&mut self, at: usize, Sibling { bound, node }: Sibling) {
        let count = self.count();
        if self.separators().is_some() || !bound.is_empty() {
            let bounds = self.bounds(1..at).chain([&bound[..]]).chain(self.bounds(at..count));
            self.set_separators(Separators::new(bounds));
        }

        match &mut self.children {
            Children::Leaves(leaves) => leaves.edit(at..count + 1).rotate_right(1),
            Children::Branches(branches) => branches.edit(at..count + 1).rotate_right(1),
        }
        self.ends.copy_within(at - 1..CHILDREN_MAX - 1, at);
        self.resize(at, Totals::default(), node.totals());
        self.set(at, node);
        self.count += 1;
    }

    pub(crate) fn is_child_empty(&self, at: usize) -> bool {
        self.ends[at] == self.start(at)
    }

    /// Removes the slot of an empty child, which must not be the only one.
    pub(crate) fn remove_empty(&mut self, at: usize) {
        let count = self.count();
        let removed_bound = at.max(1);
        if self.separators().is_some() {
            let bounds = self.bounds(1..removed_bound).chain(self.bounds(removed_bound + 1..count));
            self.set_separators(Separators::new(bounds));
        }

        match &mut self.children {
            Children::Leaves(leaves) => leaves.edit(at..count).rotate_left(1),
            Children::Branches(branches) => branches.edit(at..count).rotate_left(1),
        }
        self.ends.copy_within(at + 1.., at);
        self.count -= 1;
    }

    /// Returns the lower bounds of a range of children. The bound of the first child is empty.
    fn bounds(&self, children: Range<usize>) -> impl Iterator<Item = &[u8]> {
        children.map(|at| match self.separators() {
            Some(separators) if at > 0 => separators.get(self.count() - 1, at - 1),
            _ => &[],
        })
    }

    /// Returns the lower bounds of all children but the first. Copies of the branch share them. A tree without keys has none.
    #[inline]
    pub(crate) fn separators(&self) -> Option<&Separators> {
        match &self.children {
            Children::Leaves(leaves) => leaves.extra(),
            Children::Branches(branches) => branches.extra(),
        }
    }

    pub(crate) fn set_separators(&mut self, separators: Option<Separators>) {
        let slot = match &mut self.children {
            Children::Leaves(leaves) => leaves.edit_extra(),
            Children::Branches(branches) => branches.edit_extra(),
        };
        let bytes = |separators: &Option<Separators>| separators.as_ref().map_or(0, Separators::bytes);
        self.bytes = self.bytes + bytes(&separators) - bytes(slot);
        *slot = separators;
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
            for end in &mut self.ends[at..] {
                *end = *end + after.len - before.len;
            }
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

    /// Returns the index of the child whose range contains `key`. `head` is the key's first 8 bytes as a number.
    #[inline]
    pub(crate) fn child_for(&self, key: &[u8], head: u64) -> usize {
        self.separators().map_or(0, |separators| separators.search(self.count() - 1, key, head))
    }

    /// Like [`child_for`](Branch::child_for), but the result can be too high if a separator starts with `head`.
    #[inline]
    pub(crate) fn child_near(&self, head: u64) -> usize {
        self.separators().map_or(0, |separators| separators.search_heads(self.count() - 1, head))
    }

    #[inline]
    pub(crate) fn separators_address(&self) -> *const u8 {
        self.separators().map_or(ptr::null(), Separators::address)
    }
}
