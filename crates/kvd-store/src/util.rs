//! Small helpers for locks, time and files.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::time::SystemTime;
use tokio::time::{Interval, MissedTickBehavior};

/// Locks a mutex and ignores poisoning. Use this only for data that is valid between any two statements.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the system time since 1970, or 0 if it is earlier.
pub(crate) fn system_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the system time in milliseconds since 1970, or 0 if it is earlier.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |wall| u64::try_from(wall.as_millis()).unwrap_or(u64::MAX))
}

/// Returns a timer that ticks once per `period`, and does not catch up on missed ticks.
pub fn every(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Treats a missing file as success.
pub(crate) fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
