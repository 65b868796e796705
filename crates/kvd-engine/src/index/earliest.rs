//! A lower bound on expiry times. That of a segment lets the expiry sweep skip the segment.

use kvd_types::{Expiry, Now};

use super::record::Record;
use crate::sync::{AtomicU64, Ordering};

/// The earliest expiry by each clock, in milliseconds. Writers lower it and the sweep recomputes it.
pub(crate) struct Earliest {
    elapsed: AtomicU64,
    wall: AtomicU64,
}

impl Earliest {
    pub(crate) fn never() -> Earliest {
        Earliest { elapsed: AtomicU64::new(u64::MAX), wall: AtomicU64::new(u64::MAX) }
    }

    /// Returns the bound for the clock of `expiry`, and the expiry's time on that clock.
    #[inline]
    fn select(&self, expiry: Expiry) -> (&AtomicU64, u64) {
        match expiry {
            Expiry::Elapsed(at_ms) => (&self.elapsed, at_ms),
            Expiry::Wall(at_ms) => (&self.wall, at_ms),
        }
    }

    /// Lowers the bound to include `expiry`.
    pub(super) fn lower(&self, expiry: Expiry) {
        let (bound, at_ms) = self.select(expiry);
        // SeqCst: pairs with the exchange in `reset`, and with the fence in `ExpiryAlarm::renew`.
        bound.fetch_min(at_ms, Ordering::SeqCst);
    }

    /// Returns whether the bound is no later than `expiry`.
    #[inline]
    pub(super) fn includes(&self, expiry: Expiry) -> bool {
        let (bound, at_ms) = self.select(expiry);
        bound.load(Ordering::SeqCst) <= at_ms // SeqCst: pairs with the fence in `ExpiryAlarm::renew`
    }

    /// Returns the time from `now` until a key may expire.
    pub(super) fn left_ms(&self, now: Now) -> u64 {
        // Relaxed: the lock of `ExpiryAlarm` orders both loads with `lower`.
        let [elapsed_ms, wall_ms] = [&self.elapsed, &self.wall].map(|bound| bound.load(Ordering::Relaxed));
        now.left_ms(Expiry::Elapsed(elapsed_ms)).min(now.left_ms(Expiry::Wall(wall_ms)))
    }

    /// Lowers the bound to include the expiry of a record's key and of its fields.
    pub(super) fn include(&self, record: Record<'_>) {
        let first_field = record.first_field_expiry();
        for expiry in record.expiry().into_iter().chain(first_field) {
            self.lower(expiry);
        }
    }

    /// Returns whether any key may have expired.
    pub(crate) fn is_past(&self, now: Now) -> bool {
        // Relaxed: a stale bound only delays an expiry sweep or causes a needless one.
        let elapsed = self.elapsed.load(Ordering::Relaxed);
        elapsed <= now.elapsed_ms || self.wall.load(Ordering::Relaxed) <= now.wall_ms() // Relaxed: a stale value is harmless
    }

    /// Returns whether no key has an expiry.
    pub(super) fn is_never(&self) -> bool {
        // Relaxed: a stale bound only hides a key that is still being written.
        self.elapsed.load(Ordering::Relaxed).min(self.wall.load(Ordering::Relaxed)) == u64::MAX
    }

    /// Resets the bound before the keys are rescanned. If the scan misses a concurrent write, that writer lowers the
    /// bound after the reset.
    pub(super) fn reset(&self) {
        // Use a swap instead of a plain atomic store, so that it pairs with the `fetch_min` in `lower`.
        self.elapsed.swap(u64::MAX, Ordering::AcqRel);
        self.wall.swap(u64::MAX, Ordering::AcqRel); // AcqRel: pairs with `lower`
    }

    /// Lowers the bound to include the keys covered by `other`.
    pub(super) fn lower_by(&self, other: &Earliest) {
        // Relaxed: the caller excludes a reset of `other`, and publishes the new bound itself.
        self.elapsed.fetch_min(other.elapsed.load(Ordering::Relaxed), Ordering::Relaxed);
        // Relaxed: the caller publishes the new bound
        self.wall.fetch_min(other.wall.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}
