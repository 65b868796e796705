//! Removes expired keys in the background. Readers already treat them as missing. The sweep frees their memory with
//! ordinary commits, so the journal and watches see the removals.

use kvd_types::{Database, Key};

use crate::command::write;
use crate::index::Index;
use crate::store::{Store, Worker};

/// Sweeps the next `segments` index segments. Returns how long ago the most overdue key expired, in milliseconds.
pub(crate) fn sweep(store: &Store, worker: &mut Worker, segments: usize) -> u64 {
    let mut lag_ms = 0;
    // A follower removes expired keys only by applying the leader's commits.
    if !store.indexes().any(Index::has_expiries) || store.sequencer.follows() {
        return lag_ms;
    }
    for _ in 0..segments {
        let (database, from) = *store.sweep_from();
        let now = store.sequencer.now();
        let mut expired = Vec::new();
        let guard = worker.reader.pin();
        let (next, late_ms) = store.index_of(database).expired(from, now, &mut expired, &guard);
        drop(guard);
        let next = next.map(|hash| (database, hash)).or_else(|| Some((store.in_use.after(database)?, 0)));
        *store.sweep_from() = next.unwrap_or_default();
        if !expired.is_empty() {
            lag_ms = lag_ms.max(late_ms);
            remove(store, worker, database, expired);
            // Submit retired memory after each segment. It is not counted until it reaches the collector, and could
            // grow to gigabytes.
            worker.trash.submit_if_full();
        }
        if next.is_none() {
            break;
        }
    }
    lag_ms
}

fn remove(store: &Store, worker: &mut Worker, database: Database, expired: Vec<Vec<u8>>) {
    let keys: Vec<Key<'_>> =
        expired.into_iter().filter_map(|key| Some(Key::new(key).ok()?.in_database(database))).collect();
    let keys: Vec<&Key<'_>> = keys.iter().collect();
    // This fails if the store is closed or its disk is full or failed. The keys then stay hidden until a later sweep
    // removes them.
    if let Ok(removed) = write::expire(store, worker, &keys) {
        worker.counters.expired(removed);
    }
}
