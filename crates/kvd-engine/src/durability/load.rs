//! Inserts snapshot entries and journal effects into the index during recovery.
//!
//! The store is not shared yet, so keys are inserted directly instead of through commits. Size totals are updated as a
//! commit would update them. `recover` distributes the work among threads.

mod patch;
mod pieces;

use std::sync::atomic::AtomicUsize;

use kvd_failpoints::failpoint;
use kvd_journal::{COPIED_BYTES_MIN, Content, Entry, Error, Group, History, Snapshot, Stamp, Version};
use kvd_types::{Database, Effect, Expiry, Key, Now, Revision};

pub(crate) use self::patch::SkippedPatches;
use self::patch::Source;
use crate::command::scan::Scan;
use crate::commit::apply::edit_bytes;
use crate::commit::cleanup;
use crate::index::{self, Change, Hashed, HistoryLimits, Index, OwnedRecord, ReadPoints, Removal, SHARED_BYTES};
use crate::memory::reclaim::{Guard, Trash};
use crate::memory::usage;
use crate::stats::Delta;
use crate::store::{Engine, EngineState, Worker};
use crate::sync::{AtomicU64, Mutex, Ordering, lock};

/// The number of keys that are prefetched together.
const WINDOW: usize = 32;

// A shared value must not point into a snapshot chunk or journal group, or it would keep that whole buffer alive.
const _: () = assert!(COPIED_BYTES_MIN <= SHARED_BYTES);

/// The range of key hashes that one recovery thread applies.
#[derive(Clone, Copy)]
pub(crate) struct Part {
    index: u64,
    parts: u64,
}

impl Part {
    pub(crate) const ALL: Part = Part { index: 0, parts: 1 };

    pub(crate) fn of(index: usize, parts: usize) -> Part {
        Part { index: index as u64, parts: parts as u64 }
    }

    fn has(self, hashed: Hashed<'_>) -> bool {
        // Split by the upper hash bits so that threads work on different index segments.
        self.parts == 1 || (u128::from(hashed.fast()) * u128::from(self.parts)) >> 64 == u128::from(self.index)
    }
}

/// Loads a snapshot in parallel. Each thread takes the next run of pieces or chunk that has not been loaded. The runs come
/// first, because one large collection can keep a thread busy for a long time.
pub(crate) fn snapshot(
    engine: &Engine,
    snapshot: &Snapshot,
    threads: usize,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<(), Error> {
    let next = AtomicUsize::new(0);
    let loaded = AtomicU64::new(0);
    let failure: Mutex<Option<Error>> = Mutex::new(None);
    let runs = snapshot.piece_runs_count();
    let parts = runs + snapshot.chunks_count();

    let work = || {
        let mut worker = engine.worker();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed); // Relaxed: the counter only assigns chunk numbers
            if index >= parts || lock(&failure).is_some() {
                return;
            }

            let count = match index.checked_sub(runs) {
                None => pieces::run(engine.parts(), &mut worker, snapshot, index),
                Some(index) => chunk(engine, &mut worker, snapshot, index),
            };
            match count {
                // Relaxed: the counter is only used for progress reports.
                Ok(count) => progress(loaded.fetch_add(count, Ordering::Relaxed) + count),
                Err(error) => {
                    lock(&failure).get_or_insert(error);
                }
            }
        }
    };

    std::thread::scope(|scope| {
        for _ in 1..threads.min(parts) {
            scope.spawn(work);
        }
        work();
    });

    match lock(&failure).take() {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Loads one snapshot chunk, and returns its number of entries.
fn chunk(engine: &Engine, worker: &mut Worker, snapshot: &Snapshot, index: usize) -> Result<u64, Error> {
    let chunk = snapshot.chunk(index)?;
    let store = engine.parts();

    if store.history.is_loaded()
        && let Some(histories) = chunk.histories()?
    {
        let count = histories.len() as u64;
        let mut delta = Delta::default();
        for key_history in histories {
            history(store, worker, key_history, &mut delta);
        }
        end(store, worker, &delta)?;
        return Ok(count);
    }

    let mut window = Window::new(engine, worker, Part::ALL);
    let mut count = 0;
    for entry in chunk.entries() {
        let Entry { key, value, content_type, expires_at_ms, revision } = entry?;
        let stamp = Stamp { revision, time_ms: None };
        window.add(Loaded { stamp, effect: Effect::Put { key, value, content_type, expires_at_ms }, source: None })?;
        count += 1;
    }
    window.end()?;
    Ok(count)
}

/// Applies the effects of `groups` to the keys in `part`, in order. A group with a clear must be applied with
/// `Part::ALL`. `tail` is set if the groups are in a snapshot's tail.
pub(crate) fn block(
    engine: &Engine,
    worker: &mut Worker,
    groups: &[Group],
    part: Part,
    tail: Option<&SkippedPatches>,
) -> Result<(), Error> {
    engine.parts().heap.throttle(groups.iter().map(Group::bytes).sum());

    let mut window = Window::new(engine, worker, part);
    for group in groups {
        group.effects(|stamp, effect| match effect {
            Effect::Clear(database) => {
                window.clear(database, stamp.revision)?;
                if let Some(tail) = tail {
                    tail.note_cleared(database);
                }
                Ok(())
            }
            effect => window.add(Loaded { stamp, effect, source: Some(Source { group, tail }) }),
        })?;
    }
    window.end()
}

/// An effect on a key.
struct Loaded<'b> {
    stamp: Stamp,
    effect: Effect<'b>,
    /// `None` for an entry of a snapshot, which is always a put.
    source: Option<Source<'b>>,
}

