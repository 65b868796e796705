//! Lets the replicas of a node share one memory limit.
//!
//! Each store publishes its size to the pool, and may use whatever the others leave free. A store that evicts any key may also
//! always use its equal share. If that overfills the pool, the leaders of the stores that exceed their shares evict the excess in
//! the background.
//!
//! A store that evicts only keys with an expiry is guaranteed no share, because the other stores may have no such keys. Instead,
//! all stores that have such keys evict when the pool is full, and a write may overfill the pool slightly in the meantime.
//!
//! The commits that the stores retain for watches have one [budget](SharedBudget). Like the buffers, they count towards the pool
//! and not towards any store's size, so that a busy cache does not evict its own keys for them.
//!
//! A store's size counts through a [`PoolReservation`]. A node keeps one for each partition, so that the memory of a replica
//! stays reserved while the replica is closed and loaded again.

// These are standard types even in model checker builds, because they guard no data of the stores.
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use crate::commit::change_feed::{SharedBudget, watch_bytes};
use crate::memory::buffers::Buffers;

/// A store publishes its size once that has changed by this many bytes, so that small writes share no cache line.
const PUBLISHED_STEP_BYTES: u64 = 4 << 10;

/// The memory that several stores share. Clones refer to the same pool.
#[derive(Clone, Debug)]
pub struct MemoryPool {
    shared: Arc<Shared>,
    /// The reservation of the stores that are opened with this handle. Without one, each store gets its own.
    reservation: Option<Arc<PoolReservation>>,
}

#[derive(Debug, Default)]
struct Shared {
    bytes_max: AtomicU64,
    /// The sum of the bytes that the reservations count.
    store_bytes: AtomicU64,
    /// The sum of the bytes that are reserved for stores that are closed or loading.
    reserved_bytes: AtomicU64,
    buffers: Buffers,
    /// The configured size of `watch_budget`, before the limit caps it.
    watch_bytes: u64,
    watch_budget: Arc<SharedBudget>,
    /// See [`MemoryPool::set_other_nodes`].
    remote_buffer_bytes: AtomicU64,
    can_wait: AtomicBool,
    /// The number of stores that have keys with an expiry. Concurrent updates can briefly make it negative.
    expiring_stores: AtomicI64,
    /// The number of the newest request to shed memory. See [`PoolAccount::request_shedding`].
    shed_request: AtomicU64,
    /// The `served_request` of each store.
    served_requests: Mutex<Vec<Weak<AtomicU64>>>,
}

impl MemoryPool {
    /// Creates a pool of `bytes_max` bytes, towards which `buffers` also count. Its stores together retain `watch_bytes` of
    /// commits for watches, capped at an eighth of the pool.
    pub fn new(bytes_max: u64, watch_bytes: u64, buffers: Buffers) -> MemoryPool {
        let shared = Arc::new(Shared { buffers, watch_bytes, ..Shared::default() });
        let pool = MemoryPool { shared, reservation: None };
        pool.set_limit(bytes_max);
        pool
    }

    pub(crate) fn watch_budget(&self) -> Arc<SharedBudget> {
        Arc::clone(&self.shared.watch_budget)
    }

    /// Creates an empty reservation.
    pub fn reservation(&self) -> Arc<PoolReservation> {
        let pool = Arc::clone(&self.shared);
        Arc::new(PoolReservation { pool, sizes: Mutex::default(), unused_bytes: AtomicU64::new(0) })
    }

    pub fn set_limit(&self, bytes_max: u64) {
        self.shared.bytes_max.store(bytes_max, Ordering::Relaxed); // Relaxed: only a size
        self.shared.watch_budget.set_bytes_min(watch_bytes(self.shared.watch_bytes, bytes_max));
    }

    /// Describes the other nodes to the stores that evict. These stores reserve `buffer_bytes`, the largest buffers of any node.
    /// `can_wait` says whether the other nodes' leaders evict down to this pool's limit, so that waiting for them helps.
    pub fn set_other_nodes(&self, buffer_bytes: u64, can_wait: bool) {
        self.shared.remote_buffer_bytes.store(buffer_bytes, Ordering::Relaxed); // Relaxed: only a size
        self.shared.can_wait.store(can_wait, Ordering::Relaxed); // Relaxed: the flag guards no other data
    }
}

