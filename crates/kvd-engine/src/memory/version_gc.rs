//! Letting go of versions that nobody reads any more: of keys that were overwritten while somebody read there, of what was
//! cleared, and of the history of deleted keys. Which versions may go is decided by `index`.

use kvd_types::Database;

use crate::index::ReadPoints;
use crate::store::{Store, Worker};

/// Deletions forgotten at once when memory is short.
const FORGOTTEN_AT_ONCE: usize = 256;

/// Settles at most `keys` keys whose turn has come. Returns whether more may wait. Without any lock held, unpinned.
pub(crate) fn settle_due(store: &Store, worker: &mut Worker, keys: usize) -> bool {
    if !settle_roots(store, worker) {
        return false;
    }
    for _ in 0..keys {
        let Some((database, hash)) = store.settling.pop(store.sequence.oldest_read_point()) else { return false };
        settle_one(store, worker, database, hash);
    }
    true
}

/// Settles the keys with this hash. Without any lock held, unpinned.
pub(crate) fn settle_one(store: &Store, worker: &mut Worker, database: Database, hash: u64) {
    let index = store.index_of(database);
    let guard = worker.reader.pin();
    let copy = |points: &mut ReadPoints| store.sequence.enter().read_points(points);
    let left = index.settle_hash(hash, &mut worker.points, copy, &guard, &mut worker.trash);
    let (visible, cleared_at) = (store.sequence.visible(), index.cleared_at(&guard));
    drop(guard);
    // A key of before a clear that may be taken back is to be looked at again.
    if let Some(revision) = left.max((cleared_at > visible).then_some(visible)) {
        store.settling.note(revision, database, hash);
    }
    worker.trash.tidy();
}

/// Lets go of what was cleared, once nobody reads there any more. Returns whether readers see the newest clear: until then it may
/// be taken back, and keys of before it that wait have to wait on.
fn settle_roots(store: &Store, worker: &mut Worker) -> bool {
    let guard = worker.reader.pin();
    let mut are_seen = true;
    for index in store.indexes() {
        if index.is_settling_due(store.sequence.oldest_read_point(), &guard) {
            let copy = |points: &mut ReadPoints| store.sequence.enter().read_points(points);
            index.settle_roots(&mut worker.points, copy, &guard, &mut worker.trash);
        }
        are_seen &= index.cleared_at(&guard) <= store.sequence.visible();
    }
    are_seen
}

/// Lets go of the history of keys that were deleted so long ago. Without any lock held, unpinned.
pub(crate) fn forget_due(store: &Store, worker: &mut Worker) {
    if store.keeps_history() {
        forget(store, worker, store.history.deleted_max());
    }
}

/// The same for some more keys, for want of memory. Returns whether there were any.
pub(crate) fn forget_some(store: &Store, worker: &mut Worker) -> bool {
    let deleted = store.history.deleted();
    deleted > 0 && forget(store, worker, deleted.saturating_sub(FORGOTTEN_AT_ONCE))
}

fn forget(store: &Store, worker: &mut Worker, kept: usize) -> bool {
    let mut has_forgotten = false;
    while let Some((revision, database, hash)) = store.history.pop_deleted(kept, store.depth().forgotten) {
        // Before its versions go, so that who misses one sees why.
        store.sequence.forget(revision);
        settle_one(store, worker, database, hash);
        has_forgotten = true;
    }
    has_forgotten
}
