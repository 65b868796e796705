//! Lets the replicas of a node share one memory limit.
//!
//! Each store publishes its size to the pool, and may use whatever the others leave free. A store that evicts any key may also
//! always use its equal share. If that overfills the pool, the leaders of the stores that exceed their shares evict the excess in
//! the background.
//!
//! A store that evicts only keys with an expiry is guaranteed no share, because the other stores may have no such keys. Instead,
//! all stores that have such keys evict when the pool is full, and a write may overfill the pool slightly in the meantime.

// These are standard atomics even in model checker builds. They are only sizes, so all accesses are relaxed.
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use crate::memory::buffers::Buffers;

/// A store publishes its size once that has changed by this many bytes, so that small writes share no cache line.
const PUBLISHED_STEP_BYTES: u64 = 4 << 10;

/// The memory that several stores share. Clones refer to the same pool.
#[derive(Clone, Debug)]
pub struct MemoryPool(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    bytes_max: AtomicU64,
    /// The sum of the published sizes. Concurrent updates can briefly make it negative.
    store_bytes: AtomicI64,
    /// The part of `store_bytes` that belongs to stores that are out of service.
    out_of_service_bytes: AtomicI64,
    buffers: Buffers,
    /// See [`MemoryPool::set_other_nodes`].
    remote_buffer_bytes: AtomicU64,
    can_wait: AtomicBool,
    /// The number of stores that have keys with an expiry. Concurrent updates can briefly make it negative.
    expiring_stores: AtomicI64,
}

impl MemoryPool {
    /// Creates a pool of `bytes_max` bytes, towards which `buffers` also count.
    pub fn new(bytes_max: u64, buffers: Buffers) -> MemoryPool {
        MemoryPool(Arc::new(Shared { bytes_max: AtomicU64::new(bytes_max), buffers, ..Shared::default() }))
    }

    pub fn set_limit(&self, bytes_max: u64) {
        self.0.bytes_max.store(bytes_max, Ordering::Relaxed); // Relaxed: only a size
    }

    /// Describes the other nodes to the stores that evict. These stores reserve `buffer_bytes`, the largest buffers of any node.
    /// `can_wait` says whether the other nodes' leaders evict down to this pool's limit, so that waiting for them helps.
    pub fn set_other_nodes(&self, buffer_bytes: u64, can_wait: bool) {
        self.0.remote_buffer_bytes.store(buffer_bytes, Ordering::Relaxed); // Relaxed: only a size
        self.0.can_wait.store(can_wait, Ordering::Relaxed); // Relaxed: the flag guards no other data
    }
}

/// One store's account in a pool.
pub(crate) struct PoolAccount {
    pool: Arc<Shared>,
    published_bytes: AtomicU64,
    /// See [`Engine::withhold_memory`](crate::Engine::withhold_memory).
    withheld_bytes: AtomicU64,
    /// See [`Engine::set_in_service`](crate::Engine::set_in_service).
    is_in_service: AtomicBool,
    /// This store's part of the pool's `out_of_service_bytes`.
    out_of_service_bytes: AtomicI64,
    /// Whether the store is counted in `expiring_stores`.
    is_expiring: AtomicBool,
}

