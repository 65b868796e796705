//! Keeps the idle Lua states of all threads, within one limit in bytes.
//!
//! A state holds the compiled code of one large script or of several small ones. A run takes a state from a *shelf*, and returns
//! it afterwards. Each worker has a shelf of its own, so its runs use no shared memory. Long runs use the common shelf, from
//! which the workers also take the code that is too large for them to compile.
//!
//! A thread locks one shelf at a time, and never while it runs a script or frees a state. Any thread can therefore evict any idle
//! state.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use crate::disposal::Disposal;
use crate::script::Digest;
use crate::state::State;

/// The time after which an idle state is removed when another state is created.
const IDLE_TIME_MAX: Duration = Duration::from_secs(60);
/// The time for which a state counts as being in use. A full pool evicts the other states first.
const IN_USE_TIME: Duration = Duration::from_secs(1);
/// The granularity of a state's charge. Most runs leave the charge as it is, and so do not write to the shared total.
const CHARGE_STEP_BYTES: usize = 64 << 10;

/// The compiled code of a server.
pub struct Pool {
    common: Arc<Shelf>,
    /// All shelves, including the common one.
    shelves: RwLock<Vec<Arc<Shelf>>>,
    /// The sum of the charges of all states, including those that are running.
    bytes: Arc<AtomicUsize>,
    bytes_max: Box<dyn Fn() -> usize + Send + Sync>,
    disposal: Disposal<Vec<Kept>>,
}

/// Idle states, in the order of their last use.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct Shelf(Mutex<Vec<Kept>>);

/// A state that belongs to a pool.
pub(crate) struct Kept {
    pub(crate) state: Box<State>,
    /// A Bloom filter of the digests of the state's code, so that a search need not visit most states.
    filter: u64,
    /// Whether any code of the state is likely to run again.
    is_reused: bool,
    used_at: Instant,
    charge: Charge,
}

/// A state's part of the pool's total.
struct Charge {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl Charge {
    fn set(&mut self, bytes: usize) {
        let change = bytes.wrapping_sub(self.bytes);
        self.bytes = bytes;
        self.total.fetch_add(change, Ordering::Relaxed); // Relaxed: the total publishes no other data
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

fn filter_bit(digest: Digest) -> u64 {
    1 << (digest.0[0] % 64)
}

impl Kept {
    pub(crate) fn new(pool: &Pool, state: State) -> Kept {
        let charge = Charge { bytes: 0, total: Arc::clone(&pool.bytes) };
        Kept { state: Box::new(state), filter: 0, is_reused: false, used_at: Instant::now(), charge }
    }

    pub(crate) fn note_use(&mut self, digest: Digest, is_reused: bool, now: Instant) {
        self.filter |= filter_bit(digest);
        self.is_reused |= is_reused;
        self.used_at = now;
    }
}

impl Shelf {
    fn states(&self) -> MutexGuard<'_, Vec<Kept>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the most recently used state that matches.
    fn take_if(&self, matches: impl Fn(&Kept) -> bool) -> Option<Kept> {
        let mut states = self.states();
        let index = states.iter().rposition(matches)?;
        Some(states.remove(index))
    }

    /// Takes a state that has run the code with this digest, and that matches.
    pub(crate) fn take(&self, digest: Digest, matches: impl Fn(&State) -> bool) -> Option<Kept> {
        self.take_if(|kept| kept.filter & filter_bit(digest) != 0 && matches(&kept.state))
    }

    /// Takes a state to which more code may be added.
    pub(crate) fn take_with_capacity(&self) -> Option<Kept> {
        self.take_if(|kept| kept.state.has_capacity())
    }
}

impl Pool {
    /// Creates a pool. It calls `bytes_max` for its limit whenever it grows.
    pub fn new(bytes_max: impl Fn() -> usize + Send + Sync + 'static) -> Arc<Pool> {
        let common = Arc::<Shelf>::default();
        let shelves = RwLock::new(vec![Arc::clone(&common)]);
        Arc::new(Pool {
            common,
            shelves,
            bytes: Arc::default(),
            bytes_max: Box::new(bytes_max),
            disposal: Disposal::new(),
        })
    }

    /// Returns the memory that the states may occupy between their runs, including garbage.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed) // Relaxed: see `Charge::set`
    }

    /// Removes all idle states.
    pub fn clear(&self) {
        self.free(self.shelves().iter().flat_map(|shelf| std::mem::take(&mut *shelf.states())).collect());
    }

    pub(crate) fn common_shelf(&self) -> &Arc<Shelf> {
        &self.common
    }

    pub(crate) fn add_shelf(&self) -> Arc<Shelf> {
        let shelf = Arc::<Shelf>::default();
        self.shelves.write().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&shelf));
        shelf
    }

