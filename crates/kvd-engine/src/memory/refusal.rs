//! Remembers that a write was refused for lack of memory, so that the server's status can report it.

// This is a standard mutex even in model checker builds, because it synchronizes no other data.
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A store counts as full until the memory limit divided by this number is free, so that its status does not flap.
const MARGIN_SHARE: u64 = 64;

/// How long the size of a refused write matters. One huge write must not mark a half-empty store as full forever.
const SIZE_KEPT_MS: u64 = 60_000;

#[derive(Default)]
pub(crate) struct LastRefusal(Mutex<Option<Refusal>>);

struct Refusal {
    needed_bytes: u64,
    age_ms: u64,
}

impl LastRefusal {
    pub(crate) fn record(&self, needed_bytes: u64) {
        *self.lock() = Some(Refusal { needed_bytes, age_ms: 0 });
    }

    pub(crate) fn age(&self, elapsed_ms: u64) {
        if let Some(refusal) = &mut *self.lock() {
            refusal.age_ms += elapsed_ms;
        }
    }

    /// Returns whether a write was refused and would probably be refused again. Otherwise, forgets the refusal.
    pub(crate) fn still_applies(&self, free_bytes: u64, bytes_max: u64) -> bool {
        let mut last = self.lock();
        last.take_if(|refusal| {
            // The request itself takes as much memory as its value.
            let wanted_bytes = if refusal.age_ms < SIZE_KEPT_MS { 2 * refusal.needed_bytes } else { 0 };
            free_bytes >= wanted_bytes.min(bytes_max / 2) + bytes_max / MARGIN_SHARE
        });
        last.is_some()
    }

    fn lock(&self) -> MutexGuard<'_, Option<Refusal>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
