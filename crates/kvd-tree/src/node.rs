//! The tree's structure, and how a batch of edits splits and merges nodes.
//!
//! An edited subtree is replaced by a list of subtrees of the same height. The list is empty if all pairs were removed,
//! and has several entries after a split. The parent merges small entries with their neighbours, and divides its new
//! children among one or more branches in turn. All leaves therefore stay at the same depth.

use std::sync::Arc;

use crate::Edit;
use crate::leaf::Leaf;

/// The maximum number of children of a branch.
pub(crate) const CHILDREN_MAX: usize = 16;

/// The size of the reference counts in an `Arc` allocation.
const ARC_BYTES: usize = 2 * size_of::<usize>();

#[derive(Clone)]
pub(crate) enum Node {
    Leaf(Leaf),
    Branch(Arc<[Subtree]>),
}

/// A node, with the facts that its parent needs about it.
#[derive(Clone)]
pub(crate) struct Subtree {
    /// A lower bound of this subtree's keys that is greater than the keys of the previous sibling. The bound of a
    /// branch's first child is meaningless, because the branch's own bound applies.
    pub(crate) bound: Arc<[u8]>,
    /// The number of pairs.
    pub(crate) len: usize,
    /// The size of all allocations in the subtree.
    pub(crate) bytes: usize,
    pub(crate) node: Node,
}

/// Returns the index of the child whose range contains `key`.
pub(crate) fn child_for(children: &[Subtree], key: &[u8]) -> usize {
    children[1..].partition_point(|child| *child.bound <= *key)
}

impl Subtree {
    /// Returns a leaf without pairs, to which the first edits of a tree are applied.
    pub(crate) fn empty() -> Subtree {
        Subtree::leaf(Arc::default(), Leaf::new(&[]).expect("an empty leaf fits"))
    }

    fn leaf(bound: Arc<[u8]>, leaf: Leaf) -> Subtree {
        Subtree { bound, len: leaf.len(), bytes: ARC_BYTES + leaf.bytes(), node: Node::Leaf(leaf) }
    }

    fn branch(children: Arc<[Subtree]>) -> Subtree {
        let bytes_of = |child: &Subtree| size_of::<Subtree>() + ARC_BYTES + child.bound.len() + child.bytes;
        Subtree {
            bound: Arc::clone(&children[0].bound),
            len: children.iter().map(|child| child.len).sum(),
            bytes: ARC_BYTES + children.iter().map(bytes_of).sum::<usize>(),
            node: Node::Branch(children),
        }
    }

    /// Returns the child of a branch that has no other children.
    pub(crate) fn only_child(&self) -> Option<&Subtree> {
        match &self.node {
            Node::Branch(children) if children.len() == 1 => children.first(),
            _ => None,
        }
    }

    fn is_small(&self) -> bool {
        match &self.node {
            Node::Leaf(leaf) => leaf.is_small(),
            Node::Branch(children) => children.len() <= CHILDREN_MAX / 4,
        }
    }

    /// Returns the subtrees that replace this one after sorted edits.
    pub(crate) fn edited(&self, edits: &[Edit<'_>]) -> Vec<Subtree> {
        let mut pieces = match &self.node {
            Node::Leaf(leaf) => {
                let leaves = leaf.edited(edits);
                let bound = |at: usize| match at {
                    0 => Arc::default(),
                    _ => leaves[at].separator_after(&leaves[at - 1]),
                };
                (0..leaves.len()).map(|at| Subtree::leaf(bound(at), leaves[at].clone())).collect()
            }
            Node::Branch(children) => into_branches(edited_children(children, edits)),
        };
        if let Some(first) = pieces.first_mut() {
            first.bound = Arc::clone(&self.bound);
        }
        pieces
    }

    /// Returns the subtrees that replace this one and its next sibling when they are merged, or `None` if two leaves
    /// do not fit in one.
    fn merged(&self, next: &Subtree) -> Option<Vec<Subtree>> {
        match (&self.node, &next.node) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                Some(vec![Subtree::leaf(Arc::clone(&self.bound), left.joined(right)?)])
            }
            (Node::Branch(left), Node::Branch(right)) => {
                let mut children = left.to_vec();
                children[0].bound = Arc::clone(&self.bound);
                push_merging(&mut children, Subtree { bound: Arc::clone(&next.bound), ..right[0].clone() });
                children.extend_from_slice(&right[1..]);
                Some(into_branches(children))
            }
            _ => unreachable!("siblings have the same height"),
        }
    }
}

/// Returns a branch's children after sorted edits.
fn edited_children(children: &[Subtree], mut edits: &[Edit<'_>]) -> Vec<Subtree> {
    let mut edited = Vec::with_capacity(children.len() + 1);
    let mut next = 0;
    while let Some((key, _)) = edits.first() {
        let at = child_for(children, key);
        let is_own = |(key, _): &Edit<'_>| children.get(at + 1).is_none_or(|following| **key < *following.bound);
        let (own, later) = edits.split_at(edits.partition_point(is_own));
        push_unchanged(&mut edited, &children[next..at]);
        children[at].edited(own).into_iter().for_each(|piece| push_merging(&mut edited, piece));
        (next, edits) = (at + 1, later);
    }
    push_unchanged(&mut edited, &children[next..]);
    edited
}

/// Appends siblings that were not edited. Only the first can have a new neighbour to merge with.
fn push_unchanged(siblings: &mut Vec<Subtree>, unchanged: &[Subtree]) {
    if let Some((first, others)) = unchanged.split_first() {
        push_merging(siblings, first.clone());
        siblings.extend_from_slice(others);
    }
}

/// Appends a sibling, and merges it with the previous one if either is small.
fn push_merging(siblings: &mut Vec<Subtree>, next: Subtree) {
    match siblings.last().filter(|last| last.is_small() || next.is_small()).and_then(|last| last.merged(&next)) {
        Some(merged) => {
            siblings.pop();
            siblings.extend(merged);
        }
        None => siblings.push(next),
    }
}

/// Divides siblings evenly among as few branches as possible.
pub(crate) fn into_branches(siblings: Vec<Subtree>) -> Vec<Subtree> {
    let branches = siblings.len().div_ceil(CHILDREN_MAX);
    let mut siblings = siblings.into_iter();
    let branch = |branches_left: usize| {
        let children = siblings.len() / branches_left;
        Subtree::branch(siblings.by_ref().take(children).collect())
    };
    (1..=branches).rev().map(branch).collect()
}