/// A buffer of effects that are prefetched together and applied in order.
struct Window<'e, 'b> {
    store: &'e EngineState,
    worker: &'e mut Worker,
    part: Part,
    effects: Vec<Loaded<'b>>,
    /// The size of the patches in `effects`. Nothing that they replace can be freed until all of them are applied.
    edit_bytes: usize,
    delta: Delta,
}

impl<'e, 'b> Window<'e, 'b> {
    fn new(engine: &'e Engine, worker: &'e mut Worker, part: Part) -> Window<'e, 'b> {
        let store = engine.parts();
        Window { store, worker, part, effects: Vec::with_capacity(WINDOW), edit_bytes: 0, delta: Delta::default() }
    }

    fn add(&mut self, effect: Loaded<'b>) -> Result<(), Error> {
        self.edit_bytes += edit_bytes(&effect.effect);
        self.effects.push(effect);
        if self.effects.len() == WINDOW || self.edit_bytes >= usage::EDIT_BYTES_PER_STEP {
            self.apply()
        } else {
            Ok(())
        }
    }

    fn apply(&mut self) -> Result<(), Error> {
        apply(self.store, self.worker, self.part, &self.effects, &mut self.delta)?;
        self.effects.clear();
        usage::free_after_replay(self.store, self.worker, std::mem::take(&mut self.edit_bytes));
        Ok(())
    }

    /// Removes the keys that are older than the clear, with their history. Newer keys, which a fuzzy snapshot can
    /// contain, are kept.
    fn clear(&mut self, database: Database, revision: Revision) -> Result<(), Error> {
        self.apply()?;
        let store = self.store;
        let worker = &mut *self.worker;
        store.history.begin_at(revision);

        let mut scan = Scan::new(store, worker, database);
        loop {
            let mut older = Vec::new();
            let has_more = scan.histories(store, worker, HistoryLimits::default(), |key, past| {
                if past.versions.first().is_some_and(|newest| newest.revision < revision) {
                    older.push(key.to_vec());
                }
            });
            for key in &older {
                erase(store, worker, store.index_of(database), key, &mut self.delta);
            }

            match has_more {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                // Restarting the scan is safe, because erased keys are not found again.
                Err(_) => scan = Scan::new(store, worker, database),
            }
        }
    }

    fn end(mut self) -> Result<(), Error> {
        self.apply()?;
        end(self.store, self.worker, &self.delta)
    }
}

/// Adds `delta` to the store's totals and checks the memory limit.
fn end(store: &EngineState, worker: &mut Worker, delta: &Delta) -> Result<(), Error> {
    store.sequencer.enter().count(delta);
    worker.trash.submit_if_full();
    usage::check_loading(store, worker)
}

