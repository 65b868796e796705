//! How edits split and merge nodes.
//!
//! An edit changes a node in place, after copying it if it is shared. The node becomes empty if all its pairs are removed, and
//! the edit returns new siblings after a split. In both cases the parent takes its children apart, merges small ones with
//! their neighbours, and divides them among one or more branches in turn. All leaves therefore stay at the same depth.

use std::mem;
use std::ops::Range;

use triomphe::Arc;

use crate::block::head_of;
use crate::disposal::Disposal;
use crate::leaf::Leaf;
use crate::node::{Branch, CHILDREN_MAX, Children, Node, Sibling};
use crate::{Edit, End};

/// A change to a leaf or an empty root. It gets the end of the tree that is being extended, and returns new siblings.
pub(crate) type LeafEdit<'e> = dyn FnMut(&mut Node, Option<End>) -> Vec<Sibling> + 'e;

/// A child that an edit has split, or that should be merged with a neighbour.
struct Imbalance {
    at: usize,
    /// The child's new siblings.
    following: Vec<Sibling>,
    /// The end of the branch that the edit has extended.
    end: Option<End>,
}

impl Node {
    /// Replaces the pairs of a leaf in `range` with at most one pair. Returns the leaf's new siblings.
    #[inline]
    pub(crate) fn splice(
        &mut self,
        range: Range<usize>,
        pair: Option<(&[u8], &[u8])>,
        end: Option<End>,
    ) -> Vec<Sibling> {
        match self {
            Node::Leaf(leaf) if range.len() < leaf.len() || pair.is_some() => {
                if range.len() == 1 && pair.is_some_and(|(_, value)| leaf.overwrite(range.start, value)) {
                    return Vec::new();
                }
                let following = leaf.splice(range, pair, end);
                if following.is_empty() { Vec::new() } else { siblings_after(leaf, following) }
            }
            _ => {
                *self = pair.map_or(Node::Empty, |(key, value)| Node::Leaf(Leaf::single(key, value)));
                Vec::new()
            }
        }
    }

    /// Applies `edit` to the leaf at `path`, and returns this node's new siblings. `end` is set if the edit adds a pair at
    /// that end of the leaf.
    pub(crate) fn edit(&mut self, path: &[u8], end: Option<End>, edit: &mut LeafEdit<'_>) -> Vec<Sibling> {
        let Node::Branch(branch) = self else { return edit(self, end) };
        match edit_below(branch, path, end, edit) {
            Some(imbalance) => self.restructure(imbalance),
            None => Vec::new(),
        }
    }

    /// Rebuilds a branch after an edit of one child. Returns the branch's new siblings.
    #[inline(never)]
    fn restructure(&mut self, Imbalance { at, mut following, end }: Imbalance) -> Vec<Sibling> {
        let Node::Branch(branch) = self else { unreachable!("only a branch has children") };
        let branch = Branch::make_mut(branch);

        // Most splits need not take the branch apart.
        if following.len() == 1 && branch.count() < CHILDREN_MAX {
            branch.insert(at + 1, following.remove(0));
            if end.is_some() || !(branch.should_merge(at) || branch.should_merge(at + 1)) {
                return following;
            }
        }
        // A queue of large values removes a leaf at an end in every edit.
        if branch.count() > 1 && (at == 0 || at + 1 == branch.count()) && branch.is_child_empty(at) {
            branch.remove_empty(at);
            return following;
        }

        let mut siblings = branch.take_siblings();
        siblings.splice(at + 1..at + 1, following);
        self.replace(siblings, end)
    }

    /// Removes a non-empty range of ranks, and returns this node's new siblings.
    pub(crate) fn cut(&mut self, ranks: Range<usize>, disposal: &mut Disposal) -> Vec<Sibling> {
        if ranks.len() == self.totals().len {
            disposal.release_node(self);
            return Vec::new();
        }
        let Node::Branch(branch) = self else { return self.splice(ranks, None, None) };

        let mut siblings = Vec::with_capacity(CHILDREN_MAX);
        let mut start = 0;
        for mut sibling in Branch::make_mut(branch).take_siblings() {
            let len = sibling.node.totals().len;
            let child_ranks = ranks.start.saturating_sub(start)..ranks.end.saturating_sub(start).min(len);
            let following = if child_ranks.is_empty() { Vec::new() } else { sibling.node.cut(child_ranks, disposal) };
            siblings.push(sibling);
            siblings.extend(following);
            start += len;
        }
        self.replace(siblings, None)
    }

