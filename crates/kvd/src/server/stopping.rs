//! How a connection learns that its worker stops, without taking a lock at each request.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::sync::watch;
use tokio::task::unconstrained;

/// Waits until the worker stops. Only for one task: the waker of the first poll is the one that is woken.
pub(super) async fn told_to_stop(stopping: &watch::Receiver<bool>) {
    let mut waiting = stopping.clone();
    // Unconstrained, or a first poll beyond the task's budget would register no waker.
    let mut told = pin!(unconstrained(waiting.wait_for(|is_stopping| *is_stopping)));
    let mut is_registered = false;
    poll_fn(|context| {
        if std::mem::replace(&mut is_registered, true) && matches!(stopping.has_changed(), Ok(false)) {
            return Poll::Pending;
        }
        told.as_mut().poll(context).map(drop)
    })
    .await;
}
