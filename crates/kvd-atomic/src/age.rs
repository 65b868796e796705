//! Ages: of two requests for one key, the older one goes first. They are a Lamport clock, so no system clock matters.

use std::sync::atomic::{AtomicU64, Ordering};

use minicbor::{Decode, Encode};

/// The smaller one is the older.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Age {
    #[n(0)]
    pub(crate) count: u64,
    #[n(1)]
    node: u64,
}

/// The ages that one node gives.
pub struct Ages {
    node: u64,
    count: AtomicU64,
}

impl Ages {
    /// For the node with this number.
    pub fn new(node: u64) -> Ages {
        Ages { node, count: AtomicU64::new(0) }
    }

    /// Younger than every age that this node has seen.
    pub(crate) fn next(&self) -> Age {
        Age { count: self.count.fetch_add(1, Ordering::Relaxed) + 1, node: self.node } // no partner: a count alone
    }

    /// Takes note of another node's count. Returns this one's.
    pub(crate) fn saw(&self, count: u64) -> u64 {
        self.count.fetch_max(count, Ordering::Relaxed).max(count) // no partner, as above
    }
}
