//! Counts the connections of each worker thread, and assigns new ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The bit that is set while the worker may block. It makes the worker look fuller than any other.
const MAY_BLOCK: usize = 1 << (usize::BITS - 1);

/// A number of connections, on its own cache line.
#[derive(Default)]
#[repr(align(64))]
pub struct Connections(AtomicUsize);

/// Marks a worker that may be blocked, until this guard is dropped.
pub(crate) struct MayBlock<'a>(&'a Connections);

impl Connections {
    /// Adds a connection to a random worker among those with the fewest, and returns that worker's index. With a fixed order,
    /// clients that each open the same kinds of connection would put all busy ones on the same workers.
    ///
    /// A worker that may be blocked is chosen only if it is the only one.
    pub fn assign(workers: &[Arc<Connections>]) -> usize {
        // Relaxed: the word publishes no other data.
        let words = workers.iter().map(|connections| connections.0.load(Ordering::Relaxed));
        let ranks = words.enumerate().map(|(worker, word)| (word, fastrand::u32(..), worker));
        let (_, _, worker) = ranks.min().expect("there is a worker");

        workers[worker].opened();
        worker
    }

    pub fn opened(&self) {
        self.0.fetch_add(1, Ordering::Relaxed); // Relaxed: the word publishes no other data
    }

    pub fn closed(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed); // Relaxed: the word publishes no other data
    }

    pub fn open(&self) -> usize {
        self.0.load(Ordering::Relaxed) & !MAY_BLOCK // Relaxed: the word publishes no other data
    }

    /// Keeps new connections away from the worker.
    pub(crate) fn may_block(&self) -> MayBlock<'_> {
        self.0.fetch_or(MAY_BLOCK, Ordering::Relaxed); // Relaxed: the word publishes no other data
        MayBlock(self)
    }
}

impl Drop for MayBlock<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_and(!MAY_BLOCK, Ordering::Relaxed); // Relaxed: the word publishes no other data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_connections_avoid_a_worker_that_may_be_blocked() {
        let workers = [Arc::<Connections>::default(), Arc::default()];
        let first = Connections::assign(&workers);
        let other = 1 - first;

        let blocked = workers[first].may_block();
        for _ in 0..3 {
            assert_eq!(Connections::assign(&workers), other);
        }
        assert_eq!([workers[first].open(), workers[other].open()], [1, 3]);

        drop(blocked);
        assert_eq!(Connections::assign(&workers), first);
    }
}
