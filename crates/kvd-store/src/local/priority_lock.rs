//! A lock that is shared by throttled and urgent background work.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use crate::util::locked;

/// A lock that throttled work may hold. The holder must not sleep while urgent work is waiting for the lock.
#[derive(Default)]
pub(crate) struct PriorityLock {
    lock: Mutex<()>,
    urgent: AtomicUsize,
}

impl PriorityLock {
    pub(crate) fn take(&self, is_urgent: bool) -> MutexGuard<'_, ()> {
        self.urgent.fetch_add(is_urgent.into(), Ordering::Relaxed); // Relaxed: the count is only a hint.
        let taken = locked(&self.lock);
        self.urgent.fetch_sub(is_urgent.into(), Ordering::Relaxed); // Relaxed: the count is only a hint.
        taken
    }

    pub(crate) fn is_urgent(&self) -> bool {
        self.urgent.load(Ordering::Relaxed) > 0 // Relaxed: the count is only a hint.
    }
}
