//! Reads the pairs of a tree in key order.

use crate::leaf::Leaf;
use crate::node::{Node, Subtree, child_for};

/// A position in a tree. It is not an [`Iterator`], because each key is assembled in a buffer that the cursor reuses.
pub struct Cursor<'t> {
    /// For each level above the leaf, the siblings that follow the current path.
    later: Vec<&'t [Subtree]>,
    /// The current leaf, or `None` at the end.
    leaf: Option<&'t Leaf>,
    /// The index of the next pair in the leaf.
    index: usize,
    key: Vec<u8>,
}

impl<'t> Cursor<'t> {
    pub(crate) fn new(root: Option<&'t Subtree>, key: &[u8]) -> Cursor<'t> {
        let mut cursor = Cursor { later: Vec::new(), leaf: None, index: 0, key: Vec::new() };
        if let Some(root) = root {
            cursor.index = cursor.descend(root, |children| child_for(children, key)).rank(key);
        }
        cursor
    }

    /// Moves to a leaf below `subtree`. `choose` selects the child at each branch.
    fn descend(&mut self, mut subtree: &'t Subtree, choose: impl Fn(&[Subtree]) -> usize) -> &'t Leaf {
        loop {
            match &subtree.node {
                Node::Leaf(leaf) => return self.leaf.insert(leaf),
                Node::Branch(children) => {
                    let at = choose(children);
                    self.later.push(&children[at + 1..]);
                    subtree = &children[at];
                }
            }
        }
    }

    /// Returns the next key and value, and moves past them.
    pub fn next_pair(&mut self) -> Option<(&[u8], &'t [u8])> {
        while self.index == self.leaf?.len() {
            let Some(siblings) = self.later.pop() else {
                self.leaf = None;
                return None;
            };
            if let Some((next, others)) = siblings.split_first() {
                self.later.push(others);
                self.descend(next, |_| 0);
                self.index = 0;
            }
        }
        let pair = self.leaf?.pair(self.index);
        self.index += 1;
        self.key.clear();
        self.key.extend_from_slice(pair.head);
        self.key.extend_from_slice(pair.tail);
        Some((&self.key, pair.value))
    }
}
