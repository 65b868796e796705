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

/// Polls `poll` until it returns a value. Panics with `description` on timeout.
pub(crate) async fn until<T>(description: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(started.elapsed() < DEADLINE, "timed out after {DEADLINE:?} waiting for {description}");
        pass(2).await;
    }
}
