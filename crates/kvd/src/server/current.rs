//! A read-mostly value with per-thread caches. A reader checks a version counter with one atomic load, and takes the
//! lock only if the value has changed.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub(super) struct Current<T> {
    newest: Mutex<Arc<T>>,
    /// The version, incremented by each update.
    changes: AtomicU64,
}

/// One thread's cached copy of the value.
pub(super) struct Cached<T> {
    value: RefCell<Arc<T>>,
    /// The cached value is at least as new as this version.
    changes: Cell<u64>,
}

impl<T> Current<T> {
    pub(super) fn new(value: T) -> Current<T> {
        Current { newest: Mutex::new(Arc::new(value)), changes: AtomicU64::new(0) }
    }

    /// Replaces the value for all subsequent reads.
    pub(super) fn set(&self, value: T) {
        *self.lock() = Arc::new(value);
        // Release: pairs with the load in `read`. A reader that sees the new version also sees the new value.
        self.changes.fetch_add(1, Ordering::Release);
    }

    pub(super) fn newest(&self) -> Arc<T> {
        Arc::clone(&self.lock())
    }

    /// Returns the version. A subsequent read sees a value that is at least this new.
    pub(super) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire) // Acquire: pairs with `set`
    }

    /// Creates a cache for one thread.
    pub(super) fn cache(&self) -> Cached<T> {
        // Load the version before the value. If an update comes in between, the next `read` merely refreshes the cache
        // again.
        let changes = Cell::new(self.changes.load(Ordering::Acquire)); // Acquire: pairs with `set`
        Cached { value: RefCell::new(Arc::clone(&self.lock())), changes }
    }

    /// Calls `see` with the latest value and its version.
    pub(super) fn read<R>(&self, held: &Cached<T>, see: impl FnOnce(&T, u64) -> R) -> R {
        // Acquire: pairs with the `fetch_add` in `set`.
        let changes = self.changes.load(Ordering::Acquire);
        if held.changes.replace(changes) != changes {
            held.value.replace(Arc::clone(&self.lock()));
        }
        see(&held.value.borrow(), changes)
    }

    fn lock(&self) -> MutexGuard<'_, Arc<T>> {
        // Poisoning is harmless, because the lock only protects a single assignment.
        self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
