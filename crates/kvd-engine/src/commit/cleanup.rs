//! The cleanup that follows a commit: pruning old versions, resizing the index, and a small share of background work.

use arrayvec::ArrayVec;
use kvd_types::Database;

use crate::commit::WRITES_MAX;
use crate::index::{Hashed, Index, ReadPoints, Target};
use crate::memory::reclaim::{Guard, Trash};
use crate::memory::version_gc;
use crate::store::{EngineState, Worker};
use crate::{rehash, request_thread};

/// The number of other keys that each commit prunes, so that versions kept for transactions are freed incrementally.
const PRUNED_PER_COMMIT: usize = 4;

/// The number of buckets that each commit migrates during a rehash.
const REHASHED_PER_COMMIT: usize = 2;

/// Prunes the old versions of the keys of one pass after their commits. Their home buckets must be locked.
pub(super) fn prune_targets<'t, 'g: 't>(
    store: &EngineState,
    database: Database,
    worker_number: usize,
    targets: impl IntoIterator<Item = &'t Target<'g>>,
    points: &ReadPoints,
    guard: &Guard<'_>,
    trash: &mut Trash,
) {
    let mut held = None;
    let mut pending = ArrayVec::<_, WRITES_MAX>::new();
    for target in targets {
        // A key that had several versions is already scheduled for pruning, unless they were kept only as history.
        if let Some(revision) = target.prune(points, held.get_or_insert_with(|| target.held_bytes()), guard, trash)
            && (target.is_plain() || points.history > 0)
        {
            pending.push((revision, target.hash()));
        }
        if points.history > 0
            && let Some(revision) = target.deleted_at(guard)
        {
            store.history.note_deleted(revision, database, target.hash());
        }
    }
    store.settling.of(worker_number).note(database, &pending);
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
    version_gc::settle_own(store, worker, count * PRUNED_PER_COMMIT);
    version_gc::forget_due(store, worker);

    // A request thread migrates no buckets, because it must not wait for their locks.
    if !request_thread::is_current() {
        rehash::move_some(store, worker, count * REHASHED_PER_COMMIT);
    }
}
