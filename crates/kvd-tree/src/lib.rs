//! A persistent, counted B+tree that maps byte strings to byte strings.
//!
//! ```
//! use kvd_tree::Tree;
//!
//! let mut tree = Tree::default();
//! tree.apply(&[(b"a", Some(b"1")), (b"b", Some(b"2"))]);
//! let before = tree.clone();
//! tree.apply(&[(b"a", None)]);
//! assert_eq!((before.rank(b"b"), tree.rank(b"b")), (1, 0));
//! assert_eq!(tree.seek(b"").next_pair(), Some((&b"b"[..], &b"2"[..])));
//! ```
//!
//! **Persistent.** Cloning a tree takes constant time, and later changes do not affect the clone. A change copies only
//! the nodes on its path, so a reader can keep a clone for as long as it likes without blocking a writer.
//!
//! **Counted.** Each branch knows the number of pairs and bytes below each child. The rank of a key, and therefore the
//! size of any range, is found in logarithmic time.
//!
//! **Compact.** A leaf is one allocation of about 1 KiB, and stores the common prefix of its keys once.

mod cursor;
mod leaf;
mod node;
#[cfg(test)]
mod tests;

pub use cursor::Cursor;
use node::{Node, Subtree};

/// A change to one key: its new value, or `None` to remove it.
pub type Edit<'a> = (&'a [u8], Option<&'a [u8]>);

/// A sorted map from byte strings to byte strings.
#[derive(Clone, Default)]
pub struct Tree {
    root: Option<Subtree>,
}

impl Tree {
    /// Returns the number of pairs.
    pub fn len(&self) -> usize {
        self.root.as_ref().map_or(0, |root| root.len)
    }

    pub fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    /// Returns the size of all nodes in bytes, including nodes that are shared with clones.
    pub fn bytes(&self) -> usize {
        self.root.as_ref().map_or(0, |root| root.bytes)
    }

    /// Returns the number of keys that are less than `key`.
    pub fn rank(&self, key: &[u8]) -> usize {
        let Some(mut subtree) = self.root.as_ref() else { return 0 };
        let mut rank = 0;
        loop {
            match &subtree.node {
                Node::Leaf(leaf) => return rank + leaf.rank(key),
                Node::Branch(children) => {
                    let at = node::child_for(children, key);
                    rank += children[..at].iter().map(|child| child.len).sum::<usize>();
                    subtree = &children[at];
                }
            }
        }
    }

    /// Returns the number of keys that start with `prefix`.
    pub fn count_prefix(&self, prefix: &[u8]) -> usize {
        prefix_end(prefix).map_or(self.len(), |end| self.rank(&end)) - self.rank(prefix)
    }

    /// Returns a cursor at the first key that is not less than `key`.
    pub fn seek(&self, key: &[u8]) -> Cursor<'_> {
        Cursor::new(self.root.as_ref(), key)
    }

    /// Applies a batch of edits. Each affected leaf is rewritten once, so a large batch is cheaper than single edits.
    ///
    /// # Panics
    /// Panics unless the keys are strictly ascending.
    pub fn apply(&mut self, edits: &[Edit<'_>]) {
        assert!(edits.is_sorted_by(|one, next| one.0 < next.0), "the keys of a batch must be strictly ascending");
        if edits.is_empty() {
            return;
        }
        let mut level = self.root.take().unwrap_or_else(Subtree::empty).edited(edits);
        while level.len() > 1 {
            level = node::into_branches(level);
        }
        self.root = level.pop();
        while let Some(only) = self.root.as_ref().and_then(Subtree::only_child) {
            self.root = Some(only.clone());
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