/// The part of a pool that belongs to one partition. It counts as the larger of the reserved bytes and its store's size.
///
/// A store that is dropped leaves its size reserved, until the next call of [`reserve`](PoolReservation::reserve).
#[derive(Debug)]
pub struct PoolReservation {
    pool: Arc<Shared>,
    sizes: Mutex<Sizes>,
    /// The reserved bytes that no store uses. Writes read them without locking `sizes`.
    unused_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct Sizes {
    reserved_bytes: u64,
    /// The sum of the published sizes. A closed store can still exist when its successor is opened.
    used_bytes: u64,
}

impl Sizes {
    fn counted_bytes(&self) -> u64 {
        self.reserved_bytes.max(self.used_bytes)
    }
}

impl PoolReservation {
    /// Returns the pool, for opening a store that counts through this reservation.
    pub fn pool(self: &Arc<PoolReservation>) -> MemoryPool {
        MemoryPool { shared: Arc::clone(&self.pool), reservation: Some(Arc::clone(self)) }
    }

    /// Keeps `bytes` of the pool from the other stores, even while this reservation's store is smaller or does not exist.
    pub fn reserve(&self, bytes: u64) {
        self.update(|sizes| sizes.reserved_bytes = bytes);
    }

    /// Like [`reserve`](PoolReservation::reserve), but never raises the reserved bytes.
    pub fn shrink_to(&self, bytes: u64) {
        self.update(|sizes| sizes.reserved_bytes = sizes.reserved_bytes.min(bytes));
    }

    /// Returns the size of the reservation's store in bytes, even if that is still loading or already closed.
    pub fn used_bytes(&self) -> u64 {
        locked(&self.sizes).used_bytes
    }