impl PoolAccount {
    pub(crate) fn new(pool: MemoryPool) -> PoolAccount {
        PoolAccount {
            pool: pool.0,
            published_bytes: AtomicU64::new(0),
            withheld_bytes: AtomicU64::new(0),
            is_in_service: AtomicBool::new(false),
            out_of_service_bytes: AtomicI64::new(0),
            is_expiring: AtomicBool::new(false),
        }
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

            // Relaxed: the flag guards no other data.
            if !self.is_in_service.load(Ordering::Relaxed) {
                self.publish_out_of_service(bytes);
            }
        }
    }

    pub(crate) fn set_in_service(&self, is_in_service: bool) {
        self.is_in_service.store(is_in_service, Ordering::Relaxed); // Relaxed: the flag guards no other data
        self.publish_out_of_service(if is_in_service { 0 } else { self.published_bytes() });
    }

    fn publish_out_of_service(&self, bytes: u64) {
        let before = self.out_of_service_bytes.swap(bytes as i64, Ordering::Relaxed); // Relaxed: only a size
        self.pool.out_of_service_bytes.fetch_add(bytes as i64 - before, Ordering::Relaxed); // Relaxed: only a size
    }

    /// Publishes whether the store has keys with an expiry.
    pub(crate) fn publish_expiring(&self, is_expiring: bool) {
        let was_expiring = self.is_expiring.swap(is_expiring, Ordering::Relaxed); // Relaxed: the flag guards no other data
        let change = i64::from(is_expiring) - i64::from(was_expiring);
        self.pool.expiring_stores.fetch_add(change, Ordering::Relaxed); // Relaxed: only a count
    }

    /// Returns whether any store of the pool had keys with an expiry at its last maintenance.
    pub(crate) fn has_expiring_keys(&self) -> bool {
        self.pool.expiring_stores.load(Ordering::Relaxed) > 0 // Relaxed: only a count
    }

    pub(crate) fn withhold(&self, bytes: u64) {
        self.withheld_bytes.store(bytes, Ordering::Relaxed); // Relaxed: only a size
    }

    /// Returns the bytes of the pool that stores use, or that are withheld from this store.
    fn stored_bytes(&self) -> u64 {
        let store_bytes = self.pool.store_bytes.load(Ordering::Relaxed).max(0); // Relaxed: only a size
        store_bytes as u64 + self.withheld_bytes()
    }

    /// Returns the withheld bytes, less those that the pool already counts for other stores that are out of service.
    fn withheld_bytes(&self) -> u64 {
        let all_bytes = self.pool.out_of_service_bytes.load(Ordering::Relaxed); // Relaxed: only a size
        let own_bytes = self.out_of_service_bytes.load(Ordering::Relaxed); // Relaxed: only a size
        let counted_bytes = (all_bytes - own_bytes).max(0) as u64;

        self.withheld_bytes.load(Ordering::Relaxed).saturating_sub(counted_bytes) // Relaxed: only a size
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.stored_bytes() + self.pool.buffers.bytes()
    }

    /// Returns the excess that a writer can wait for. It leaves out the buffers, which the writer's own thread may have to drain.
    pub(crate) fn overdrawn_bytes(&self) -> u64 {
        let can_wait = self.pool.can_wait.load(Ordering::Relaxed); // Relaxed: the flag guards no other data
        if can_wait { self.stored_bytes().saturating_sub(self.bytes_max()) } else { 0 }
    }

    /// Returns the bytes that this store may use now, unless it evicts any key.
    pub(crate) fn limit(&self) -> u64 {
        self.bytes_max().saturating_sub(self.used_bytes().saturating_sub(self.published_bytes()))
    }

    /// Returns the bytes that a store that evicts any key may use now. That is at least its share, less its part of the buffers.
    pub(crate) fn cache_limit(&self, share_bytes: u64) -> u64 {
        let remote_buffer_bytes = self.pool.remote_buffer_bytes.load(Ordering::Relaxed); // Relaxed: only a size
        let buffer_bytes = self.pool.buffers.bytes().max(remote_buffer_bytes);
        let used_by_others = self.stored_bytes().saturating_sub(self.published_bytes()) + buffer_bytes;

        let shares = (self.bytes_max() / share_bytes.max(1)).max(1);
        let guaranteed_bytes = share_bytes.saturating_sub(buffer_bytes / shares);
        self.bytes_max().saturating_sub(used_by_others).max(guaranteed_bytes)
    }
}

impl Drop for PoolAccount {
    fn drop(&mut self) {
        self.publish_expiring(false);
        self.publish_out_of_service(0);
        self.pool.store_bytes.fetch_sub(self.published_bytes() as i64, Ordering::Relaxed); // Relaxed: only a size
    }
}
