//! Epoch-based reclamation of memory that lock-free readers may still be using.
//!
//! A reader *pins* the epoch before its first load from the index, and unpins after its last. A writer that unlinks an
//! object *retires* it instead of freeing it. The epoch advances only when every pinned reader has pinned the current
//! epoch. An object retired in epoch `e` is freed in epoch `e + 2`, when every reader that could have seen it has
//! unpinned.
//!
//! ```text
//!  epoch          7            8            9
//!  reader A   [ pinned 7 ......... ]                     blocks 8 -> 9
//!  reader B               [ pinned 8 ......... ]         started after the unlink was visible; blocks 9 -> 10
//!  retired in 7 ^                               ^ freed
//! ```
//!
//! **A pin is one memory write.** On x86 and ARM it can be reordered after later loads, so the thread that advances
//! the epoch could miss a pin. Instead of a fence in every reader, that thread runs a full barrier on all threads of
//! the process (`membarrier`, Linux 4.14) before it reads the pins. Then either it sees the pin, or the reader's loads
//! follow the barrier and see every earlier unlink. Without `membarrier`, readers execute a fence in a cold function.
//!
//! **Exact epochs.** Retired memory is stamped under the same mutex that guards epoch advances, so its stamp is never
//! older than the epoch in which it was unlinked.

use std::collections::VecDeque;
use std::sync::Arc;

use kvd_failpoints::failpoint;

use crate::prefetch::prefetch;
use crate::sync::{AtomicU64, Mutex, Ordering, Padded, fence, lock, yield_now};

/// The number of retired objects at which a worker submits them to the collector.
const BAG_ITEMS: usize = 256;

/// The retired bytes at which a worker submits them to the collector.
const BAG_BYTES: u64 = 256 << 10;

/// The maximum number of bags freed by one collection.
const BAGS_AT_ONCE: usize = 4;

/// Objects of at least this many bytes are left to `free_heavy`, because freeing them would stall a request thread.
const HEAVY_BYTES: u64 = 4 << 20;

/// A destructor that may work incrementally. It returns the bytes freed if it must be called again, or `None` when it
/// is done.
type Free = unsafe fn(*mut ()) -> Option<u64>;

/// An unlinked object and its destructor.
pub(crate) struct Garbage {
    pointer: *mut (),
    free: Free,
    /// The bytes that remain to be freed.
    bytes: u64,
}

// SAFETY: the object is unlinked, so this is its only owner. Records, nodes and tables may be freed on any thread.
unsafe impl Send for Garbage {}

impl Garbage {
    /// # Safety
    /// `pointer` must be unlinked, so that no thread that pins from now on can reach it. `free` must be able to free it
    /// on any thread, and is not called again after it returns `None`.
    pub(crate) unsafe fn new(pointer: *mut (), free: Free, bytes: u64) -> Garbage {
        Garbage { pointer, free, bytes }
    }

    fn free(mut self) {
        while let Some(rest) = self.free_piece() {
            self = rest;
        }
    }

    /// Frees part of the object, and returns the remainder if there is any.
    fn free_piece(mut self) -> Option<Garbage> {
        // SAFETY: guaranteed by the contract of `new`. Two epochs have passed, so no reader still holds the object.
        let freed = unsafe { (self.free)(self.pointer) }?;
        self.bytes = self.bytes.saturating_sub(freed);
        Some(self)
    }
}

/// A batch of retired objects that a worker submitted together.
struct Bag {
    /// The epoch in which the bag was submitted.
    epoch: u64,
    garbage: Vec<Garbage>,
}

/// The epoch and the retired memory of one store.
pub(crate) struct Collector {
    /// The current epoch. Advanced only while `state` is locked.
    epoch: Padded<AtomicU64>,
    /// The bytes in submitted bags, excluding objects that workers have not submitted yet.
    retired: AtomicU64,
    /// Whether `membarrier` is available, so that pinning needs no fence.
    asymmetric: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The pin of each registered reader.
    pins: Vec<Arc<Padded<AtomicU64>>>,
    /// The submitted bags, oldest first.
    bags: VecDeque<Bag>,
    /// Large objects that are safe to free and are waiting for `free_heavy`.
    heavy: Vec<Garbage>,
}