    fn update(&self, change: impl FnOnce(&mut Sizes)) {
        let mut sizes = locked(&self.sizes);
        let before = sizes.counted_bytes();
        let reserved_before = sizes.reserved_bytes;
        change(&mut sizes);

        // A decrease wraps around, and so does the addition.
        let growth = sizes.counted_bytes().wrapping_sub(before);
        self.pool.store_bytes.fetch_add(growth, Ordering::Relaxed); // Relaxed: only a size
        self.unused_bytes.store(sizes.counted_bytes() - sizes.used_bytes, Ordering::Relaxed); // Relaxed: only a size

        let reserved_growth = sizes.reserved_bytes.wrapping_sub(reserved_before);
        if reserved_growth != 0 {
            self.pool.reserved_bytes.fetch_add(reserved_growth, Ordering::Release); // Release: see `have_others_shed`
        }
    }
}

impl Drop for PoolReservation {
    fn drop(&mut self) {
        self.reserve(0);
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One store's account in a pool.
pub(crate) struct PoolAccount {
    pool: Arc<Shared>,
    reservation: Arc<PoolReservation>,
    /// Changes only while the reservation is locked.
    published_bytes: AtomicU64,
    /// See [`Engine::withhold_memory`](crate::Engine::withhold_memory).
    withheld_bytes: AtomicU64,
    /// Whether the store is counted in `expiring_stores`.
    is_expiring: AtomicBool,
    /// The newest request to shed memory that the store's maintenance has served, or `u64::MAX` if it is not maintained.
    served_request: Arc<AtomicU64>,
}

impl PoolAccount {
    pub(crate) fn new(pool: MemoryPool) -> PoolAccount {
        let reservation = pool.reservation.clone().unwrap_or_else(|| pool.reservation());
        let served_request = Arc::new(AtomicU64::new(u64::MAX));

        let mut served_requests = locked(&pool.shared.served_requests);
        served_requests.retain(|served| served.strong_count() > 0);
        served_requests.push(Arc::downgrade(&served_request));
        drop(served_requests);

        PoolAccount {
            pool: pool.shared,
            reservation,
            published_bytes: AtomicU64::new(0),
            withheld_bytes: AtomicU64::new(0),
            is_expiring: AtomicBool::new(false),
            served_request,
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
            self.reservation.update(|sizes| {
                let before = self.published_bytes.swap(bytes, Ordering::Relaxed); // Relaxed: only a size
                sizes.used_bytes = sizes.used_bytes - before + bytes;
            });
        }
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

    /// Returns a number with which [`have_others_shed`](PoolAccount::have_others_shed) recognizes maintenance that starts later.
    pub(crate) fn request_shedding(&self) -> u64 {
        self.pool.shed_request.fetch_add(1, Ordering::Relaxed) + 1 // Relaxed: the number guards no other data
    }

    pub(crate) fn newest_shed_request(&self) -> u64 {
        self.pool.shed_request.load(Ordering::Relaxed) // Relaxed: the number guards no other data
    }

    /// Records that maintenance that started after `request` has left nothing to free, and has published the store's size.
    pub(crate) fn note_shed(&self, request: u64) {
        self.served_request.store(request, Ordering::Release); // Release: pairs with the load in `have_others_shed`
    }

    /// Stops other stores from waiting for this store's maintenance.
    pub(crate) fn end_maintenance(&self) {
        self.note_shed(u64::MAX);
    }

    /// Returns whether no store is loading, and every other maintained store has freed all that it can since `request`.
    pub(crate) fn have_others_shed(&self, request: u64) -> bool {
        // A reservation includes history, which its store can drop only after it has loaded.
        let reserved_bytes = self.pool.reserved_bytes.load(Ordering::Acquire); // Acquire: pairs with `update`
        if reserved_bytes > 0 {
            return false;
        }

        let served_requests = locked(&self.pool.served_requests);
        let stores = served_requests.iter().filter_map(Weak::upgrade);
        let mut others = stores.filter(|served| !Arc::ptr_eq(served, &self.served_request));
        others.all(|served| served.load(Ordering::Acquire) >= request) // Acquire: pairs with the store in `note_shed`
    }

    pub(crate) fn withhold(&self, bytes: u64) {
        self.withheld_bytes.store(bytes, Ordering::Relaxed); // Relaxed: only a size
    }

    /// Returns the bytes of the pool that stores use, that are reserved for other stores, or that are withheld from this store.
    fn stored_bytes(&self) -> u64 {
        let store_bytes = self.pool.store_bytes.load(Ordering::Relaxed); // Relaxed: only a size
        let own_unused_bytes = self.reservation.unused_bytes.load(Ordering::Relaxed); // Relaxed: only a size
        let withheld_bytes = self.withheld_bytes.load(Ordering::Relaxed); // Relaxed: only a size

        store_bytes.saturating_sub(own_unused_bytes) + withheld_bytes + self.pool.watch_budget.bytes()
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.stored_bytes() + self.pool.buffers.limited_bytes()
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

    /// Returns the bytes that a store that evicts any key may use now. That is at least its share, less its part of the buffers
    /// and of the commits for watches.
    pub(crate) fn cache_limit(&self, share_bytes: u64) -> u64 {
        let remote_buffer_bytes = self.pool.remote_buffer_bytes.load(Ordering::Relaxed); // Relaxed: only a size
        let buffer_bytes = self.pool.buffers.limited_bytes().max(remote_buffer_bytes);
        let used_by_others = self.stored_bytes().saturating_sub(self.published_bytes()) + buffer_bytes;

        let shares = (self.bytes_max() / share_bytes.max(1)).max(1);
        let common_bytes = buffer_bytes + self.pool.watch_budget.bytes();
        let guaranteed_bytes = share_bytes.saturating_sub(common_bytes / shares);
        self.bytes_max().saturating_sub(used_by_others).max(guaranteed_bytes)
    }
}

impl Drop for PoolAccount {
    fn drop(&mut self) {
        self.publish_expiring(false);
        self.reservation.update(|sizes| {
            sizes.reserved_bytes = sizes.reserved_bytes.max(self.published_bytes());
            sizes.used_bytes -= self.published_bytes();
        });
    }
}
