//! Throttles background work. The thread sleeps between short steps, to leave CPU time and disk bandwidth for requests.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The ratio of sleep time to work time.
const SLEEP_RATIO: u32 = 4;

/// The minimum work time before the thread sleeps. Shorter steps accumulate until they reach it.
const STEP_MIN: Duration = Duration::from_micros(500);

/// The cap on the measured step time. A longer step was blocked on something, which already counts as a pause.
const STEP_MAX: Duration = Duration::from_millis(10);

/// A throttle for use by one thread at a time.
pub struct Throttle {
    rested: Mutex<Instant>,
}

impl Throttle {
    pub fn begin() -> Throttle {
        Throttle { rested: Mutex::new(Instant::now()) }
    }

    /// Sleeps in proportion to the work done since the last sleep.
    pub fn pause(&self) {
        let mut rested = self.rested.lock().unwrap_or_else(PoisonError::into_inner);
        let step = rested.elapsed();
        if step >= STEP_MIN {
            std::thread::sleep(SLEEP_RATIO * step.min(STEP_MAX));
            *rested = Instant::now();
        }
    }
}
