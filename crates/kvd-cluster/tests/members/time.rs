//! Time that passes while members do what they do.

use std::time::{Duration, Instant};

/// After so long something is wrong.
const DEADLINE: Duration = Duration::from_secs(40);

pub(crate) async fn pass(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

pub(crate) async fn be_late(us: u64) {
    tokio::time::sleep(Duration::from_micros(us)).await;
}

/// Looks again and again until there is something. Says what it waits for, should that never come.
pub(crate) async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(begun.elapsed() < DEADLINE, "{what}: not after {DEADLINE:?}");
        pass(2).await;
    }
}
