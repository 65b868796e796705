//! MVCC garbage collection of overwritten versions, cleared databases and the history of deleted keys. `index` decides
//! which versions can be dropped.

use kvd_types::Database;

use crate::index::ReadPoints;
use crate::store::{EngineState, Worker};

/// The number of deleted keys whose history is dropped at a time when memory runs low.
const FORGOTTEN_AT_ONCE: usize = 256;

/// Collects the old versions of up to `keys` keys that are due, and returns whether more may remain. The caller must
/// hold no lock and no pin.
pub(crate) fn settle_due(store: &EngineState, worker: &mut Worker, keys: usize) -> bool {
    prune_roots(store, worker);
    // Check the queue first, because the visible revision is in the cache line that all commits write.
    if store.settling.is_empty() || !are_clears_visible(store, worker) {
        return false;
    }

    for _ in 0..keys {
        let Some((database, hash)) = store.settling.pop(store.sequencer.oldest_read_point()) else { return false };
        settle_one(store, worker, database, hash);
    }
    true
}

/// Collects the old versions of the keys with this hash. The caller must hold no lock and no pin.
pub(crate) fn settle_one(store: &EngineState, worker: &mut Worker, database: Database, hash: u64) {
    let index = store.index_of(database);
    let guard = worker.reader.pin();
    let copy_points = |points: &mut ReadPoints| store.sequencer.enter().read_points(points);
    let pending_revision = index.prune_hash(hash, &mut worker.points, copy_points, &guard, &mut worker.trash);
    let visible = store.sequencer.visible();
    let cleared_at = index.cleared_at(&guard);
    drop(guard);

    // Revisit the key later if versions remain, or if it predates a clear that could still be discarded.
    if let Some(revision) = pending_revision.max((cleared_at > visible).then_some(visible)) {
        store.settling.note(revision, database, hash);
    }
    worker.trash.submit_if_full();
}

/// Frees cleared index roots that no reader needs.
fn prune_roots(store: &EngineState, worker: &mut Worker) {
    let guard = worker.reader.pin();
    for index in store.indexes().filter(|index| index.is_pruning_due(|| store.sequencer.oldest_read_point(), &guard)) {
        let copy_points = |points: &mut ReadPoints| store.sequencer.enter().read_points(points);
        index.prune_roots(&mut worker.points, copy_points, &guard, &mut worker.trash);
        // A few small records can hold large collections, so a cleared index must not wait for more garbage.
        worker.trash.submit();
    }
}

/// Returns whether all clears are visible. Until then a clear could be discarded, so older keys must stay queued.
fn are_clears_visible(store: &EngineState, worker: &mut Worker) -> bool {
    let guard = worker.reader.pin();
    store.indexes().all(|index| index.cleared_at(&guard) <= store.sequencer.visible())
}

/// Drops the history of the oldest deleted keys above the configured maximum. The caller must hold no lock and no pin.
pub(crate) fn forget_due(store: &EngineState, worker: &mut Worker) {
    if store.keeps_history() {
        forget(store, worker, store.history.deleted_max());
    }
}

/// Drops the history of some deleted keys to free memory. Returns whether any was dropped.
pub(crate) fn forget_some(store: &EngineState, worker: &mut Worker) -> bool {
    let deleted = store.history.deleted();
    deleted > 0 && forget(store, worker, deleted.saturating_sub(FORGOTTEN_AT_ONCE))
}

fn forget(store: &EngineState, worker: &mut Worker, kept: usize) -> bool {
    let mut has_forgotten = false;
    while let Some((revision, database, hash)) = store.history.pop_deleted(kept, store.depth().forgotten) {
        // Advance the history start first, so that a reader that misses a version reports it as dropped.
        store.sequencer.forget(revision);
        settle_one(store, worker, database, hash);
        has_forgotten = true;
    }
    has_forgotten
}
