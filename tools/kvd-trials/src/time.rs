//! Time that passes while members fail, and between two questions of a client.

use std::thread;
use std::time::{Duration, Instant};

pub(crate) fn pass(duration: Duration) {
    thread::sleep(duration);
}

/// Repeats an attempt until it succeeds.
///
/// # Errors
/// That of the last attempt, once `patience` has passed.
pub(crate) fn until<T>(patience: Duration, mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(_) if begun.elapsed() < patience => pass(Duration::from_millis(100)),
            outcome => return outcome,
        }
    }
}

/// Lets time pass in a runtime.
pub(crate) async fn wait(duration: Duration) {
    tokio::time::sleep(duration).await;
}