impl State {
    /// Returns whether the oldest bag is safe to free.
    fn is_ready(&self, epoch: u64) -> bool {
        let epochs = if failpoint!(FreedEarly) { 1 } else { 2 };
        self.bags.front().is_some_and(|bag| bag.epoch + epochs <= epoch)
    }

    fn take_ready(&mut self, epoch: u64) -> Option<Bag> {
        if self.is_ready(epoch) { self.bags.pop_front() } else { None }
    }
}

/// A worker's registration with the collector, used to pin the epoch.
pub(crate) struct Reader {
    /// The pinned epoch, or 0 if unpinned. Written only by the worker, and read by the thread that advances the epoch.
    pin: Arc<Padded<AtomicU64>>,
    collector: Arc<Collector>,
}

/// Proof that the epoch is pinned. Everything reachable while the guard lives stays allocated.
pub(crate) struct Guard<'a> {
    pin: &'a AtomicU64,
}

/// The objects that a worker has retired but not yet submitted to the collector.
pub(crate) struct Trash {
    garbage: Vec<Garbage>,
    /// The total size of `garbage`, in bytes, plus `node_bytes`.
    bytes: u64,
    /// An estimate of the collection nodes that `garbage` keeps allocated. The store's memory account counts them.
    node_bytes: u64,
    collector: Arc<Collector>,
}

impl Collector {
    pub(crate) fn new() -> Arc<Collector> {
        Arc::new(Collector {
            epoch: Padded(AtomicU64::new(1)),
            retired: AtomicU64::new(0),
            asymmetric: barrier::register(),
            state: Mutex::default(),
        })
    }

    /// Registers a worker, and returns its reader and its list of retired objects.
    pub(crate) fn join(self: &Arc<Self>) -> (Reader, Trash) {
        let pin = Arc::new(Padded(AtomicU64::new(0)));
        lock(&self.state).pins.push(Arc::clone(&pin));
        let trash =
            Trash { garbage: Vec::with_capacity(BAG_ITEMS), bytes: 0, node_bytes: 0, collector: Arc::clone(self) };
        (Reader { pin, collector: Arc::clone(self) }, trash)
    }

    /// Returns the bytes that are retired but not freed, excluding up to one unsubmitted bag per worker.
    pub(crate) fn retired_bytes(&self) -> u64 {
        self.retired.load(Ordering::Relaxed) // Relaxed: the counter publishes no other data
    }

    /// Frees a bounded amount of unreachable memory, small enough for a request thread. Leaves large objects to
    /// `free_heavy`. Returns whether more is ready.
    pub(crate) fn collect(&self) -> bool {
        self.collect_after(|state, _| state.bags.is_empty())
    }

    /// Frees retired memory on a writer's thread. Advancing the epoch interrupts every core, so it happens only when
    /// enough memory is retired and none of it can be freed yet.
    #[inline(never)]
    fn collect_in_passing(&self, node_bytes: u64) {
        if self.retired_bytes() + node_bytes >= BAG_BYTES {
            self.collect_after(|state, epoch| state.bags.is_empty() || state.is_ready(epoch));
        }
    }

