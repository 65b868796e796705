//! The pace of long work that no client waits for. The thread rests between short steps, so requests find a free core and disk.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A rest is so many times as long as the work before it.
const REST: u32 = 4;

/// Shorter steps are taken together.
const STEP_MIN: Duration = Duration::from_micros(500);

/// A longer step has waited for something, and that was a rest already.
const STEP_MAX: Duration = Duration::from_millis(10);

/// For one thread at a time.
pub(super) struct Pace {
    rested: Mutex<Instant>,
}

impl Pace {
    pub(super) fn begin() -> Pace {
        Pace { rested: Mutex::new(Instant::now()) }
    }

    /// Between two steps. Blocks the thread.
    pub(super) fn rest(&self) {
        let mut rested = self.rested.lock().unwrap_or_else(PoisonError::into_inner);
        let step = rested.elapsed();
        if step >= STEP_MIN {
            std::thread::sleep(REST * step.min(STEP_MAX));
            *rested = Instant::now();
        }
    }
}

/// A lock that paced work may hold. That work must not rest while urgent work waits.
#[derive(Default)]
pub(super) struct Turn {
    lock: Mutex<()>,
    urgent: AtomicUsize,
}

impl Turn {
    pub(super) fn take(&self, is_urgent: bool) -> MutexGuard<'_, ()> {
        self.urgent.fetch_add(is_urgent.into(), Ordering::Relaxed); // no partner: a hint
        let taken = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.urgent.fetch_sub(is_urgent.into(), Ordering::Relaxed); // as above
        taken
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.urgent.load(Ordering::Relaxed) > 0 // no partner: a hint
    }
}
