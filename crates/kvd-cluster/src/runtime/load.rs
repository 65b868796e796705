//! Counts the leaders on a node that have batches in flight, as a measure of the node's load.

use std::sync::atomic::{AtomicUsize, Ordering};

/// With this many such leaders, saving CPU time shortens the latency of writes more than sending messages at once does.
const HIGH: usize = 3;

#[derive(Default)]
pub(crate) struct Load(AtomicUsize);

/// Counts one leader until it is dropped.
pub(crate) struct InFlight<'a>(&'a Load);

impl Load {
    pub(crate) fn begin(&self) -> InFlight<'_> {
        self.0.fetch_add(1, Ordering::Relaxed); // Relaxed: the count is only a hint
        InFlight(self)
    }

    pub(crate) fn is_high(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= HIGH // Relaxed: the count is only a hint
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed); // Relaxed: the count is only a hint
    }
}
