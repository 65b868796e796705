//! Removing keys whose time has come. To readers they are missing already; the sweep gives their memory back, by commits like
//! any other, so that the journal and watchers see them go. Owns how far the sweep has come.

use kvd_types::{Database, Key};

use crate::command::write;
use crate::index::Index;
use crate::store::{Store, Worker};

/// Looks at `segments` segments, from where the last sweep ended. Returns how long the oldest key found had been due.
pub(crate) fn sweep(store: &Store, worker: &mut Worker, segments: usize) -> u64 {
    let mut lag_ms = 0;
    // A follower's keys go when the member that leads says so.
    if !store.indexes().any(Index::has_expiries) || store.sequence.follows() {
        return lag_ms;
    }
    for _ in 0..segments {
        let (database, from) = *store.sweep_from();
        let now = store.sequence.now();
        let mut expired = Vec::new();
        let guard = worker.reader.pin();
        let (next, late_ms) = store.index_of(database).expired(from, now, &mut expired, &guard);
        drop(guard);
        let next = next.map(|hash| (database, hash)).or_else(|| Some((store.in_use.after(database)?, 0)));
        *store.sweep_from() = next.unwrap_or_default();
        if !expired.is_empty() {
            lag_ms = lag_ms.max(late_ms);
            remove(store, worker, database, expired);
            // Each time: what is not handed over is not counted, and of many segments it would be gigabytes.
            worker.trash.tidy();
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
    // Refused when the store is closed, or its disk full or failed: then they stay, unseen, and the next sweep finds them.
    if let Ok(removed) = write::expire(store, worker, &keys) {
        worker.counters.expired(removed);
    }
}
