//! Throttles background work. The thread sleeps between short steps, to leave CPU time and disk bandwidth for requests.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crate::util::locked;

/// The ratio of sleep time to work time.
const SLEEP_RATIO: u32 = 4;

/// The minimum work time before the thread sleeps. Shorter steps accumulate until they reach it.
const STEP_MIN: Duration = Duration::from_micros(500);

/// The cap on the measured step time. A longer step was blocked on something, which already counts as a pause.
const STEP_MAX: Duration = Duration::from_millis(10);

/// A throttle for use by one thread at a time.
pub(crate) struct Throttle {
    rested: Mutex<Instant>,
}

impl Throttle {
    pub(crate) fn begin() -> Throttle {
        Throttle { rested: Mutex::new(Instant::now()) }
    }

    /// Sleeps in proportion to the work done since the last sleep.
    pub(crate) fn pause(&self) {
        let mut rested = locked(&self.rested);
        let step = rested.elapsed();
        if step >= STEP_MIN {
            std::thread::sleep(SLEEP_RATIO * step.min(STEP_MAX));
            *rested = Instant::now();
        }
    }
}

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