fn apply(
    store: &EngineState,
    worker: &mut Worker,
    part: Part,
    effects: &[Loaded<'_>],
    delta: &mut Delta,
) -> Result<(), Error> {
    let mut keys: Vec<Hashed<'_>> = Vec::with_capacity(effects.len());
    let mut selected: Vec<&Loaded<'_>> = Vec::with_capacity(effects.len());
    for loaded in effects {
        let key = store.hash(key_of(&loaded.effect));
        if part.has(key) {
            keys.push(key);
            selected.push(loaded);
        }
    }

    let guard = worker.reader.pin();
    store.by_database(&keys, |at| key_of(&selected[at].effect).database(), |index, keys| index.prefetch(keys, &guard));
    let mut counted = Vec::with_capacity(keys.len());
    for (at, loaded) in selected.into_iter().enumerate() {
        if apply_one(store, &guard, &mut worker.trash, keys[at], loaded, delta)? {
            keys[counted.len()] = keys[at];
            counted.push(key_of(&loaded.effect).database());
        }
    }
    keys.truncate(counted.len());
    drop(guard);

    store.by_database(&keys, |at| counted[at], |index, keys| cleanup::resize(index, worker, keys));
    cleanup::after_commit(store, worker);
    Ok(())
}

fn key_of<'e>(effect: &'e Effect<'_>) -> &'e Key<'e> {
    effect.key().expect("a clear has no key")
}

/// Returns the index for `key`, and marks its database as in use.
fn index_for<'s>(store: &'s EngineState, key: &Key<'_>) -> &'s Index {
    store.in_use.add(key.database());
    store.index_of(key.database())
}

/// Converts a put or a delete to an index change.
fn change_of(effect: &Effect<'_>, time_ms: Option<u64>) -> Change {
    match effect {
        Effect::Put { key, value, content_type, expires_at_ms } => Change::Put(OwnedRecord::new(
            key.as_bytes(),
            value,
            content_type.as_ref(),
            expires_at_ms.map(Expiry::Wall),
            time_ms,
        )),
        Effect::Delete { reason, .. } => Change::Delete(Removal { reason: *reason, time_ms }),
        Effect::Patch { .. } | Effect::Delta { .. } | Effect::Clear(_) => {
            unreachable!("the effect is a put or a delete")
        }
    }
}

/// Returns when the expiry sweep must visit a key after `change`.
fn sweep_time(change: &Change) -> Option<Expiry> {
    let Change::Put(owned) = change else { return None };
    let expiry = owned.record().expiry();
    let collection = owned.record().collection();
    // All loaded expiries are system times, so their order does not depend on the current time.
    collection.map_or(expiry, |collection| index::sweep_time(expiry, &collection, Now::default()))
}

/// Applies an effect unless the key already has this revision or a newer one. Returns whether the number of keys in the
/// index changed. With history enabled, retains the same versions as the original commit did.
fn apply_one(
    store: &EngineState,
    guard: &Guard<'_>,
    trash: &mut Trash,
    key: Hashed<'_>,
    Loaded { stamp, effect, source }: &Loaded<'_>,
    delta: &mut Delta,
) -> Result<bool, Error> {
    let is_edit = effect.base().is_some();
    if !is_edit && let Some(tail) = source.and_then(|source| source.tail) {
        tail.note_replaced(key_of(effect));
    }

    let index = index_for(store, key_of(effect));
    let bucket = index.lock(index.newest(guard), key, guard);
    let (target, newest) = bucket.find(index, key, guard);
    let stored_revision = target.map_or(Revision(0), |target| target.head_revision(guard));
    let is_newer =
        stored_revision < stamp.revision || failpoint!(ReplayedInFileOrder) || is_edit && failpoint!(PatchAppliedTwice);
    if !is_newer || newest.is_none() && matches!(effect, Effect::Delete { .. }) {
        return Ok(false);
    }

    let time_ms = if store.history.is_loaded() { stamp.time_ms } else { None };
    let change = match (effect, source) {
        (Effect::Patch { .. } | Effect::Delta { .. }, Some(source)) => {
            match patch::replay(store, *source, (stamp.revision, time_ms), effect, newest)? {
                Some(record) => Change::Put(record),
                None => return Ok(false),
            }
        }
        _ => change_of(effect, time_ms),
    };
    let expiry = sweep_time(&change);
    delta.of(index.database).replace(newest.map(|version| version.record), &change);

    let target = target.unwrap_or_else(|| {
        bucket.reserve(1, guard);
        bucket.vacant(index, key, guard)
    });
    if store.history.is_loaded() {
        let HistoryLimits { older, forgotten } = store.depth();
        target.install(change, None);
        target.set_revision(stamp.revision, guard);
        target.prune(&ReadPoints::without_readers(older, forgotten), &mut target.held_bytes(), guard, trash);
        if let Some(revision) = target.deleted_at(guard) {
            store.history.note_deleted(revision, index.database, target.hash());
        }
    } else {
        target.replace(change, stamp.revision);
        if let Some(record) = target.replaced() {
            record.retire(trash);
        }
    }
    Ok(target.account(index, key, expiry, guard))
}

