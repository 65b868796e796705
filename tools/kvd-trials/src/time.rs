//! Sleep and retry helpers. This is the only file in the crate that may sleep.

use std::thread;
use std::time::{Duration, Instant};

pub(crate) fn pass(duration: Duration) {
    thread::sleep(duration);
}

/// Retries `attempt` until it succeeds. Returns the last error if the time limit passes.
pub(crate) fn until<T>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < timeout => pass(Duration::from_millis(100)),
            outcome => return outcome,
        }
    }
}

/// Sleeps asynchronously.
pub(crate) async fn wait(duration: Duration) {
    tokio::time::sleep(duration).await;
}
