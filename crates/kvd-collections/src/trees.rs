//! The trees of a collection that is not packed, or whose fields expire.

use kvd_tree::{Deque, Tree};

use crate::Kind;

/// The trees of all kinds. Those that a kind does not use are empty. Numbers in keys are big-endian.
#[derive(Clone, Default)]
pub(crate) struct Trees {
    /// A list's elements, a stream's entries, or a string's pages by number.
    pub(crate) sequence: Deque,
    /// The members of a hash, set or sorted set by the hash of their name and then the name, or a stream's metadata.
    pub(crate) members: Tree,
    /// Keys without values: a sorted set's scores and names, or a hash's expiry times and names.
    pub(crate) index: Tree,
    /// A hash's expiry times by name.
    pub(crate) expiries: Tree,
    /// The result of `Contents::len` unless the members are packed. Storing it here saves reading the roots.
    pub(crate) len: usize,
    /// The change in the size of the nodes that a draft has not reported to the account yet.
    pub(crate) uncounted_bytes: isize,
    /// The size of the nodes that drafts have allocated since the trees were last shared with another version.
    pub(crate) added_bytes: usize,
    /// The size of all nodes when the latest draft was finished. A commit needs it several times.
    pub(crate) node_bytes: usize,
}

pub(crate) static NO_TREES: Trees = Trees {
    sequence: Deque::new(),
    members: Tree::new(),
    index: Tree::new(),
    expiries: Tree::new(),
    len: 0,
    uncounted_bytes: 0,
    added_bytes: 0,
    node_bytes: 0,
};

impl Trees {
    /// Estimates the size of the nodes that a finished version shares with the version before it.
    #[inline]
    pub(crate) fn inherited_bytes(&self) -> usize {
        self.node_bytes.saturating_sub(self.added_bytes)
    }

    pub(crate) fn sum_node_bytes(&self) -> usize {
        self.sequence.bytes() + self.members.bytes() + self.index.bytes() + self.expiries.bytes()
    }

    pub(crate) fn update_len(&mut self, kind: Kind) {
        match kind {
            Kind::Hash | Kind::Set | Kind::SortedSet => self.len = self.members.len(),
            Kind::List | Kind::Stream => self.len = self.sequence.len(),
            Kind::PagedString => {}
        }
    }
}
