//! Throttles background work. The thread sleeps between short steps, to leave CPU time and disk bandwidth for requests.
//! Also throttles writes that outrun the snapshots.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use kvd_engine::Engine;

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

/// Delays the next log entries while the node is close to its disk budget, for at most about `delay_max`.
pub(crate) async fn wait_for_snapshots(engine: &Engine, delay_max: Duration) {
    let mut waited = Duration::ZERO;
    // The timer would round a shorter pause up to a millisecond.
    for pause in engine.write_pauses().take_while(|pause| *pause >= STEP_MIN) {
        tokio::time::sleep(pause).await;
        waited += pause;
        if waited >= delay_max {
            break;
        }
    }
}
