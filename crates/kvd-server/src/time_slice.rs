//! Limits how long one connection runs before its worker serves the others. Tokio's own budget counts I/O operations, each of
//! which can bring any amount of work.

use std::cell::Cell;
use std::time::{Duration, Instant};

const SLICE: Duration = Duration::from_micros(750);

/// A loop over cheap items reads the clock once for this many.
const ITEMS_PER_CHECK: usize = 128;

thread_local! {
    /// When the running task first asked for the time. A task that never asks reads no clock.
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Starts a slice. The worker calls this whenever it polls a connection.
#[inline]
pub(crate) fn begin() {
    STARTED.set(None);
}

#[inline]
pub(crate) fn is_over(now: Instant) -> bool {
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

/// Lets the other connections run.
pub(crate) async fn end() {
    tokio::task::yield_now().await;
    begin();
}
