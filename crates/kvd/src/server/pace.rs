//! The pace of long work that no client waits for. The thread rests between short steps, so requests find a free core and disk.

use std::sync::{Mutex, PoisonError};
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
