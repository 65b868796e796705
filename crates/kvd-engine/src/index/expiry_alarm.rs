//! Lets the thread that advances the store's time sleep until the next expiry.
//!
//! The alarm keeps a lower bound on all expiries of the store. `tests/expiry_alarm.rs` models the two races:
//!
//! - **A write while the thread falls asleep.** The writer lowers the bound and then takes the lock, and the thread reads the
//!   bound under that lock. Either the thread sees the new bound, or the writer finds the thread and wakes it.
//! - **A write while the bound is recomputed.** The writer lowers its segment's bound and then loads the store's bound. The
//!   thread resets the store's bound and then loads those of the segments. As in Dekker's algorithm, at least one of them sees
//!   the other's change.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use kvd_types::{Expiry, Now};

use super::earliest::Earliest;
use crate::sync::{Ordering, Padded, fence};

pub(crate) struct ExpiryAlarm {
    earliest: Padded<Earliest>,
    /// The sleeping thread, and the time at which it wakes by itself. It is a standard mutex even in model checker builds,
    /// which never set the alarm.
    sleeper: Mutex<Option<(Waker, Now)>>,
}

impl ExpiryAlarm {
    pub(crate) fn new() -> ExpiryAlarm {
        ExpiryAlarm { earliest: Padded(Earliest::never()), sleeper: Mutex::default() }
    }

    fn sleeper(&self) -> MutexGuard<'_, Option<(Waker, Now)>> {
        self.sleeper.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a new expiry. The caller must already have lowered the bound of the key's segment.
    #[inline]
    pub(super) fn note(&self, expiry: Expiry) {
        if !self.earliest.includes(expiry) {
            self.lower(expiry);
        }
    }

    #[cold]
    fn lower(&self, expiry: Expiry) {
        self.earliest.lower(expiry);
        let sleeper = self.sleeper().take_if(|(_, until)| until.is_past(expiry));
        if let Some((waker, _)) = sleeper {
            waker.wake();
        }
    }

    /// See [`Engine::set_expiry_alarm`](crate::Engine::set_expiry_alarm).
    pub(crate) fn set(&self, waker: &Waker, now: Now, sleep_ms_max: u64) -> u64 {
        let mut sleeper = self.sleeper();
        let sleep_ms = self.earliest.left_ms(now).min(sleep_ms_max);
        *sleeper = Some((waker.clone(), Now { elapsed_ms: now.elapsed_ms.saturating_add(sleep_ms), ..now }));
        sleep_ms
    }

    /// Recomputes the bound if it has passed. `add_bounds` must lower its argument to the bounds of all segments, or fail.
    pub(crate) fn renew(&self, now: Now, add_bounds: impl FnOnce(&Earliest) -> Option<()>) {
        if !self.earliest.is_past(now) {
            return;
        }

        self.earliest.reset();
        fence(Ordering::SeqCst); // SeqCst: pairs with `Earliest::lower` on a segment and `Earliest::includes` in `note`
        let found = Earliest::never();
        if add_bounds(&found).is_none() {
            found.lower(Expiry::Elapsed(0));
        }
        self.earliest.lower_by(&found);
    }
}
