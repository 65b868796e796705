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
//! **Rate limit.** The barrier interrupts every busy core, so writers advance the epoch at most once per [`ADVANCE_INTERVAL`],
//! unless [`DEFERRED_BYTES_MAX`] have been retired since. Maintenance, and a write that lacks memory, advance it at once.
//!
//! **Exact epochs.** Retired memory is stamped under the same mutex that guards epoch advances, so its stamp is never
//! older than the epoch in which it was unlinked.
//!
//! **Idle workers.** A worker collects retired objects in a bag of its own, which an idle worker never fills. That matters for an
//! old version of a collection, which can keep any number of nodes allocated. The worker therefore *parks* such objects after
//! each command or pipeline, in a list that the collector can empty.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvd_failpoints::failpoint;

use crate::sync::{AtomicU64, Mutex, MutexGuard, Ordering, Padded, barrier, fence, lock, yield_now};
use kvd_platform::prefetch;

/// The number of retired objects at which a worker submits them to the collector.
const BAG_ITEMS: usize = 256;

/// The retired bytes at which a worker submits them to the collector.
const BAG_BYTES: u64 = 256 << 10;

/// The time after an advance of the epoch during which writers do not advance it again.
const ADVANCE_INTERVAL: Duration = Duration::from_millis(1);

/// The bytes retired since the last advance at which writers ignore [`ADVANCE_INTERVAL`].
const DEFERRED_BYTES_MAX: u64 = 16 << 20;

/// The maximum number of bags freed by one collection, and of objects in each.
const BAGS_AT_ONCE: usize = 4;
const FREED_ITEMS_MAX: usize = 2_048;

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

/// The retired objects that one worker has parked. The mutex is a standard one even in model checker builds, because it is never
/// held across another synchronizing operation.
#[derive(Default)]
struct Parked(std::sync::Mutex<Vec<Garbage>>);

impl Parked {
    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Garbage>> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// The epoch and the retired memory of one store.
pub(crate) struct Collector {
    /// The current epoch. Advanced only while `state` is locked.
    epoch: Padded<AtomicU64>,
    /// The bytes in submitted bags, excluding objects that workers have not submitted yet.
    retired: AtomicU64,
    /// Whether `membarrier` is available, so that pinning needs no fence.
    asymmetric: bool,
    /// Whether workers park all objects. A thread with a worker for each of many stores would otherwise keep as many bags.
    parks_all: bool,
    /// The clock of the rate limit. Without a clock, there is no limit.
    clock: Option<fn() -> Duration>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The pin of each registered reader.
    pins: Vec<Arc<Padded<AtomicU64>>>,
    /// The list of each worker that has ever parked an object.
    parked: Vec<Weak<Parked>>,
    /// The submitted bags, oldest first.
    bags: VecDeque<Bag>,
    /// Large objects that are safe to free and are waiting for `free_heavy`.
    heavy: Vec<Garbage>,
    /// The time at which the rate limit allows the next advance.
    advance_due: Duration,
    /// The bytes submitted since the last advance, including the collection nodes that they keep allocated.
    deferred_bytes: u64,
}

impl State {
    /// Returns whether the oldest bag is safe to free.
    fn is_ready(&self, epoch: u64) -> bool {
        let epochs = if failpoint!(FreedEarly) { 1 } else { 2 };
        self.bags.front().is_some_and(|bag| bag.epoch + epochs <= epoch)
    }

    fn take_ready(&mut self, epoch: u64) -> Option<Bag> {
        if !self.is_ready(epoch) {
            return None;
        }

        // The bag of a large commit is freed in pieces.
        let Bag { epoch, garbage } = self.bags.front_mut()?;
        match garbage.len().saturating_sub(FREED_ITEMS_MAX) {
            0 => self.bags.pop_front(),
            kept => Some(Bag { epoch: *epoch, garbage: garbage.split_off(kept) }),
        }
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
    /// The total size of the objects since the last submission, in bytes, plus `node_bytes`.
    bytes: u64,
    /// An estimate of the collection nodes that those objects keep allocated. The store's memory account counts them.
    node_bytes: u64,
    /// The length of `garbage` at which it is parked or submitted.
    items_max: usize,
    parked: Option<Arc<Parked>>,
    collector: Arc<Collector>,
}

impl Collector {
    pub(crate) fn new(parks_all: bool, clock: Option<fn() -> Duration>) -> Arc<Collector> {
        Arc::new(Collector {
            epoch: Padded(AtomicU64::new(1)),
            retired: AtomicU64::new(0),
            asymmetric: barrier::register(),
            parks_all,
            clock,
            state: Mutex::default(),
        })
    }

