//! Discards commits that were never replicated to a quorum, returning the store to its visible state.
//!
//! 1. Switch to follower mode, so that no new local commit passes the sequencer.
//! 2. Revoke read points above VISIBLE, so that no transaction continues on discarded data.
//! 3. Undo clears, newest first, and then the versions of each key.
//! 4. Under the sequencer lock, reset LAST and SEALED to VISIBLE and restore the sizes. The discarded revisions will be
//!    reused.
//! 5. Wait for all readers that were already running.
//!
//! Step 5 is needed because of that reuse. Suppose that VISIBLE is 7 and a reader has found a version with revision 8.
//! If a new commit 8 became visible before the reader loaded VISIBLE, the reader would return the discarded version.

use kvd_failpoints::failpoint;
use kvd_types::{Effect, Key};

use crate::commit::queue::Batch;
use crate::durability::journal::Journal;
use crate::stats::Delta;
use crate::store::{Engine, EngineState, Worker};

impl Engine {
    /// Discards all commits that are not yet visible and switches the store to follower mode (see
    /// [`apply`](Engine::apply)).
    ///
    /// The caller must be the consumer of the commit queue, and `sealed` holds the commits that it has taken but not
    /// made visible. No other thread may make commits visible during the call. Revisions above VISIBLE are reused, and
    /// commands that are still waiting to respond have an unknown outcome.
    ///
    /// # Panics
    /// Panics if the store has a standalone journal, makes commits visible immediately, or does not queue commits.
    pub fn discard_uncommitted(&self, worker: &mut Worker, sealed: &[Batch]) {
        let store = self.store(worker);
        assert!(
            store.durable.get().is_none_or(Journal::is_member) && !store.sequencer.is_visibility_immediate(),
            "a standalone store cannot discard commits"
        );
        assert!(store.sequencer.queues(), "discarding requires a store that queues its commits");

        store.sequencer.follow();
        let (_, queued) = self.seal();
        store.sequencer.note_unqueued(store.sequencer.queue_bytes());

        let guard = worker.reader.pin();
        let visible = store.sequencer.visible();
        let sizes = store.sequencer.enter().databases();
        let mut cleared = Vec::new();
        for index in store.indexes() {
            if failpoint!(ClearStays) {
                continue;
            }
            let data_bytes = sizes[index.database.index()].data_bytes();
            let before = index.discard_clears(visible, data_bytes, &guard, &mut worker.trash);
            cleared.extend(before.map(|before| (index.database, before)));
        }
        drop(guard);

        let mut delta = Delta::default();
        for batch in sealed.iter().chain(&queued) {
            let mut effects = batch.effects();
            failpoint!(DiscardSkipsKey, effects.pop());
            failpoint!(DiscardSkipsPatches, effects.retain(|effect| !matches!(effect, Effect::Patch { .. })));
            for effect in effects {
                if let Some(key) = effect.key() {
                    discard_key(store, worker, key, &mut delta);
                    worker.trash.submit_if_full();
                }
            }
        }

        store.history.discard_uncommitted(visible);
        let delta = if failpoint!(DiscardKeepsSizes) { Delta::default() } else { delta };
        store.sequencer.discard_uncommitted(&cleared, &delta);

        if !failpoint!(DiscardSkipsReaderWait) {
            store.collector.wait_for_readers();
        }
        store.waiting.wake_all();
        // Wake the flusher, because the revision that it waits for may now be far ahead.
        store.waiting.wake_flusher();
    }
}

/// Discards all invisible versions of `key`. Repeated calls for the same key discard nothing more.
fn discard_key(store: &EngineState, worker: &mut Worker, key: &Key<'_>, delta: &mut Delta) {
    let index = store.index_of(key.database());
    let hashed = index.hash(key.as_bytes());
    let guard = worker.reader.pin();
    let bucket = index.lock(index.newest(&guard), hashed, &guard);
    let (Some(target), _) = bucket.find(index, hashed, &guard) else { return };

    // Copy the revisions that readers still use while the bucket is locked, as a commit does before pruning.
    store.sequencer.enter().read_points(&mut worker.points);
    let undone = target.discard_uncommitted(hashed, &worker.points, &guard, &mut worker.trash);
    delta.of(index.database).restore(undone.discarded, undone.restored);
    if let Some(revision) = undone.waits {
        store.settling.of(worker.number).note(index.database, &[(revision, target.hash())]);
    }

    // Record the key's deletion in the history again, because the earlier entry has an outdated hash if the key was
    // rehashed.
    if let Some(revision) = target.deleted_at(&guard)
        && store.keeps_history()
    {
        store.history.note_deleted(revision, index.database, target.hash());
    }
}
