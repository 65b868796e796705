//! Frees large trees in steps.

use std::mem;

use triomphe::{Arc, UniqueArc};

use crate::Tree;
use crate::leaf::Leaf;
use crate::node::{Branch, Children, Node};

/// Frees a limited number of nodes, and collects the subtrees that exceed the limit.
pub struct Disposal {
    nodes_left: usize,
    remaining: Vec<Tree>,
}

impl Disposal {
    /// Creates a disposal that frees about `nodes` nodes. It can exceed that number by the leaves of one branch.
    #[inline]
    pub fn new(nodes: usize) -> Disposal {
        Disposal { nodes_left: nodes, remaining: Vec::new() }
    }

    /// Returns whether the limit has been reached.
    pub fn is_exhausted(&self) -> bool {
        self.nodes_left == 0
    }

    /// Empties `tree`, and frees the nodes that no other tree shares.
    #[inline]
    pub fn release(&mut self, tree: &mut Tree) {
        self.release_node(&mut tree.root);
    }

    /// Returns the subtrees that have not been freed.
    #[inline]
    pub fn into_remaining(self) -> Vec<Tree> {
        self.remaining
    }

    #[inline]
    pub(crate) fn release_node(&mut self, node: &mut Node) {
        match mem::take(node) {
            Node::Empty => {}
            Node::Leaf(leaf) => self.release_leaf(leaf),
            Node::Branch(branch) => self.release_branch(branch),
        }
    }

    #[inline]
    fn release_leaf(&mut self, leaf: Leaf) {
        if !leaf.is_shared() {
            self.nodes_left = self.nodes_left.saturating_sub(1);
        }
    }

    #[inline]
    fn release_branch(&mut self, branch: Arc<Branch>) {
        // Most branches have no other owner, and reading the count saves a locked instruction.
        if let Some(branch) = Arc::try_unique(branch).map_or_else(Arc::into_unique, Some) {
            self.free_branch(branch);
        }
    }

    #[inline(never)]
    fn free_branch(&mut self, branch: UniqueArc<Branch>) {
        if self.is_exhausted() {
            return self.remaining.push(Tree { root: Node::Branch(branch.shareable()) });
        }
        self.nodes_left -= 1;
        match UniqueArc::into_inner(branch).children {
            Children::Leaves(leaves) => leaves.dispose(|leaf| self.release_leaf(leaf)),
            Children::Branches(branches) => branches.dispose(|child| self.release_branch(child)),
        }
    }
}

impl Tree {
    /// Estimates the bytes that dropping the tree would free. It samples one path to see how many nodes are shared.
    pub fn unshared_bytes_estimate(&self) -> usize {
        let mut bytes = self.bytes();
        if let Node::Branch(root) = &self.root {
            root.descend(|branch| {
                let is_unshared = |at: &usize| match &branch.children {
                    Children::Leaves(leaves) => {
                        !leaves.is_linked(*at) && leaves[*at].as_ref().is_some_and(|leaf| !leaf.is_shared())
                    }
                    Children::Branches(branches) => {
                        !branches.is_linked(*at) && branches[*at].as_ref().is_some_and(|child| child.is_unique())
                    }
                };
                bytes = bytes * (0..branch.count()).filter(is_unshared).count() / branch.count();
                (0..branch.count()).find(is_unshared).unwrap_or(0)
            });
        }
        bytes
    }
}