/// Loads a key with its older versions, up to the configured history depth.
fn history(store: &EngineState, worker: &mut Worker, key_history: History<'static>, delta: &mut Delta) {
    let History { key, mut versions, is_cut } = key_history;
    let versions_max = store.depth().older + 1;
    let is_cut = is_cut || versions.len() > versions_max;
    versions.truncate(versions_max);

    let change = |version: &Version| {
        let change = match &version.content {
            Content::Put { value, content_type, expires_at_ms } => {
                let content_type = content_type.as_ref();
                Change::Put(OwnedRecord::new(
                    key.as_bytes(),
                    value,
                    content_type,
                    expires_at_ms.map(Expiry::Wall),
                    version.time_ms,
                ))
            }
            Content::Deleted(reason) => Change::Delete(Removal { reason: *reason, time_ms: version.time_ms }),
        };
        (version.revision, change)
    };
    insert(store, worker, &key, versions.iter().rev().map(change).collect(), is_cut, delta);
}

/// Inserts a new key with its versions, oldest first.
fn insert(
    store: &EngineState,
    worker: &mut Worker,
    key: &Key<'_>,
    changes: Vec<(Revision, Change)>,
    is_cut: bool,
    delta: &mut Delta,
) {
    if !changes.iter().any(|(_, change)| matches!(change, Change::Put(_))) {
        return; // a history with only deletions is not worth keeping
    }

    let newest = &changes.last().expect("the history is not empty").1;
    let index = index_for(store, key);
    let expiry = sweep_time(newest);
    delta.of(index.database).replace(None, newest);

    let hashed = index.hash(key.as_bytes());
    let guard = worker.reader.pin();
    let bucket = index.lock(index.newest(&guard), hashed, &guard);
    bucket.reserve(1, &guard);
    let target = bucket.vacant(index, hashed, &guard);
    target.fill(changes.into_iter(), is_cut, &guard);
    if let Some(revision) = target.deleted_at(&guard) {
        store.history.note_deleted(revision, index.database, target.hash());
    }
    let counted = target.account(index, hashed, expiry, &guard);
    drop(bucket);
    drop(guard);

    cleanup::resize(index, worker, &[hashed][..usize::from(counted)]);
    cleanup::after_commit(store, worker);
}

/// Removes a key and all its versions.
fn erase(store: &EngineState, worker: &mut Worker, index: &Index, key: &[u8], delta: &mut Delta) {
    let hashed = index.hash(key);
    let guard = worker.reader.pin();
    let bucket = index.lock(index.newest(&guard), hashed, &guard);
    let (Some(target), newest) = bucket.find(index, hashed, &guard) else { return };

    delta.of(index.database).replace(newest.map(|version| version.record), &Change::Delete(Removal::default()));
    target.erase(&guard, &mut worker.trash);
    let counted = target.account(index, hashed, None, &guard);
    drop(bucket);
    drop(guard);

    cleanup::resize(index, worker, &[hashed][..usize::from(counted)]);
    cleanup::after_commit(store, worker);
}
