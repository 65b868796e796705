//! Helping keys on to the table of the keyed hash, for threads that come by. Knows nothing of how they move: that is `index`'s.

use kvd_types::Database;

use crate::index::{Horizon, Newest};
use crate::store::{Store, Worker};

/// Moves the keys of some buckets if keys are moving. Returns whether more are left. Without any lock held, unpinned.
#[inline]
pub(crate) fn move_some(store: &Store, worker: &mut Worker, buckets: usize) -> bool {
    store.in_use.iter().fold(false, |more, database| move_some_at(store, worker, database, Newest, buckets) | more)
}

/// As `move_some`, for a reader at `horizon` that needs all keys in one order.
pub(crate) fn move_all_at(store: &Store, worker: &mut Worker, database: Database, horizon: impl Horizon) {
    while move_some_at(store, worker, database, horizon, 256) {
        worker.trash.tidy();
    }
}

fn move_some_at(store: &Store, worker: &mut Worker, database: Database, horizon: impl Horizon, buckets: usize) -> bool {
    let guard = worker.reader.pin();
    let note = |revision, hash, is_deleted| {
        store.settling.note(revision, database, hash);
        if is_deleted && store.keeps_history() {
            // Its old hash finds nothing any more.
            store.history.note_deleted(revision, database, hash);
        }
    };
    store.index_of(database).move_some(horizon, buckets, note, &guard, &mut worker.trash)
}
