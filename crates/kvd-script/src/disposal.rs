//! Frees large Lua states on one background thread, so that an eviction does not delay a worker's requests.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, LazyLock};
use std::thread;

/// The most memory that a thread always frees itself, which takes less than a millisecond.
const FREED_BYTES_MAX: usize = 1 << 20;

/// A queue of values to drop. Its thread starts with the first large value, and ends after the queue is dropped.
pub(crate) struct Disposal<T> {
    sender: LazyLock<Sender<(T, Queued)>>,
    queued_bytes: Arc<AtomicUsize>,
}

/// Counts a value's memory until that value has been dropped.
struct Queued {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed); // Relaxed: the total publishes no other data
    }
}

impl<T: Send + 'static> Disposal<T> {
    pub(crate) fn new() -> Disposal<T> {
        Disposal { sender: LazyLock::new(start_thread), queued_bytes: Arc::default() }
    }

    /// Drops a value that occupies `bytes`. The caller does that itself if the value is small, or if more than
    /// `queued_bytes_max` are already waiting.
    pub(crate) fn free(&self, value: T, bytes: usize, queued_bytes_max: impl FnOnce() -> usize) {
        if bytes <= FREED_BYTES_MAX {
            return;
        }

        let waiting_bytes = self.queued_bytes.fetch_add(bytes, Ordering::Relaxed); // Relaxed: as above
        let queued = Queued { bytes, total: Arc::clone(&self.queued_bytes) };
        if waiting_bytes <= queued_bytes_max() {
            // If the thread could not start, the error returns the value, which is dropped here.
            let _ = self.sender.send((value, queued));
        }
    }
}

fn start_thread<T: Send + 'static>() -> Sender<T> {
    let (sender, receiver) = mpsc::channel();
    // A failure drops the receiver, so that the callers free their values themselves.
    let _ = thread::Builder::new().name("kvd-free".into()).spawn(move || receiver.into_iter().for_each(drop));
    sender
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::thread::ThreadId;

    use super::*;

    const LARGE: usize = FREED_BYTES_MAX + 1;

    /// Reports the thread that drops it. On any thread but its creator's, it first waits for `gate`.
    struct Value {
        creator: ThreadId,
        gate: Arc<Mutex<()>>,
        dropped: Sender<ThreadId>,
    }

    impl Drop for Value {
        fn drop(&mut self) {
            let current = thread::current().id();
            if current != self.creator {
                drop(self.gate.lock().unwrap());
            }
            self.dropped.send(current).unwrap();
        }
    }

    #[test]
    fn one_thread_frees_large_values_until_too_many_are_waiting() {
        let creator = thread::current().id();
        let gate = Arc::new(Mutex::new(()));
        let (dropped, threads) = mpsc::channel();
        let disposal = Disposal::new();
        let free = |bytes| {
            let value = Value { creator, gate: Arc::clone(&gate), dropped: dropped.clone() };
            disposal.free(value, bytes, || 2 * LARGE);
            threads.try_recv().ok()
        };

        let closed = gate.lock().unwrap();
        assert_eq!(free(FREED_BYTES_MAX), Some(creator));
        assert_eq!([LARGE; 4].map(free), [None, None, None, Some(creator)]);

        drop(closed);
        let background: Vec<_> = threads.iter().take(3).collect();
        assert!(background.iter().all(|thread| *thread == background[0] && *thread != creator));

        let closed = gate.lock().unwrap();
        assert_eq!(free(LARGE), None);
        drop(closed);
        assert_eq!(threads.recv(), Ok(background[0]));
    }
}