    /// Registers a worker, and returns its reader and its list of retired objects.
    pub(crate) fn join(self: &Arc<Self>) -> (Reader, Trash) {
        let pin = Arc::new(Padded(AtomicU64::new(0)));
        lock(&self.state).pins.push(Arc::clone(&pin));
        let trash = Trash {
            garbage: Vec::new(),
            bytes: 0,
            node_bytes: 0,
            items_max: self.items_max(),
            parked: None,
            collector: Arc::clone(self),
        };
        (Reader { pin, collector: Arc::clone(self) }, trash)
    }

    fn items_max(&self) -> usize {
        if self.parks_all { 1 } else { BAG_ITEMS }
    }

    fn add_bag(&self, state: &mut State, garbage: Vec<Garbage>) {
        if garbage.is_empty() {
            return;
        }

        let bytes = garbage.iter().map(|garbage| garbage.bytes).sum();
        state.deferred_bytes += bytes;
        self.retired.fetch_add(bytes, Ordering::Relaxed); // Relaxed: the counter synchronizes no other data
        // Relaxed: the epoch changes only under the lock that the caller holds.
        let epoch = self.epoch.load(Ordering::Relaxed);
        state.bags.push_back(Bag { epoch, garbage });
    }

    /// Submits the objects that all workers have parked.
    fn submit_parked(&self, state: &mut State) {
        let mut garbage = Vec::new();
        for parked in state.parked.iter().filter_map(Weak::upgrade) {
            garbage.append(&mut parked.lock());
        }
        self.add_bag(state, garbage);
    }

    /// Returns the bytes that are retired but not freed, excluding up to one unsubmitted bag per worker.
    pub(crate) fn retired_bytes(&self) -> u64 {
        self.retired.load(Ordering::Relaxed) // Relaxed: the counter publishes no other data
    }

    /// Frees a bounded amount of unreachable memory, small enough for a request thread. Leaves large objects to
    /// `free_heavy`. Returns whether more is ready.
    pub(crate) fn collect(&self) -> bool {
        let mut state = lock(&self.state);
        self.submit_parked(&mut state);
        self.collect_after(state, |state, _| state.bags.is_empty())
    }

    /// Submits a writer's bag, and frees memory once enough is retired. The epoch advances only if none of it can be freed yet.
    fn collect_in_passing(&self, garbage: Vec<Garbage>, node_bytes: u64) {
        let mut state = lock(&self.state);
        self.add_bag(&mut state, garbage);
        state.deferred_bytes += node_bytes;
        if self.retired_bytes() + node_bytes < BAG_BYTES {
            return;
        }

        let is_early = self.clock.is_some_and(|now| now() < state.advance_due);
        let must_wait = is_early && state.deferred_bytes < DEFERRED_BYTES_MAX;
        self.collect_after(state, |state, epoch| must_wait || state.bags.is_empty() || state.is_ready(epoch));
    }

    /// Advances the epoch up to twice, until `is_enough` returns `true`, and then frees the bags that are ready.
    fn collect_after(&self, mut state: MutexGuard<'_, State>, is_enough: impl Fn(&State, u64) -> bool) -> bool {
        // Advance twice, so that everything can be freed immediately when no reader is pinned.
        for _ in 0..2 {
            // Relaxed: the epoch changes only under the lock held here.
            if is_enough(&state, self.epoch.load(Ordering::Relaxed)) || !self.advance(&mut state) {
                break;
            }
        }

        // Relaxed: the epoch changes only under the lock held here.
        let epoch = self.epoch.load(Ordering::Relaxed);
        let ready: Vec<Bag> = (0..BAGS_AT_ONCE).map_while(|_| state.take_ready(epoch)).collect();
        let more = state.is_ready(epoch);
        drop(state);

        // Prefetch the objects, because freeing accesses each of them and they are no longer in the CPU cache.
        for bag in &ready {
            for garbage in &bag.garbage {
                prefetch(garbage.pointer.cast());
            }
        }

        let mut freed = 0;
        let mut heavy = Vec::new();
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

    pub(crate) fn has_heavy(&self) -> bool {
        !lock(&self.state).heavy.is_empty()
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
            while !self.advance(&mut lock(&self.state)) {
                // A reader holds its pin for only one call, so the wait is short.
                yield_now();
            }
        }
    }

