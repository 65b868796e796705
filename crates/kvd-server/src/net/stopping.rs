//! Lets a connection detect that its worker is stopping, without taking a lock on every request.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::sync::watch;
use tokio::task::unconstrained;

/// Waits until the worker is stopping. The future must stay on one task, because only the waker of its first poll is
/// woken.
pub(crate) async fn stop_requested(stopping: &watch::Receiver<bool>) {
    let mut waiting = stopping.clone();
    // Opt out of cooperative scheduling, because a first poll with an exhausted budget would not register a waker.
    let mut signal = pin!(unconstrained(waiting.wait_for(|is_stopping| *is_stopping)));
    let mut is_registered = false;
    poll_fn(|context| {
        if std::mem::replace(&mut is_registered, true) && matches!(stopping.has_changed(), Ok(false)) {
            return Poll::Pending;
        }
        signal.as_mut().poll(context).map(drop)
    })
    .await;
}