    fn shelves(&self) -> impl std::ops::Deref<Target = Vec<Arc<Shelf>>> {
        self.shelves.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a matching state from the common shelf. If the pool has no capacity for a further copy of the code, it also takes
    /// one from a worker, so that the threads share the existing copies instead of evicting them.
    pub(crate) fn take_from_others(&self, digest: Digest, matches: impl Fn(&State) -> bool) -> Option<Kept> {
        self.common.take(digest, &matches).or_else(|| {
            let free_bytes = (self.bytes_max)().saturating_sub(self.bytes());
            let is_irreplaceable = |state: &State| charge_of(state) > free_bytes && matches(state);
            self.shelves().iter().find_map(|shelf| shelf.take(digest, is_irreplaceable))
        })
    }

    /// Returns a state after its run, and evicts states if that exceeds the limit.
    pub(crate) fn put(&self, shelf: &Shelf, mut kept: Kept) {
        let bytes = charge_of(&kept.state);
        let has_grown = bytes > kept.charge.bytes;
        if has_grown && bytes > (self.bytes_max)() {
            return self.remove(kept);
        }

        if bytes != kept.charge.bytes {
            kept.charge.set(bytes);
        }
        shelf.states().push(kept);

        if has_grown {
            self.evict();
        }
    }

    /// Frees a state that has been taken.
    pub(crate) fn remove(&self, kept: Kept) {
        self.free(vec![kept]);
    }

    /// Removes the states that have long been idle, and those of `home` whose code has run only once. Clients that generate a new
    /// script for each call would otherwise fill the pool.
    pub(crate) fn remove_unused(&self, home: &Arc<Shelf>) {
        let now = Instant::now();
        let mut removed = Vec::new();
        for shelf in self.shelves().iter() {
            let is_home = Arc::ptr_eq(shelf, home);
            let is_unused = |kept: &mut Kept| is_home && !kept.is_reused || now - kept.used_at > IDLE_TIME_MAX;
            removed.extend(shelf.states().extract_if(.., is_unused));
        }
        self.free(removed);
    }

    fn evict(&self) {
        let bytes_max = (self.bytes_max)();
        let mut evicted = Vec::new();
        while self.bytes() > bytes_max
            && let Some(mut kept) = self.take_victim()
        {
            kept.charge.set(0);
            evicted.push(kept);
        }
        self.free(evicted);
    }

    /// Frees states, in the background if they are large. The backlog there has the same limit as the pool.
    fn free(&self, mut removed: Vec<Kept>) {
        for kept in &mut removed {
            kept.charge.set(0);
        }

        let bytes = removed.iter().map(|kept| kept.state.used_bytes()).sum();
        self.disposal.free(removed, bytes, &self.bytes_max);
    }

    /// Takes the least recently used state. If all states are in use, it takes a random one instead. Scripts that run in turn
    /// would otherwise each be evicted just before their next run.
    fn take_victim(&self) -> Option<Kept> {
        loop {
            let shelves = self.shelves();
            let mut candidates = Vec::new();
            for shelf in shelves.iter() {
                candidates.extend(shelf.states().iter().map(|kept| (shelf, kept.used_at)));
            }

            let oldest = candidates.iter().min_by_key(|(_, used_at)| *used_at)?;
            let is_in_use = oldest.1.elapsed() < IN_USE_TIME;
            let (shelf, used_at) = if is_in_use { &candidates[fastrand::usize(..candidates.len())] } else { oldest };

            // A run may have taken the state in the meantime.
            if let Some(kept) = shelf.take_if(|kept| kept.used_at == *used_at) {
                return Some(kept);
            }
        }
    }
}

/// Returns the memory of a state. A quarter is added for the rounding of Lua's blocks, and for the memory outside Lua.
fn charge_of(state: &State) -> usize {
    (state.idle_bytes_max() / 4 * 5).next_multiple_of(CHARGE_STEP_BYTES)
}
