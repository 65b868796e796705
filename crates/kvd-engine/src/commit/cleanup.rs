//! The cleanup that follows a commit: pruning old versions, resizing the index, and a small share of background work.

use kvd_types::Database;

use crate::index::{Hashed, Index, ReadPoints, Target};
use crate::memory::reclaim::{Guard, Trash};
use crate::memory::version_gc;
use crate::rehash;
use crate::store::{EngineState, Worker};

/// The number of other keys that each commit prunes, so that versions kept for transactions are freed incrementally.
const PRUNED_PER_COMMIT: usize = 4;

/// The number of buckets that each commit migrates during a rehash.
const REHASHED_PER_COMMIT: usize = 2;

/// Prunes a key's old versions after its commit. The key's home bucket must be locked.
pub(super) fn prune_target(
    store: &EngineState,
    database: Database,
    points: &ReadPoints,
    trash: &mut Trash,
    target: &Target<'_>,
    guard: &Guard<'_>,
) {
    // A key that had several versions is already scheduled for pruning, unless they were kept only as history.
    if let Some(revision) = target.prune(points, guard, trash)
        && (target.is_plain() || points.history > 0)
    {
        store.settling.note(revision, database, target.hash());
    }
    if points.history > 0
        && let Some(revision) = target.deleted_at(guard)
    {
        store.history.note_deleted(revision, database, target.hash());
    }
}

/// Grows or shrinks the segments in which keys were added or removed. No lock may be held.
pub(crate) fn resize(index: &Index, worker: &mut Worker, counted: &[Hashed<'_>]) {
    index.resize_due(counted, &worker.reader.pin(), &mut worker.trash);
}

/// Frees some of the nodes that writes of collections have replaced. Writes of many members replace nodes faster than
/// maintenance frees them, so each write frees its share. No lock may be held.
pub(crate) fn free_replaced_nodes(store: &EngineState) {
    if store.account.waiting_bytes() > 0 {
        store.account.free_some();
    }
}

/// Wakes the flusher and does incremental maintenance after a commit. No lock may be held.
pub(crate) fn after_commit(store: &EngineState, worker: &mut Worker) {
    after_commits(store, worker, 1);
}

/// Like `after_commit`, for `count` commits.
pub(crate) fn after_commits(store: &EngineState, worker: &mut Worker, count: usize) {
    if store.sequencer.queues() {
        store.waiting.notify_flusher(&store.sequencer);
    }
    version_gc::settle_due(store, worker, count * PRUNED_PER_COMMIT);
    version_gc::forget_due(store, worker);
    rehash::move_some(store, worker, count * REHASHED_PER_COMMIT);
}