    /// Advances the epoch if every pinned reader has pinned the current epoch. Returns whether it advanced.
    fn advance(&self, state: &mut State) -> bool {
        let epoch = self.epoch.load(Ordering::Relaxed); // the epoch changes only under the lock held here
        let is_behind = |pin: &Arc<Padded<AtomicU64>>| {
            // Acquire: pairs with the atomic store in `Guard::drop`, so that a reader's accesses happen before the
            // memory is freed.
            let pinned = pin.load(Ordering::Acquire);
            pinned != 0 && pinned != epoch
        };

        if self.asymmetric {
            // The barrier interrupts every core, so skip it if a reader is already known to be behind.
            if state.pins.iter().any(is_behind) {
                return false;
            }
            barrier::everywhere();
        } else {
            // SeqCst: pairs with the fence in `fence_without_membarrier`.
            fence(Ordering::SeqCst);
        }

        if state.pins.iter().any(is_behind) {
            return false;
        }
        state.advance_due = self.clock.map_or(Duration::ZERO, |now| now() + ADVANCE_INTERVAL);
        state.deferred_bytes = 0;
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
    /// Runs `visit` with a guard that pins nothing. Use it only for data that no other thread can reach.
    pub(crate) fn unprotected<T>(visit: impl FnOnce(&Guard<'_>) -> T) -> T {
        let pin = AtomicU64::new(0);
        visit(&Guard { pin: &pin })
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

    /// Prepares for `count` more objects, so that the list is not copied as it grows.
    pub(crate) fn reserve(&mut self, count: usize) {
        self.garbage.reserve(count);
    }

    /// Notes that a retired object keeps collection nodes allocated, so that it is freed sooner.
    pub(crate) fn note_nodes(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.node_bytes += bytes;
        self.items_max = 1;
    }

    /// Submits the retired objects once enough have accumulated, and parks them if they must not wait for that. Call it while
    /// unpinned, or this thread blocks the epoch from advancing.
    #[inline]
    pub(crate) fn submit_if_full(&mut self) {
        if self.garbage.len() >= self.items_max || self.bytes >= BAG_BYTES {
            self.park_or_submit();
        }
    }

    /// Like [`submit_if_full`](Trash::submit_if_full), but parks nothing. It suffices between the commands of a pipeline.
    #[inline]
    pub(crate) fn submit_if_large(&mut self) {
        if self.garbage.len() >= BAG_ITEMS || self.bytes >= BAG_BYTES {
            self.park_or_submit();
        }
    }

    #[inline(never)]
    fn park_or_submit(&mut self) {
        if self.garbage.len() < BAG_ITEMS && self.bytes < BAG_BYTES && self.park() < BAG_ITEMS {
            return;
        }

        let node_bytes = self.node_bytes;
        let garbage = self.take();
        let mut pieces = garbage.len() / FREED_ITEMS_MAX;
        self.collector.collect_in_passing(garbage, node_bytes);

        // A large commit frees as much as it has retired.
        while pieces >= BAGS_AT_ONCE && self.collector.collect() {
            pieces -= BAGS_AT_ONCE;
        }
    }

    /// Parks the retired objects, and returns the number of this worker's parked objects.
    fn park(&mut self) -> usize {
        self.items_max = self.collector.items_max();
        let parked = self.parked.get_or_insert_with(|| {
            let parked = Arc::default();
            let mut state = lock(&self.collector.state);
            state.parked.retain(|other| other.strong_count() > 0);
            state.parked.push(Arc::downgrade(&parked));
            parked
        });

        let mut parked = parked.lock();
        parked.append(&mut self.garbage);
        parked.len()
    }

    /// Submits all retired objects to the collector.
    pub(crate) fn submit(&mut self) {
        let garbage = self.take();
        if !garbage.is_empty() {
            self.collector.add_bag(&mut lock(&self.collector.state), garbage);
        }
    }

    /// Removes and returns all retired objects, including the parked ones.
    fn take(&mut self) -> Vec<Garbage> {
        self.bytes = 0;
        self.node_bytes = 0;
        let capacity = self.garbage.len().min(BAG_ITEMS);
        if let Some(parked) = &self.parked {
            self.garbage.append(&mut parked.lock());
        }
        std::mem::replace(&mut self.garbage, Vec::with_capacity(capacity))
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
        for garbage in bags.into_iter().flat_map(|bag| bag.garbage) {
            garbage.free();
        }
        for garbage in std::mem::take(&mut state.heavy) {
            garbage.free();
        }
    }
}