    /// Advances the epoch up to twice, until `is_enough` returns `true`, and then frees the bags that are ready.
    fn collect_after(&self, is_enough: impl Fn(&State, u64) -> bool) -> bool {
        let (ready, more) = {
            let mut state = lock(&self.state);
            // Advance twice, so that everything can be freed immediately when no reader is pinned.
            for _ in 0..2 {
                // Relaxed: the epoch changes only under the lock held here.
                if is_enough(&state, self.epoch.load(Ordering::Relaxed)) || !self.advance(&state) {
                    break;
                }
            }
            // Relaxed: the epoch changes only under the lock held here.
            let epoch = self.epoch.load(Ordering::Relaxed);
            let ready: Vec<Bag> = (0..BAGS_AT_ONCE).map_while(|_| state.take_ready(epoch)).collect();
            (ready, state.is_ready(epoch))
        };
        let (mut freed, mut heavy) = (0, Vec::new());
        // Prefetch the objects, because freeing accesses each of them and they are no longer in the CPU cache.
        ready.iter().flat_map(|bag| &bag.garbage).for_each(|garbage| prefetch(garbage.pointer.cast()));
        for garbage in ready.into_iter().flat_map(|bag| bag.garbage) {
            if garbage.bytes >= HEAVY_BYTES {
                heavy.push(garbage);
            } else {
                freed += garbage.bytes;
                garbage.free();
            }
        }
        if !heavy.is_empty() {
            lock(&self.state).heavy.extend(heavy);
        }
        self.retired.fetch_sub(freed, Ordering::Relaxed); // Relaxed: the counter synchronizes no other data
        more
    }

    /// Frees one large object or part of it. Returns the bytes freed, or `None` if no large object is ready.
    pub(crate) fn free_heavy(&self) -> Option<u64> {
        let garbage = lock(&self.state).heavy.pop()?;
        let before = garbage.bytes;
        let rest = garbage.free_piece();
        let freed = before - rest.as_ref().map_or(0, |rest| rest.bytes);
        if let Some(rest) = rest {
            lock(&self.state).heavy.push(rest);
        }
        self.retired.fetch_sub(freed, Ordering::Relaxed); // Relaxed: the counter synchronizes no other data
        Some(freed)
    }

    /// Blocks until every currently pinned reader has unpinned. The caller must not be pinned.
    pub(crate) fn wait_for_readers(&self) {
        for _ in 0..2 {
            while !self.advance(&lock(&self.state)) {
                // A reader holds its pin for only one call, so the wait is short.
                yield_now();
            }
        }
    }

    /// Advances the epoch if every pinned reader has pinned the current epoch. Returns whether it advanced.
    fn advance(&self, state: &State) -> bool {
        let epoch = self.epoch.load(Ordering::Relaxed); // the epoch changes only under the lock held here
        let behind = |pin: &Arc<Padded<AtomicU64>>| {
            // Acquire: pairs with the atomic store in `Guard::drop`, so that a reader's accesses happen before the
            // memory is freed.
            let pinned = pin.load(Ordering::Acquire);
            pinned != 0 && pinned != epoch
        };
        if self.asymmetric {
            // The barrier interrupts every core, so skip it if a reader is already known to be behind.
            if state.pins.iter().any(behind) {
                return false;
            }
            barrier::everywhere();
        } else {
            // SeqCst: pairs with the fence in `fence_without_membarrier`.
            fence(Ordering::SeqCst);
        }
        if state.pins.iter().any(behind) {
            return false;
        }
        // Release: pairs with the load in `pin`.
        self.epoch.store(epoch + 1, Ordering::Release);
        true
    }

    #[cold]
    #[inline(never)]
    fn fence_without_membarrier() {
        // SeqCst: pairs with the fence in `advance`.
        fence(Ordering::SeqCst);
    }
}

impl Reader {
    /// Pins the epoch. With `membarrier`, this costs one memory read and one memory write, and no fence.
    #[inline]
    pub(crate) fn pin(&mut self) -> Guard<'_> {
        // Acquire: pairs with the atomic store in `advance`, so that this reader sees every unlink from two epochs ago.
        let epoch = self.collector.epoch.load(Ordering::Acquire);
        // Relaxed: ordered before the loads that follow by the barrier in `advance`, or by the fence below.
        self.pin.store(epoch, Ordering::Relaxed);
        if self.collector.asymmetric {
            // Prevent the compiler from moving later loads before the write of the pin. This emits no instruction.
            std::sync::atomic::compiler_fence(Ordering::SeqCst); // SeqCst: pairs with the barrier in `advance`
        } else {
            Collector::fence_without_membarrier();
        }
        Guard { pin: &self.pin }
    }
}

