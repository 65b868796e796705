//! Accounts for memory outside the store, such as network buffers, that counts toward its memory limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A shared byte counter for memory outside the store. Clones update the same counter.
#[derive(Clone, Debug, Default)]
pub struct Buffers(Arc<AtomicU64>);

impl Buffers {
    /// Adds `bytes` to the counter, and returns its previous value.
    pub fn add(&self, bytes: u64) -> u64 {
        self.0.fetch_add(bytes, Ordering::Relaxed) // Relaxed: the counter publishes no other data
    }

    pub fn remove(&self, bytes: u64) {
        self.0.fetch_sub(bytes, Ordering::Relaxed); // Relaxed: the counter publishes no other data
    }

    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed) // Relaxed: the counter publishes no other data
    }
}
