//! Lamport timestamps that order conflicting requests, oldest first, without relying on system clocks.

use std::sync::atomic::{AtomicU64, Ordering};

use minicbor::{Decode, Encode};

/// A request's Lamport timestamp. A smaller value is older.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Timestamp {
    #[n(0)]
    pub(crate) count: u64,
    #[n(1)]
    node: u64,
}

/// A node's Lamport clock.
pub struct LamportClock {
    node: u64,
    count: AtomicU64,
}

impl LamportClock {
    pub fn new(node: u64) -> LamportClock {
        LamportClock { node, count: AtomicU64::new(0) }
    }

    /// Returns a timestamp later than every timestamp that this node has seen.
    pub(crate) fn next(&self) -> Timestamp {
        // Relaxed: the counter guards no other data
        Timestamp { count: self.count.fetch_add(1, Ordering::Relaxed) + 1, node: self.node }
    }

    /// Advances the clock to at least `count`, and returns its new value.
    pub(crate) fn observe(&self, count: u64) -> u64 {
        self.count.fetch_max(count, Ordering::Relaxed).max(count) // Relaxed: the counter guards no other data
    }
}