    /// Applies sorted edits, and returns this node's new siblings.
    pub(crate) fn apply(&mut self, mut edits: &[Edit<'_>]) -> Vec<Sibling> {
        let Node::Branch(branch) = self else {
            let mut leaves = Leaf::edited(self.as_leaf(), edits).into_iter();
            *self = leaves.next().map_or(Node::Empty, Node::Leaf);
            return self.as_leaf().map(|first| siblings_after(first, leaves.collect())).unwrap_or_default();
        };

        let branch = Branch::make_mut(branch);
        let mut splits = Vec::new();
        let mut must_rebuild = false;
        while let Some((key, _)) = edits.first() {
            let at = branch.child_for(key, head_of(key));
            let child_edits;
            (child_edits, edits) =
                edits.split_at(edits.partition_point(|(key, _)| branch.child_for(key, head_of(key)) == at));

            let mut child = branch.take(at);
            let before = child.totals();
            let following = child.apply(child_edits);
            branch.resize(at, before, child.totals());
            branch.set(at, child);

            must_rebuild |= !following.is_empty() || branch.should_merge(at);
            if !following.is_empty() {
                splits.push((at, following));
            }
        }

        if !must_rebuild {
            return Vec::new();
        }
        let mut siblings = branch.take_siblings();
        for (at, following) in splits.into_iter().rev() {
            siblings.splice(at + 1..at + 1, following);
        }
        self.replace(siblings, None)
    }

    /// Replaces this node with branches that hold `children`, and returns all of them but the first.
    #[inline(never)]
    pub(crate) fn replace(&mut self, children: Vec<Sibling>, end: Option<End>) -> Vec<Sibling> {
        let mut merged = Vec::with_capacity(children.len());
        for child in children {
            push_merging(&mut merged, child, end);
        }
        let mut branches = into_branches(&mut merged, end);
        *self = if branches.is_empty() { Node::Empty } else { branches.remove(0).node };
        branches
    }
}

/// Applies `edit` to the leaf at `path`, and updates the totals of the branch. The caller must restructure the branch if this
/// returns an imbalance.
fn edit_below(branch: &mut Arc<Branch>, path: &[u8], end: Option<End>, edit: &mut LeafEdit<'_>) -> Option<Imbalance> {
    let branch = Branch::make_path_mut(branch, path);
    let at = usize::from(path[0]);
    let end = end.filter(|end| at == if *end == End::Front { 0 } else { branch.count() - 1 });

    let before;
    let mut following = Vec::new();
    let after = match &mut branch.children {
        Children::Leaves(leaves) => {
            let slot = leaves.edit_one(at);
            let mut child = slot.take().map_or(Node::Empty, Node::Leaf);
            before = child.totals();
            following = edit(&mut child, end);
            let after = child.totals();
            *slot = child.into_leaf();
            after
        }
        Children::Branches(branches) => {
            let child = branches.edit_one(at).as_mut().expect("a path leads through existing children");
            before = child.totals();
            match edit_below(child, &path[1..], end, edit) {
                None => child.totals(),
                Some(imbalance) => {
                    let mut child = branch.take(at);
                    following = child.restructure(imbalance);
                    let after = child.totals();
                    branch.set(at, child);
                    after
                }
            }
        }
    };
    branch.resize(at, before, after);

    let is_balanced = following.is_empty() && (after.bytes >= before.bytes || !branch.should_merge(at));
    if is_balanced { None } else { Some(Imbalance { at, following, end }) }
}

/// Gives bounds to the leaves that follow `first`.
pub(crate) fn siblings_after(first: &Leaf, following: Vec<Leaf>) -> Vec<Sibling> {
    let mut siblings: Vec<Sibling> = Vec::with_capacity(following.len());
    for leaf in following {
        let previous = siblings.last().and_then(|previous| previous.node.as_leaf()).unwrap_or(first);
        siblings.push(Sibling { bound: leaf.separator_after(previous), node: Node::Leaf(leaf) });
    }
    siblings
}

/// Appends a sibling unless it is empty, and merges it with the previous one if either is small. A small branch is left
/// alone while the tree grows at an `end`, because it is about to fill up.
fn push_merging(siblings: &mut Vec<Sibling>, mut next: Sibling, end: Option<End>) {
    match (siblings.last_mut().map(|last| &mut last.node), &mut next.node) {
        (_, Node::Empty) => {}
        (Some(Node::Leaf(left)), Node::Leaf(right)) if left.should_join(right) => match left.joined(right) {
            Some(joined) => *left = joined,
            None => siblings.push(next),
        },
        (Some(Node::Branch(left)), Node::Branch(right)) if end.is_none() && (left.is_small() || right.is_small()) => {
            let mut children = Branch::make_mut(left).take_siblings();
            let first_right = children.len();
            children.extend(Branch::make_mut(right).take_siblings());
            children[first_right].bound = next.bound;
            let last = siblings.len() - 1;
            let following = siblings[last].node.replace(children, None);
            siblings.extend(following);
        }
        _ => siblings.push(next),
    }
}

/// Divides siblings among as few branches as possible. The branches have equal sizes, unless the tree grows at an `end`. Then
/// all are full but the one at that end.
fn into_branches(mut siblings: &mut [Sibling], end: Option<End>) -> Vec<Sibling> {
    let mut branches = Vec::new();
    while !siblings.is_empty() {
        let count = match end {
            None => siblings.len() / siblings.len().div_ceil(CHILDREN_MAX),
            Some(End::Back) => siblings.len().min(CHILDREN_MAX),
            Some(End::Front) => (siblings.len() - 1) % CHILDREN_MAX + 1,
        };
        let children;
        (children, siblings) = siblings.split_at_mut(count);
        branches.push(Sibling { bound: mem::take(&mut children[0].bound), node: Node::Branch(Branch::new(children)) });
    }
    branches
}