impl Guard<'_> {
    /// Runs `walk` with a guard that pins nothing. Use it only for data that no other thread can reach.
    pub(crate) fn unprotected<T>(walk: impl FnOnce(&Guard<'_>) -> T) -> T {
        let pin = AtomicU64::new(0);
        walk(&Guard { pin: &pin })
    }
}

impl Drop for Guard<'_> {
    #[inline]
    fn drop(&mut self) {
        // Release: pairs with the load in `advance`.
        self.pin.store(0, Ordering::Release);
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        lock(&self.collector.state).pins.retain(|pin| !Arc::ptr_eq(pin, &self.pin));
    }
}

impl Trash {
    /// Queues an unlinked object to be freed later.
    pub(crate) fn retire(&mut self, garbage: Garbage) {
        self.bytes += garbage.bytes;
        self.garbage.push(garbage);
    }

    /// Notes that a retired object keeps collection nodes allocated, so that it is freed sooner.
    pub(crate) fn note_nodes(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.node_bytes += bytes;
    }

    /// Submits the retired objects once enough have accumulated. Call it while unpinned, or this thread blocks the
    /// epoch from advancing.
    #[inline]
    pub(crate) fn submit_if_full(&mut self) {
        if self.garbage.len() >= BAG_ITEMS || self.bytes >= BAG_BYTES {
            let node_bytes = self.node_bytes;
            self.submit();
            self.collector.collect_in_passing(node_bytes);
        }
    }

    /// Submits all retired objects to the collector.
    pub(crate) fn submit(&mut self) {
        if self.garbage.is_empty() {
            return;
        }
        let garbage = std::mem::replace(&mut self.garbage, Vec::with_capacity(BAG_ITEMS));
        let bytes = std::mem::take(&mut self.bytes) - std::mem::take(&mut self.node_bytes);
        self.collector.retired.fetch_add(bytes, Ordering::Relaxed); // Relaxed: the counter synchronizes no other data
        let mut state = lock(&self.collector.state);
        // Relaxed: the epoch changes only under the lock held here.
        let epoch = self.collector.epoch.load(Ordering::Relaxed);
        state.bags.push_back(Bag { epoch, garbage });
    }
}

impl Drop for Trash {
    fn drop(&mut self) {
        self.submit();
    }
}

impl Drop for Collector {
    /// Frees all retired memory. This is safe because every worker, and so every reader, has been dropped.
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        let bags = std::mem::take(&mut state.bags);
        bags.into_iter().flat_map(|bag| bag.garbage).for_each(Garbage::free);
        std::mem::take(&mut state.heavy).into_iter().for_each(Garbage::free);
    }
}

/// A memory barrier on all threads of the process, using Linux's `membarrier`.
#[cfg(all(target_os = "linux", not(any(kvd_loom, kvd_shuttle, miri))))]
mod barrier {
    use rustix::thread::{MembarrierCommand, membarrier};

    /// Registers the process for `membarrier`, and returns whether `everywhere` can be used.
    pub(super) fn register() -> bool {
        membarrier(MembarrierCommand::RegisterPrivateExpedited).is_ok()
    }

    pub(super) fn everywhere() {
        membarrier(MembarrierCommand::PrivateExpedited).expect("membarrier cannot fail after registration");
    }
}

#[cfg(not(all(target_os = "linux", not(any(kvd_loom, kvd_shuttle, miri)))))]
mod barrier {
    pub(super) fn register() -> bool {
        false
    }

    pub(super) fn everywhere() {
        unreachable!("only called after successful registration");
    }
}
