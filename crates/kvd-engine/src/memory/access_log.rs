//! A per-worker ring buffer of recently accessed key hashes, which feeds the eviction policy.
//!
//! Gets take no locks, so they cannot mark the key itself. Instead a worker appends the hash to its own ring with plain
//! memory writes, and the evictor drains the rings periodically. Entries overwritten before then are lost, so under
//! load the log is a sample.

use std::sync::Arc;

use crate::no_touch;
use crate::sync::{AtomicU64, Ordering, Padded};

/// The ring's capacity, a power of two. At 16 KiB the ring fits in a core's private caches.
const SLOTS: usize = if cfg!(any(kvd_loom, kvd_shuttle)) { 4 } else { 2_048 };

struct Ring {
    /// The total number of accesses recorded. Only the owning worker writes it.
    recorded: Padded<AtomicU64>,
    /// The most recent hashes. Access number `n` is in slot `n % SLOTS`.
    slots: [AtomicU64; SLOTS],
}

/// The worker's write end of an access log.
pub(crate) struct AccessLog(Option<Arc<Ring>>);

/// The evictor's read end of an access log.
pub(crate) struct AccessLogReader {
    ring: Arc<Ring>,
    /// The number of accesses consumed or overwritten so far.
    taken: u64,
}

impl AccessLog {
    /// Returns a disabled log, for a store that does not evict.
    pub(crate) fn disabled() -> AccessLog {
        AccessLog(None)
    }

    #[inline]
    pub(crate) fn is_recording(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn new() -> (AccessLog, AccessLogReader) {
        let slots = std::array::from_fn(|_| AtomicU64::new(0));
        let ring = Arc::new(Ring { recorded: Padded(AtomicU64::new(0)), slots });
        (AccessLog(Some(Arc::clone(&ring))), AccessLogReader { ring, taken: 0 })
    }

    /// Records a read or overwrite of the key with this hash. It costs two memory writes to the worker's own cache
    /// lines.
    #[inline]
    pub(crate) fn record(&mut self, hash: u64) {
        let Some(ring) = self.0.as_ref().filter(|_| !no_touch::is_on()) else { return };
        let recorded = ring.recorded.load(Ordering::Relaxed); // Relaxed: only this worker writes the counter
        ring.slots[recorded as usize % SLOTS].store(hash, Ordering::Relaxed); // Relaxed: published by the write to `recorded`
        ring.recorded.store(recorded + 1, Ordering::Release); // Release: pairs with the load in `take`
    }
}

impl AccessLogReader {
    /// Visits the hashes recorded since the last call that have not been overwritten.
    pub(crate) fn take(&mut self, mut visit: impl FnMut(u64)) {
        let recorded = self.ring.recorded.load(Ordering::Acquire); // Acquire: pairs with the atomic store in `record`
        let first = self.taken.max(recorded.saturating_sub(SLOTS as u64));
        for at in first..recorded {
            // Relaxed: a slot that is overwritten concurrently holds a later access, which is an equally good sample.
            visit(self.ring.slots[at as usize % SLOTS].load(Ordering::Relaxed));
        }
        self.taken = recorded;
    }

    /// Returns whether the worker has been dropped.
    pub(crate) fn is_closed(&self) -> bool {
        Arc::strong_count(&self.ring) == 1
    }
}

#[cfg(all(test, not(any(kvd_loom, kvd_shuttle))))]
mod tests {
    use super::*;

    fn taken(reader: &mut AccessLogReader) -> Vec<u64> {
        let mut taken = Vec::new();
        reader.take(|hash| taken.push(hash));
        taken
    }

    #[test]
    fn accesses_are_drained_once_and_in_order() {
        let (mut log, mut reader) = AccessLog::new();
        for hash in [7, 8, 7] {
            log.record(hash);
        }
        assert_eq!(taken(&mut reader), [7, 8, 7]);
        assert_eq!(taken(&mut reader), [0; 0]);

        log.record(9);
        assert!(!reader.is_closed());
        drop(log);
        assert!(reader.is_closed());
        assert_eq!(taken(&mut reader), [9], "recorded accesses outlive the worker");
    }

    #[test]
    fn overflow_keeps_the_latest_accesses() {
        let (mut log, mut reader) = AccessLog::new();
        let count = 3 * SLOTS as u64 + 5;
        for hash in 0..count {
            log.record(hash);
        }

        assert_eq!(taken(&mut reader), (count - SLOTS as u64..count).collect::<Vec<_>>());
    }
}
