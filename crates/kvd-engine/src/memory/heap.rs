//! Defragments the heap that the stores of a process share.
//!
//! The engine does not know the allocator. Its caller decides when to run a [`Defragmentation`] and which allocations move, and
//! slows down the writers if they would otherwise outrun it.

use std::any::Any;
use std::fmt;
// These are standard types even in model checker builds, because they synchronize none of a store's data.
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use kvd_types::Error;

use crate::request_thread;

/// Throttled writers wait once they are this far ahead of their rate.
const DELAY_MIN: Duration = Duration::from_millis(1);

/// The longest delay for one write, which is well below an election timeout.
const DELAY_MAX: Duration = Duration::from_millis(50);

/// The stores that allocate from one heap. Clones refer to the same heap.
#[derive(Clone, Default)]
pub struct Heap(Arc<Shared>);

#[derive(Default)]
struct Shared {
    stores: Mutex<Vec<Weak<dyn Relocate>>>,
    /// The bytes per second that may be written, or 0 for no limit.
    write_rate: AtomicU64,
    /// How far the writers are ahead of that rate.
    debt: Mutex<Duration>,
}

/// A store whose allocations can move.
pub(crate) trait Relocate: Send + Sync {
    /// Visits the next few hundred allocations, and returns whether more remain.
    fn relocate(&self, cursor: &mut Cursor, should_move: &mut dyn FnMut(&dyn Any) -> bool) -> bool;

    fn footprint(&self) -> Footprint;
}

/// The memory of one store.
#[derive(Clone, Copy, Debug)]
pub struct Footprint {
    /// All that the store uses, without the buffers outside it.
    pub stored_bytes: u64,
    /// The part of `stored_bytes` in old versions, or 0 if no reader has pinned an old revision.
    pub pinned_bytes: u64,
}

/// The position of a pass within one store.
#[derive(Default)]
pub(crate) struct Cursor {
    pub(crate) database: u8,
    pub(crate) hash: u64,
    /// The next part of the bucket's large collections.
    pub(crate) part: usize,
    /// The store's bytes in old versions when the pass reached the bucket.
    pub(crate) held_bytes: u64,
}

/// One pass through all stores of a heap.
pub struct Defragmentation {
    stores: Vec<Weak<dyn Relocate>>,
    /// The position in the last of `stores`.
    cursor: Cursor,
}

impl fmt::Debug for Heap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Heap").finish_non_exhaustive()
    }
}

impl Heap {
    /// Starts a pass through all stores, including those that are still loading.
    pub fn defragment(&self) -> Defragmentation {
        Defragmentation { stores: self.stores().clone(), cursor: Cursor::default() }
    }

    /// Returns the memory of each store.
    pub fn footprints(&self) -> Vec<Footprint> {
        let stores = self.stores().clone();
        stores.iter().filter_map(Weak::upgrade).map(|store| store.footprint()).collect()
    }

    /// Sets or removes a limit on the bytes per second that are written. Reads and deletes are never delayed.
    pub fn limit_write_rate(&self, bytes_per_second: Option<u64>) {
        self.0.write_rate.store(bytes_per_second.unwrap_or(0), Ordering::Relaxed); // Relaxed: the rate guards no other data
    }

    pub(crate) fn add(&self, store: Weak<dyn Relocate>) {
        let mut stores = self.stores();
        stores.retain(|store| store.strong_count() > 0);
        stores.push(store);
    }

    #[inline]
    pub(crate) fn write_rate(&self) -> Option<u64> {
        Some(self.0.write_rate.load(Ordering::Relaxed)).filter(|rate| *rate > 0) // Relaxed: the rate guards no other data
    }

    /// Delays a write of `bytes` if the rate is limited.
    #[inline]
    pub(crate) fn throttle(&self, bytes: u64) {
        self.throttle_or_give_up(bytes).expect("only a request thread gives up");
    }

    /// Works like [`Heap::throttle`], on any thread.
    #[inline]
    pub(crate) fn throttle_or_give_up(&self, bytes: u64) -> Result<(), Error> {
        let Some(rate) = self.write_rate() else { return Ok(()) };
        let lock = || self.0.debt.lock().unwrap_or_else(PoisonError::into_inner);

        let mut debt = lock();
        let delay = (*debt + Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate)).min(DELAY_MAX);
        if delay < DELAY_MIN {
            *debt = delay;
            return Ok(());
        }

        // The debt stays during the pause, so that it delays the other writers too.
        request_thread::check_wait()?;
        *debt = delay;
        drop(debt);
        request_thread::pause(delay);

        let mut debt = lock();
        *debt = debt.saturating_sub(delay);
        Ok(())
    }

    fn stores(&self) -> MutexGuard<'_, Vec<Weak<dyn Relocate>>> {
        self.0.stores.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Defragmentation {
    /// Visits the next few hundred allocations, and copies those that `should_move` selects. It gets an object in each
    /// allocation. Returns whether the pass has more to do.
    pub fn advance(&mut self, should_move: &mut dyn FnMut(&dyn Any) -> bool) -> bool {
        let store = self.stores.last().and_then(Weak::upgrade);
        if !store.is_some_and(|store| store.relocate(&mut self.cursor, should_move)) {
            self.stores.pop();
            self.cursor = Cursor::default();
        }
        !self.stores.is_empty()
    }
}
