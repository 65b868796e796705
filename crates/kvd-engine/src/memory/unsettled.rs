//! Tracks keys whose old versions could not be freed because a reader may still need them. `version_gc` revisits these
//! keys.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use arrayvec::ArrayVec;
use kvd_types::{Database, Revision};

use crate::sync::{AtomicU64, Mutex, Ordering, Padded, lock};

/// The number of queues. If there are more workers, some of them share a queue.
const QUEUES: usize = if cfg!(any(kvd_loom, kvd_shuttle)) { 2 } else { 32 };

/// The most keys that are taken from a queue at a time.
pub(crate) const POPPED_MAX: usize = 64;

/// A queue keeps space for this many keys after it has been drained.
const KEPT_KEYS: usize = 256;

/// The memory of one key in a queue.
pub(crate) const QUEUED_BYTES: usize = size_of::<(u64, Database, u64)>();

/// One queue for each worker, so that writers of different keys share no lock. Every key with retained versions is listed in some
/// queue, and stale entries are harmless.
#[derive(Default)]
pub(crate) struct GcQueues([Padded<GcQueue>; QUEUES]);

/// A min-heap of keys, ordered by the revision that the oldest reader must reach before their old versions can be freed.
#[derive(Default)]
pub(crate) struct GcQueue {
    waiting: Mutex<BinaryHeap<Reverse<(u64, Database, u64)>>>,
    /// The length of the heap, so that an empty heap can be detected without the lock.
    len: AtomicU64,
}

impl GcQueues {
    /// Returns the queue of the store's `number`th worker.
    #[inline]
    pub(crate) fn of(&self, number: usize) -> &GcQueue {
        &self.0[number % QUEUES]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &GcQueue> {
        self.0.iter().map(|queue| &queue.0)
    }
}

impl GcQueue {
    /// Schedules each key, given by its hash, to be revisited once no reader is below its revision.
    pub(crate) fn note(&self, database: Database, keys: &[(Revision, u64)]) {
        if keys.is_empty() {
            return;
        }

        let mut waiting = lock(&self.waiting);
        for (revision, hash) in keys {
            waiting.push(Reverse((revision.0, database, *hash)));
        }
        self.len.store(waiting.len() as u64, Ordering::Relaxed); // Relaxed: `pop` tolerates a stale length
    }

    /// Prepares for `count` more keys, so that the heap is not copied as it grows.
    pub(crate) fn reserve(&self, count: usize) {
        lock(&self.waiting).reserve_exact(count);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        // Relaxed: a stale length is harmless, because maintenance picks up any entry that is missed now.
        self.len.load(Ordering::Relaxed) == 0
    }

    /// Removes and returns up to `count` keys whose old versions are no longer needed.
    pub(crate) fn pop(&self, oldest_read_point: u64, count: usize) -> ArrayVec<(Database, u64), POPPED_MAX> {
        let mut due = ArrayVec::new();
        let mut waiting = lock(&self.waiting);
        while due.len() < count.min(POPPED_MAX)
            && let Some(&Reverse((revision, database, hash))) = waiting.peek()
            && revision <= oldest_read_point
        {
            waiting.pop();
            due.push((database, hash));
        }
        self.len.store(waiting.len() as u64, Ordering::Relaxed); // Relaxed: the unlocked check tolerates a stale length

        // The memory limit does not count the queues, and one commit of many keys can enlarge any of them.
        let kept_keys = (2 * waiting.len()).max(KEPT_KEYS);
        if waiting.capacity() > 2 * kept_keys {
            waiting.shrink_to(kept_keys);
        }
        due
    }
}

#[cfg(all(test, not(any(kvd_loom, kvd_shuttle))))]
mod tests {
    use super::*;

    #[test]
    fn a_drained_queue_frees_its_memory() {
        let queue = GcQueue::default();
        queue.note(Database::ZERO, &[(Revision(1), 0)].repeat(40_000));

        while !queue.pop(1, POPPED_MAX).is_empty() {}

        assert!(lock(&queue.waiting).capacity() <= 2 * KEPT_KEYS);
    }
}
