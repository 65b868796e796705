//! Helpers for sleeping and polling in cluster tests.

use std::time::{Duration, Instant};

/// The time after which polling fails the test.
const DEADLINE: Duration = Duration::from_secs(40);

pub(crate) async fn pass(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

pub(crate) async fn be_late(us: u64) {
    tokio::time::sleep(Duration::from_micros(us)).await;
}

/// Polls `look` until it returns a value. Panics with the description `what` on timeout.
pub(crate) async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(begun.elapsed() < DEADLINE, "timed out after {DEADLINE:?} waiting for {what}");
        pass(2).await;
    }
}
