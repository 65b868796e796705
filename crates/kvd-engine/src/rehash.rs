//! Drives an incremental rehash of the index from commits, scans and maintenance.

use kvd_types::{Database, Deferral, Error};

use crate::index::{Horizon, Newest};
use crate::request_thread;
use crate::store::{EngineState, Worker};

/// Migrates up to `buckets` buckets per database if a rehash is running. Returns whether more remain. No lock or epoch
/// pin may be held.
#[inline]
pub(crate) fn move_some(store: &EngineState, worker: &mut Worker, buckets: usize) -> bool {
    store.in_use.iter().fold(false, |more, database| move_some_at(store, worker, database, Newest, buckets) | more)
}

/// Finishes the rehash of the root at `horizon`, for a scan that needs all keys in one hash order.
pub(crate) fn move_all_at(store: &EngineState, worker: &mut Worker, database: Database, horizon: impl Horizon) {
    request_thread::assert_may_block();
    try_move_all_at(store, worker, database, horizon).expect("only a request thread fails");
}

/// Works like [`move_all_at`], but fails on a request thread if a rehash is running.
pub(crate) fn try_move_all_at(
    store: &EngineState,
    worker: &mut Worker,
    database: Database,
    horizon: impl Horizon,
) -> Result<(), Error> {
    while move_some_at(store, worker, database, horizon, 256) {
        if request_thread::is_current() {
            // A retry on this thread would have to move the remaining keys too, so this is not a wait.
            return Err(Error::Deferred(Deferral::Work));
        }
        worker.trash.submit_if_full();
    }
    Ok(())
}

fn move_some_at(
    store: &EngineState,
    worker: &mut Worker,
    database: Database,
    horizon: impl Horizon,
    buckets: usize,
) -> bool {
    let guard = worker.reader.pin();
    let queue = store.settling.of(worker.number);
    let note = |revision, hash, is_deleted| {
        queue.note(database, &[(revision, hash)]);
        if is_deleted && store.keeps_history() {
            // Record the deletion again under the key's new hash, because the old hash no longer finds it.
            store.history.note_deleted(revision, database, hash);
        }
    };
    store.index_of(database).move_some(horizon, buckets, note, &guard, &mut worker.trash)
}
