//! Lets the replicas of a node share one memory limit.
//!
//! Each store publishes its size to the pool, and may use whatever the others leave free. A store that evicts may also always use
//! its equal share. It then takes memory back from the stores that are above their shares, whose leaders evict the excess in the
//! background.

// These are standard atomics even in model checker builds. They are only sizes, so all accesses are relaxed.
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crate::memory::buffers::Buffers;

/// A store publishes its size once that has changed by this many bytes, so that small writes share no cache line.
const PUBLISHED_STEP_BYTES: u64 = 4 << 10;

/// The memory that several stores share. Clones refer to the same pool.
#[derive(Clone, Debug)]
pub struct MemoryPool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    bytes_max: AtomicU64,
    /// The sum of the published sizes. Concurrent updates can briefly make it negative.
    store_bytes: AtomicI64,
    buffers: Buffers,
}

impl MemoryPool {
    /// Creates a pool of `bytes_max` bytes, towards which `buffers` also count.
    pub fn new(bytes_max: u64, buffers: Buffers) -> MemoryPool {
        MemoryPool(Arc::new(Shared { bytes_max: AtomicU64::new(bytes_max), store_bytes: AtomicI64::new(0), buffers }))
    }

    pub fn set_limit(&self, bytes_max: u64) {
        self.0.bytes_max.store(bytes_max, Ordering::Relaxed); // Relaxed: only a size
    }
}

/// One store's account in a pool.
pub(crate) struct PoolAccount {
    pool: Arc<Shared>,
    published_bytes: AtomicU64,
    /// See [`Engine::withhold_memory`](crate::Engine::withhold_memory).
    withheld_bytes: AtomicU64,
}

impl PoolAccount {
    pub(crate) fn new(pool: MemoryPool) -> PoolAccount {
        PoolAccount { pool: pool.0, published_bytes: AtomicU64::new(0), withheld_bytes: AtomicU64::new(0) }
    }

    /// Returns the size of the whole pool.
    pub(crate) fn bytes_max(&self) -> u64 {
        self.pool.bytes_max.load(Ordering::Relaxed) // Relaxed: only a size
    }

    pub(crate) fn published_bytes(&self) -> u64 {
        self.published_bytes.load(Ordering::Relaxed) // Relaxed: only a size
    }

    pub(crate) fn publish(&self, bytes: u64) {
        if bytes.abs_diff(self.published_bytes()) >= PUBLISHED_STEP_BYTES {
            let before = self.published_bytes.swap(bytes, Ordering::Relaxed); // Relaxed: only a size
            self.pool.store_bytes.fetch_add(bytes as i64 - before as i64, Ordering::Relaxed); // Relaxed: only a size
        }
    }

    pub(crate) fn withhold(&self, bytes: u64) {
        self.withheld_bytes.store(bytes, Ordering::Relaxed); // Relaxed: only a size
    }

    /// Returns the bytes of the pool that are in use, or withheld from this store.
    pub(crate) fn used_bytes(&self) -> u64 {
        let store_bytes = self.pool.store_bytes.load(Ordering::Relaxed).max(0); // Relaxed: only a size
        let withheld_bytes = self.withheld_bytes.load(Ordering::Relaxed); // Relaxed: only a size
        store_bytes as u64 + withheld_bytes + self.pool.buffers.bytes()
    }

    /// Returns the bytes that this store may use now. It may always use `guaranteed_bytes`, less its part of the buffers.
    pub(crate) fn limit(&self, guaranteed_bytes: u64) -> u64 {
        let bytes_max = self.bytes_max();
        let used_by_others = self.used_bytes().saturating_sub(self.published_bytes());
        let shares = (bytes_max / guaranteed_bytes.max(1)).max(1);
        let guaranteed_bytes = guaranteed_bytes.saturating_sub(self.pool.buffers.bytes() / shares);
        bytes_max.saturating_sub(used_by_others).max(guaranteed_bytes)
    }
}

impl Drop for PoolAccount {
    fn drop(&mut self) {
        self.pool.store_bytes.fetch_sub(self.published_bytes() as i64, Ordering::Relaxed); // Relaxed: only a size
    }
}
