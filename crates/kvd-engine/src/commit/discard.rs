//! Commits that were to be on the disks of others before anyone saw them, and never will be: the store becomes what readers see.
//! Owns the order of the steps. What a revision is, and where a key's versions are, is known below.
//!
//! | step | so that |
//! |---|---|
//! | the store follows: no commit of its own passes SEQ | nothing comes while others go |
//! | read points above VISIBLE are revoked | no transaction goes on with what never was |
//! | clears go, the newest first; then the versions of each key | |
//! | SEQ: LAST = SEALED = VISIBLE, sizes as they were there | the next commit has the revision of one that went |
//! | wait for every reader who was there | see below |
//!
//! **Why it waits.** A reader finds a version of revision 8, and looks at VISIBLE next. That was 7, so that no reader took the
//! version. If another commit 8 came and was shown in between, the reader would take what was taken back.

use kvd_types::{Effect, Key};

use crate::commit::queue::Batch;
use crate::durability::journal::Journal;
use crate::planted::{self, Bug};
use crate::stats::Delta;
use crate::store::{Engine, Store, Worker};

impl Engine {
    /// Takes back every commit that readers don't see. The store follows another one from then on, by
    /// [`apply`](Engine::apply). For a caller that takes what is queued: `sealed` is what it has taken and not made visible. No
    /// one else may make commits visible meanwhile.
    ///
    /// The revisions above VISIBLE are given again. Of answers whose commands began before, and which have not left, the outcome
    /// is unknown.
    ///
    /// # Panics
    /// With a journal of its own, where readers see commits at once, or where nobody takes what is queued.
    pub fn take_back(&self, worker: &mut Worker, sealed: &[Batch]) {
        let store = self.store(worker);
        assert!(
            store.durable.get().is_none_or(Journal::is_member) && !store.sequence.shows_at_once(),
            "someone else brings commits to disk"
        );
        assert!(store.sequence.queues(), "what is not queued is not known here");
        store.sequence.follow();
        let (_, queued) = self.seal();

        let guard = worker.reader.pin();
        let (visible, sizes) = (store.sequence.visible(), store.sequence.enter().databases());
        let mut cleared = Vec::new();
        for index in store.indexes().filter(|_| !planted::is(Bug::ClearStays)) {
            let data_bytes = sizes[index.database.index()].data_bytes();
            let before = index.take_clears_back(visible, data_bytes, &guard, &mut worker.trash);
            cleared.extend(before.map(|before| (index.database, before)));
        }
        drop(guard);
        let mut delta = Delta::default();
        for batch in sealed.iter().chain(&queued) {
            let mut effects = batch.effects();
            if planted::is(Bug::TakingBackForgetsKey) {
                effects.pop();
            }
            for effect in effects {
                if let Effect::Put { key, .. } | Effect::Delete { key, .. } = effect {
                    take_key_back(store, worker, &key, &mut delta);
                    worker.trash.tidy();
                }
            }
        }
        store.history.take_back(visible);
        store
            .sequence
            .take_back(&cleared, &if planted::is(Bug::TakenBackUncounted) { Delta::default() } else { delta });

        if !planted::is(Bug::TakenBackAtOnce) {
            store.collector.wait_for_readers();
        }
        store.waiting.wake_all();
        // The flusher sleeps until a revision that is far away again.
        store.waiting.ring_anyway();
    }
}

/// A key may be named by several commits: the first time all of its versions go that have to.
fn take_key_back(store: &Store, worker: &mut Worker, key: &Key<'_>, delta: &mut Delta) {
    let index = store.index_of(key.database());
    let hashed = index.hash(key.as_bytes());
    let guard = worker.reader.pin();
    let home = index.lock(index.newest(&guard), hashed, &guard);
    let (Some(target), _) = home.find(index, hashed, &guard) else { return };
    // Under the lock, as every commit does.
    store.sequence.enter().read_points(&mut worker.points);
    let restored = target.take_back(&worker.points, &guard, &mut worker.trash);
    delta.of(index.database).restore(restored.gone, restored.back);
    if let Some(revision) = restored.waits {
        store.settling.note(revision, index.database, target.hash());
    }
    // Remembered already, but by another hash if the key has moved since.
    if let Some(revision) = target.deleted_at(&guard).filter(|_| store.keeps_history()) {
        store.history.note_deleted(revision, index.database, target.hash());
    }
}
