//! MVCC garbage collection of overwritten versions, cleared databases and the history of deleted keys. `index` decides
//! which versions can be dropped.

use arrayvec::ArrayVec;
use kvd_types::{Database, Revision};

use crate::index::{Pruner, ReadPoints};
use crate::memory::unsettled::{GcQueue, POPPED_MAX};
use crate::store::{EngineState, Worker};

/// The number of deleted keys whose history is dropped at a time when memory runs low.
const FORGOTTEN_AT_ONCE: usize = 256;

/// Collects the old versions of up to `keys` keys that are due, whichever worker has written them. Returns whether more may
/// remain. The caller must hold no lock and no pin.
pub(crate) fn settle_due(store: &EngineState, worker: &mut Worker, keys: usize) -> bool {
    prune_roots(store, worker);
    let remaining = store.settling.iter().fold(keys, |keys, queue| keys - settle_queue(store, worker, queue, keys));
    remaining == 0
}

/// Like `settle_due`, for the keys that this worker has written.
#[inline]
pub(crate) fn settle_own(store: &EngineState, worker: &mut Worker, keys: usize) {
    prune_roots(store, worker);
    settle_queue(store, worker, store.settling.of(worker.number), keys);
}

/// Collects the old versions of up to `keys` keys of one queue, and returns their number.
#[inline]
fn settle_queue(store: &EngineState, worker: &mut Worker, queue: &GcQueue, keys: usize) -> usize {
    let mut settled = 0;
    // Check the queue first, because the visible revision is in the cache line that all commits write.
    while settled < keys && !queue.is_empty() && are_clears_visible(store, worker) {
        let due = queue.pop(store.sequencer.oldest_read_point(), keys - settled);
        if due.is_empty() {
            break;
        }
        if !settle(store, worker, &due) {
            // Reporting the whole amount makes the caller stop, and assume that more remains.
            return keys;
        }
        settled += due.len();
        if !due.is_full() {
            break;
        }
    }
    settled
}

/// Collects the old versions of up to [`POPPED_MAX`] keys, given by their hashes. The caller must hold no lock and no pin.
/// Returns `false` if a request thread has left keys for later.
fn settle(store: &EngineState, worker: &mut Worker, keys: &[(Database, u64)]) -> bool {
    let mut is_complete = true;
    let copy_points = |points: &mut ReadPoints| store.sequencer.enter().read_points(points);
    copy_points(&mut worker.points);

    for keys in keys.chunk_by(|left, right| left.0 == right.0) {
        let index = store.index_of(keys[0].0);
        let guard = worker.reader.pin();
        let mut pruner = Pruner::new(index, &guard);
        let prune =
            |(_, hash): &(Database, u64)| pruner.prune(*hash, &mut worker.points, copy_points, &mut worker.trash);
        let pending_revisions: ArrayVec<Option<Revision>, POPPED_MAX> = keys.iter().map(prune).collect();
        is_complete &= !pruner.has_given_up;
        drop(pruner);

        // Revisit a key later if versions remain, or if it predates a clear that could still be discarded.
        let visible = store.sequencer.visible();
        let cleared = (index.cleared_at(&guard) > visible).then_some(visible);
        let pending = pending_revisions.iter().zip(keys);
        let pending = pending.filter_map(|(revision, (_, hash))| Some((cleared.max(*revision)?, *hash)));
        store.settling.of(worker.number).note(index.database, &pending.collect::<ArrayVec<_, POPPED_MAX>>());
    }
    worker.trash.submit_if_full();
    is_complete
}

/// Frees cleared index roots that no reader needs.
#[inline]
pub(crate) fn prune_roots(store: &EngineState, worker: &mut Worker) {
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
        settle(store, worker, &[(database, hash)]);
        has_forgotten = true;
    }
    has_forgotten
}
