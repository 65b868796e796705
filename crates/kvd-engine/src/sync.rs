//! The engine's locks and atomics. They come from the standard library, or from a model checker with `--cfg kvd_loom`
//! or `--cfg kvd_shuttle`.

#[cfg(kvd_loom)]
pub(crate) use loom::sync::{
    Condvar, Mutex, MutexGuard,
    atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering, fence},
};
#[cfg(kvd_shuttle)]
pub(crate) use shuttle::sync::{
    Condvar, Mutex, MutexGuard,
    atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering, fence},
};
#[cfg(not(any(kvd_loom, kvd_shuttle)))]
pub(crate) use std::sync::{
    Condvar, Mutex, MutexGuard,
    atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering, fence},
};

/// Returns the `ordering` of a store that publishes data, unless an injected bug weakens it.
#[inline(always)]
pub(crate) fn injectable(ordering: Ordering) -> Ordering {
    // Relaxed: this is the injected bug.
    if kvd_failpoints::failpoint!(RelaxedPublish) { Ordering::Relaxed } else { ordering }
}

/// Yields to other threads during a short busy wait.
pub(crate) fn yield_now() {
    #[cfg(kvd_loom)]
    loom::thread::yield_now();
    #[cfg(kvd_shuttle)]
    shuttle::thread::yield_now();
    #[cfg(not(any(kvd_loom, kvd_shuttle)))]
    std::thread::yield_now();
}

/// Locks `mutex`, ignoring poisoning. Every critical section in the engine keeps its data consistent wherever it can
/// panic.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Pads a value to prevent false sharing. The alignment is 128 bytes because CPUs fetch cache lines in pairs.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct Padded<T>(pub(crate) T);

impl<T> std::ops::Deref for Padded<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// A memory barrier on all threads of the process.
#[cfg(not(any(kvd_loom, kvd_shuttle, miri)))]
pub(crate) mod barrier {
    pub(crate) use kvd_platform::{barrier_on_all_threads as everywhere, register_barrier as register};
}

/// The model checkers do not know that barrier.
#[cfg(any(kvd_loom, kvd_shuttle, miri))]
pub(crate) mod barrier {
    pub(crate) fn register() -> bool {
        false
    }

    pub(crate) fn everywhere() {
        unreachable!("only called after successful registration");
    }
}
