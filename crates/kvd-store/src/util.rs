//! Small helpers for locks and time.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

/// Locks a mutex and ignores poisoning. Use this only for data that is valid between any two statements.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the system time in milliseconds since 1970, or 0 if it is earlier.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |wall| u64::try_from(wall.as_millis()).unwrap_or(u64::MAX))
}
