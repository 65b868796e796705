//! Timers that expire together. A node has several periodic tasks for each replica, and waking a thread costs more than most of
//! them. So all periods count from the same instant.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the next multiple of `period` since the process first called this function.
pub(crate) fn next_tick_at(period: Duration) -> Instant {
    let origin = *ORIGIN;
    let period = period.as_nanos().max(1);
    origin + Duration::from_nanos(((origin.elapsed().as_nanos() / period + 1) * period) as u64)
}

/// Waits for at most `period`, until the instant at which all other timers with this period expire.
pub fn next_tick(period: Duration) -> Sleep {
    sleep_until(next_tick_at(period))
}
