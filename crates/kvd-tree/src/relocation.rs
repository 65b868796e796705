//! Copies selected nodes to new allocations, so that the allocator can free the pages that they kept in use.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Range;

use triomphe::Arc;

use crate::Tree;
use crate::leaf::Leaf;
use crate::node::{Branch, Children, Node};

/// Moves the nodes in one of several equal parts of each tree. Trees that shared a node share its copy.
pub struct Relocation<'a> {
    should_move: &'a mut dyn FnMut(&dyn Any) -> bool,
    part: usize,
    parts: usize,
    /// The copy of each visited node by the node's address, or `None` if the node stays.
    copies: BTreeMap<*const u8, Option<Node>>,
    /// Keeps the visited nodes allocated, so that their addresses stay unique.
    originals: Vec<Tree>,
}

impl<'a> Relocation<'a> {
    /// Creates a relocation of the part with the index `part`. `should_move` gets an object in each allocation.
    pub fn new(part: usize, parts: usize, should_move: &'a mut dyn FnMut(&dyn Any) -> bool) -> Relocation<'a> {
        Relocation { should_move, part, parts, copies: BTreeMap::new(), originals: Vec::new() }
    }

    /// Returns whether the allocation that contains `object` should move.
    pub fn should_move(&mut self, object: &dyn Any) -> bool {
        (self.should_move)(object)
    }

    /// Moves nodes of `tree`, and returns whether any has moved. The tree's pairs and size do not change.
    pub fn relocate(&mut self, tree: &mut Tree) -> bool {
        let ranks = tree.len() * self.part / self.parts..tree.len() * (self.part + 1) / self.parts;
        let copy = match &tree.root {
            Node::Empty => return false,
            Node::Leaf(leaf) => self.copy_leaf(leaf, 0, &ranks),
            Node::Branch(branch) => self.copy_branch(branch, 0, &ranks),
        };
        self.originals.push(tree.clone());

        let Some(root) = copy else { return false };
        tree.root = root;
        true
    }

    fn copy_leaf(&mut self, leaf: &Leaf, first_rank: usize, ranks: &Range<usize>) -> Option<Node> {
        if let Some(copy) = self.copies.get(&leaf.address()) {
            return copy.clone();
        }
        if !ranks.contains(&first_rank) {
            return None;
        }

        let copy = leaf.relocated(self.should_move).map(Node::Leaf);
        self.copies.insert(leaf.address(), copy.clone());
        copy
    }

    /// Returns a copy of the branch, if it or any node below it moves.
    fn copy_branch(&mut self, branch: &Arc<Branch>, first_rank: usize, ranks: &Range<usize>) -> Option<Node> {
        let address = branch.heap_ptr().cast();
        if let Some(copy) = self.copies.get(&address) {
            return copy.clone();
        }
        if first_rank >= ranks.end || first_rank + branch.totals().len <= ranks.start {
            return None;
        }

        let mut copy = None;
        for at in 0..branch.count() {
            let child_rank = first_rank + branch.start(at);
            let child = match &branch.children {
                Children::Leaves(leaves) => {
                    leaves[at].as_ref().and_then(|leaf| self.copy_leaf(leaf, child_rank, ranks))
                }
                Children::Branches(branches) => {
                    branches[at].as_ref().and_then(|child| self.copy_branch(child, child_rank, ranks))
                }
            };
            if let Some(child) = child {
                copy.get_or_insert_with(|| Branch::clone(branch)).set(at, child);
            }
        }
        if let Some(separators) = branch.separators().and_then(|old| old.relocated(self.should_move)) {
            copy.get_or_insert_with(|| Branch::clone(branch)).set_separators(Some(separators));
        }
        if self.should_move(&**branch) {
            copy.get_or_insert_with(|| Branch::clone(branch));
        }

        let copy = copy.map(|branch| Node::Branch(Arc::new(branch)));
        self.copies.insert(address, copy.clone());
        copy
    }
}
