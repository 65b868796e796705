//! Limits how long one connection runs before its worker serves the others. Tokio's own budget counts I/O operations, each of
//! which can bring any amount of work.
//!
//! The responses that the worker's batch holds must not wait for long work, so this module also sends them.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::ready;
use std::time::{Duration, Instant};

use tokio::task::yield_now;

use crate::net::transport::batch;

const SLICE: Duration = Duration::from_micros(750);

/// A loop over cheap items reads the clock once for this many.
const ITEMS_PER_CHECK: usize = 128;

const LONG_TRANSFER_BYTES: usize = 32 << 10;

thread_local! {
    /// When the running task first asked for the time. A task that never asks reads no clock.
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
    static HAS_MOVED_MUCH: Cell<bool> = const { Cell::new(false) };
}

/// Gives a connection a new slice whenever it is polled.
pub(crate) fn sliced<F: Future>(connection: F) -> impl Future<Output = F::Output> {
    let mut connection = Box::pin(connection);
    let mut must_yield = false;
    poll_fn(move |context| {
        if std::mem::take(&mut must_yield) {
            ready!(pin!(yield_now()).poll(context));
        }

        batch::send_overdue(SLICE, Instant::now);
        STARTED.set(None);
        let result = connection.as_mut().poll(context);
        must_yield = HAS_MOVED_MUCH.take();
        result
    })
}

/// Notes a read or write by hyper. After a long one, the worker polls the other sockets before it polls this connection again.
/// hyper wakes its own task, and Tokio would otherwise run that task dozens of times in a row.
#[inline]
pub(crate) fn note_transfer(bytes: usize) {
    if bytes >= LONG_TRANSFER_BYTES {
        HAS_MOVED_MUCH.set(true);
        batch::send_held();
    }
}

#[inline]
pub(crate) fn is_over(now: Instant) -> bool {
    batch::send_overdue(SLICE, || now);

    let Some(started) = STARTED.get() else {
        STARTED.set(Some(now));
        return false;
    };
    now.saturating_duration_since(started) >= SLICE
}

/// Works like [`is_over`], before the item with this index.
#[inline]
pub(crate) fn is_over_at(index: usize) -> bool {
    (index + 1).is_multiple_of(ITEMS_PER_CHECK) && is_over(Instant::now())
}

/// Lets the other connections run, and sends their responses.
pub(crate) async fn end() {
    yield_now().await;
    batch::send_held();
    STARTED.set(None);
}
