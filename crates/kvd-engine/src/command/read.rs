//! Read-only commands: get, pipelined gets and multi-get.

use std::sync::Arc;

use bytes::Bytes;
use kvd_failpoints::failpoint;
use kvd_types::{
    CollectionRef, Command, Database, Entry, Error, Expiry, Key, ListValues, Now, Reply, Revision, ValueRef, scratch,
};

use crate::SHARED_BYTES;
use crate::command::{get_and_write, paged};
use crate::commit::sequencer::Visible;
use crate::index::{At, Hashed, Horizon, Index, Lookup, Newest, Version};
use crate::memory::reclaim::Guard;
use crate::store::{EngineState, Worker};
use crate::txn::pinned::Pinned;

/// The memory of a multi-get for each key, apart from its value.
const MULTI_GET_KEY_BYTES: usize =
    size_of::<Hashed<'_>>() + size_of::<Option<Found<'_>>>() + size_of::<Option<Entry>>();

/// The maximum number of keys for an optimistic multi-get, which may read all keys twice and compare. Larger multi-gets
/// pin a revision.
const COLLECT_KEYS_MAX: usize = 128;

/// The number of optimistic attempts before a multi-get pins a revision.
const COLLECT_ROUNDS: usize = 3;

/// The values of a multi-get that have at most this many bytes share one allocation.
const PACKED_BYTES_MAX: usize = 512;

/// The number of keys that are prefetched together.
pub(crate) const BATCH_KEYS: usize = 16;

/// A zero-copy view of a stored entry, valid only inside the callback that receives it.
#[derive(Clone, Copy)]
pub struct Found<'g>(pub(crate) Version<'g>);

impl<'g> Found<'g> {
    #[inline]
    pub fn value(&self) -> &'g [u8] {
        self.0.record.value()
    }

    /// Returns the value as a cheaply cloneable buffer, if it is large enough to be stored that way.
    #[inline]
    pub fn shared_value(&self) -> Option<&'g Bytes> {
        self.0.record.shared_value()
    }

    /// Returns the collection, if the key has one. Its [`value`](Found::value) is then empty.
    #[inline]
    pub fn collection(&self) -> Option<CollectionRef<'g>> {
        self.0.record.collection()
    }

    pub fn value_ref(&self) -> ValueRef<'g> {
        self.0.record.value_ref()
    }

    pub fn revision(&self) -> Revision {
        self.0.revision
    }

    #[inline]
    pub fn content_type(&self) -> Option<&'g [u8]> {
        self.0.record.content_type_text()
    }

    pub fn expiry(&self) -> Option<Expiry> {
        self.0.record.expiry()
    }

    /// Returns the entry for a listing. A paged string is joined only if the listing has values.
    pub(crate) fn listed(&self, values: ListValues) -> Result<Entry, Error> {
        let entry = self.entry();
        let is_joined = values == ListValues::Full && entry.collection.is_some();
        scratch::reserve(entry.string_len().filter(|_| is_joined).unwrap_or(0))?;
        Ok(if is_joined { paged::joined(entry) } else { entry })
    }

    /// Returns the size of the copy of a collection that [`entry`](Found::entry) makes. Only an inline one is copied.
    pub(crate) fn copied_collection_bytes(&self) -> usize {
        match self.collection() {
            Some(inline @ CollectionRef::Inline(_)) => inline.node_bytes(),
            _ => 0,
        }
    }

    /// Returns an owned entry. A large value is shared instead of copied.
    pub fn entry(&self) -> Entry {
        self.0.record.entry(self.0.revision)
    }
}

pub(crate) fn alive(version: Version<'_>, now: Now) -> bool {
    !version.record.is_expired(now)
}

/// Looks up the visible, unexpired version of a key. The caller must load `now` first.
#[inline(always)]
pub(crate) fn find<'g>(
    store: &EngineState,
    index: &Index,
    key: Hashed<'_>,
    now: Now,
    guard: &'g Guard<'_>,
) -> Option<Found<'g>> {
    let version = index.get(key, Visible(&store.sequencer), guard)?;
    let now = if failpoint!(NowAfterSlot) { store.sequencer.clocks.readers() } else { now };
    alive(version, now).then_some(Found(version))
}

/// Like [`find`], but if the key is missing, also returns a revision at which it was absent.
#[inline(always)]
pub(crate) fn find_or_miss<'g>(
    store: &EngineState,
    index: &Index,
    key: Hashed<'_>,
    guard: &'g Guard<'_>,
) -> (Option<Found<'g>>, Revision) {
    let found = find(store, index, key, store.sequencer.clocks.readers(), guard);
    if found.is_some() {
        return (found, Revision(0));
    }

    // Load the revision and then look again, because a later commit may have created the key.
    let missing_at = store.sequencer.visible();
    (find(store, index, key, store.sequencer.clocks.readers(), guard), missing_at)
}

#[inline]
pub(crate) fn get_with<R>(
    store: &EngineState,
    worker: &mut Worker,
    key: &[u8],
    take: impl FnOnce(Option<Found<'_>>) -> R,
) -> R {
    let guard = worker.reader.pin();
    // Read the clock before looking up the key. Otherwise a version could be checked for expiry against a time at which
    // it had already been replaced.
    let now = store.sequencer.clocks.readers();
    let index = store.index_of(Database::ZERO);
    let key = index.hash(key);
    let found = find(store, index, key, now, &guard);

    worker.counters.get(found.is_some());
    worker.access_log.record(key.fast());
    take(found)
}

/// Executes independent gets, prefetching their buckets and then their records.
pub(crate) fn get_many(
    store: &EngineState,
    worker: &mut Worker,
    database: Database,
    keys: &[&[u8]],
    take: impl FnMut(usize, Option<Found<'_>>),
) {
    let hits = find_many(store, worker, database, keys, take);
    worker.counters.gets(hits, keys.len() - hits);
}

/// Like [`get_many`], but returns the number of hits instead of counting them.
#[inline(always)]
pub(crate) fn find_many(
    store: &EngineState,
    worker: &mut Worker,
    database: Database,
    keys: &[&[u8]],
    mut take: impl FnMut(usize, Option<Found<'_>>),
) -> usize {
    let index = store.index_of(database);
    let guard = worker.reader.pin();
    let stale = failpoint!(VisibleRemembered).then(|| At(store.sequencer.visible()));

    let mut hits = 0;
    for (chunk, keys) in keys.chunks(BATCH_KEYS).enumerate() {
        let mut hashed = [Hashed::NONE; BATCH_KEYS];
        let hashed = &mut hashed[..keys.len()];
        for (hashed, key) in hashed.iter_mut().zip(keys) {
            *hashed = index.hash(key);
        }
        if hashed.len() > 1 {
            index.prefetch(hashed, &guard);
        }

        for (at, key) in hashed.iter().enumerate() {
            // Read the clock again for each key, so that a later get in the pipeline does not check expiry against a
            // stale time.
            let now = store.sequencer.clocks.readers();
            let found = find(store, index, *key, now, &guard);
            let found = stale.map_or(found, |stale| get_in(index, keys[at], stale, now, &guard));
            hits += usize::from(found.is_some());
            worker.access_log.record(key.fast());
            take(chunk * BATCH_KEYS + at, found);
        }
    }
    hits
}

/// Prefetches the records of up to [`BATCH_KEYS`] commands that have a single key, and stores each key's hash in `hashed`.
pub(crate) fn prefetch<'k>(
    store: &EngineState,
    worker: &mut Worker,
    commands: &'k [Command<'_>],
    hashed: &mut [Hashed<'k>],
) {
    let mut databases = [Database::ZERO; BATCH_KEYS];
    let mut operations = 0;
    for ((command, hashed), database) in commands.iter().zip(&mut *hashed).zip(&mut databases) {
        if let Some(key) = command.single_key().or_else(|| get_and_write::key_of(command)) {
            *hashed = store.hash(key);
            *database = key.database();
            operations += usize::from(matches!(command, Command::Operation(_)));
        }
    }

    let guard = worker.reader.pin();
    store.by_database(hashed, |at| databases[at], |index, hashed| index.prefetch(hashed, &guard));
    if operations > 1 {
        prefetch_members(store, commands, hashed, &guard);
    }
}

/// Prefetches the collections and members that these commands name. Each step is taken for all commands in turn, so that their
/// cache misses overlap.
#[inline(never)]
fn prefetch_members(store: &EngineState, commands: &[Command<'_>], hashed: &[Hashed<'_>], guard: &Guard<'_>) {
    let mut targets = [None; BATCH_KEYS];
    let mut previous = (None, None);
    for ((command, hashed), target) in commands.iter().zip(hashed).zip(&mut targets) {
        let Command::Operation(operation) = command else { continue };
        let [operand] = &operation.keys[..] else { continue };
        if previous.0 != Some(hashed.fast()) {
            let version = store.index_of(operand.key.database()).get(*hashed, Newest, guard);
            previous = (Some(hashed.fast()), version.and_then(|version| version.record.collection()));
        }

        let Some(collection) = previous.1 else { continue };
        collection.prefetch_header(kvd_platform::prefetch);
        *target = Some((collection, operation));
    }

    for (collection, _) in targets.iter().flatten() {
        collection.prefetch_top(kvd_platform::prefetch);
    }

    let mut paths = [None; BATCH_KEYS];
    let mut count = 0;
    for (collection, operation) in targets.iter().flatten().filter(|(collection, _)| !collection.is_packed()) {
        let name = operation.likely_member(collection.kind());
        paths[count] = name.and_then(|name| collection.prefetch(name));
        count += usize::from(paths[count].is_some());
    }

    while paths[..count].iter_mut().flatten().fold(false, |has_more, path| path.step(kvd_platform::prefetch) | has_more)
    {
    }
}

pub(crate) fn get(store: &EngineState, worker: &mut Worker, key: &Key<'_>) -> Reply {
    get_or_peek(store, worker, key, true)
}

pub(crate) fn peek(store: &EngineState, worker: &mut Worker, key: &Key<'_>) -> Reply {
    get_or_peek(store, worker, key, false)
}

/// Reads one key, and counts the access if `is_get` is set. It is inlined because copying the reply would be a
/// measurable part of a get.
#[inline(always)]
fn get_or_peek(store: &EngineState, worker: &mut Worker, key: &Key<'_>, is_get: bool) -> Reply {
    let index = store.index_of(key.database());
    let key = index.hash(key.as_bytes());
    let guard = worker.reader.pin();
    let (found, missing_at) = find_or_miss(store, index, key, &guard);
    let entry = found.map(|found| found.entry());
    drop(guard);

    if is_get {
        worker.access_log.record(key.fast());
        worker.counters.get(entry.is_some());
    }
    let revision = entry.as_ref().map_or(missing_at, |entry| entry.revision);
    Reply::Got { entry, revision }
}

/// Reads a key without locking it. Used only by injected bugs.
pub(crate) fn read_unlocked(store: &EngineState, worker: &mut Worker, key: &Key<'_>) -> Option<Entry> {
    let guard = worker.reader.pin();
    get_at(store, key, Visible(&store.sequencer), store.sequencer.clocks.readers(), &guard).map(|found| found.entry())
}

/// Returns the length of a key's newest value, for estimating memory needs.
pub(crate) fn value_len(store: &EngineState, worker: &mut Worker, key: &Key<'_>) -> usize {
    let guard = worker.reader.pin();
    let newest = store.index_of(key.database()).get(store.hash(key), Newest, &guard);
    newest.map_or(0, |version| version.record.value_len())
}

pub(crate) fn multi_get(
    store: &EngineState,
    worker: &mut Worker,
    keys: &[Key<'_>],
    require_all: bool,
) -> Result<Reply, Error> {
    scratch::reserve(keys.len() * MULTI_GET_KEY_BYTES)?;
    let keys = &hash_all(store, worker, keys);
    if keys.hashed.len() <= COLLECT_KEYS_MAX {
        for _ in 0..COLLECT_ROUNDS {
            let guard = worker.reader.pin();
            if let Some((revision, found)) = collect(store, keys, &guard) {
                let entries = copy(store, &found);
                drop(guard);
                return multi_get_reply(worker, revision, entries?, require_all);
            }
        }
    }

    multi_get_at(store, worker, keys, require_all, ReadPoint::new(store).pinned())
}

pub(crate) struct HashedKeys<'k> {
    keys: &'k [Key<'k>],
    hashed: Vec<Hashed<'k>>,
}

impl<'k> HashedKeys<'k> {
    fn iter(&self) -> impl Iterator<Item = (Database, Hashed<'k>)> {
        self.keys.iter().map(Key::database).zip(self.hashed.iter().copied())
    }

    fn prefetch(&self, store: &EngineState, guard: &Guard<'_>) {
        store.by_database(&self.hashed, |at| self.keys[at].database(), |index, hashed| index.prefetch(hashed, guard));
    }
}

/// Hashes the keys of a multi-get, and records the accesses for eviction.
pub(crate) fn hash_all<'k>(store: &EngineState, worker: &mut Worker, keys: &'k [Key<'_>]) -> HashedKeys<'k> {
    let hashed: Vec<_> = keys.iter().map(|key| store.hash(key)).collect();
    for key in &hashed {
        worker.access_log.record(key.fast());
    }
    HashedKeys { keys, hashed }
}

pub(crate) fn multi_get_at(
    store: &EngineState,
    worker: &mut Worker,
    keys: &HashedKeys<'_>,
    require_all: bool,
    pinned: &Pinned,
) -> Result<Reply, Error> {
    let guard = worker.reader.pin();
    let found: Vec<_> = read_at(store, keys, pinned, &guard);
    let entries = copy(store, &found);
    drop(guard);

    // Check that the pinned revision is still valid after reading, so that a discarded version is not reported as a
    // missing key.
    pinned.check()?;
    multi_get_reply(worker, pinned.revision, entries?, require_all)
}

/// Reads all keys at the revision and time of `pinned`.
fn read_at<'g>(
    store: &EngineState,
    keys: &HashedKeys<'_>,
    pinned: &Pinned,
    guard: &'g Guard<'_>,
) -> Vec<Option<Found<'g>>> {
    keys.prefetch(store, guard);
    let read = |(database, key)| {
        let version = store.index_of(database).get(key, At(pinned.revision), guard)?;
        alive(version, pinned.now).then_some(Found(version))
    };
    keys.iter().map(read).collect()
}

/// Reads all keys, and reads them again if one is missing or new (double collect). Returns a consistent snapshot and its
/// revision, or `None` if the passes disagree.
fn collect<'g>(
    store: &EngineState,
    keys: &HashedKeys<'_>,
    guard: &'g Guard<'_>,
) -> Option<(Revision, Vec<Option<Found<'g>>>)> {
    let now = store.sequencer.clocks.readers();
    let visible_before = store.sequencer.visible();
    keys.prefetch(store, guard);

    let visible = Visible(&store.sequencer);
    let lookup = |(database, key)| store.index_of(database).lookup(key, visible, guard);
    let first: Vec<Lookup<'g>> = keys.iter().map(lookup).collect();

    // A version that was current after `visible_before` was loaded, and is not newer, was current at that revision too.
    let is_old = |lookup: &Lookup<'_>| lookup.version.is_some_and(|version| version.revision <= visible_before);
    let mut revision = visible_before;
    if !first.iter().all(is_old) {
        let versions = first.iter().filter_map(|lookup| lookup.version);
        revision = versions.map(|version| version.revision).fold(store.sequencer.visible(), Revision::max);

        let is_same = |(key, first): (_, &Lookup<'_>)| first.is_same(&lookup(key).recount());
        if !failpoint!(SingleCollect) && !keys.iter().zip(&first).all(is_same) {
            return None;
        }
        // If versions can become visible without changing their bucket, only an unchanged visible revision proves that a
        // key stayed absent.
        if store.sequencer.keeps_versions() && store.sequencer.visible() != visible_before {
            return None;
        }
    }

    // If the clock advanced, a key may have expired before one of the commits that were seen.
    if store.sequencer.clocks.readers() != now {
        return None;
    }

    let found = first.iter().map(|lookup| lookup.version.filter(|version| alive(*version, now)).map(Found)).collect();
    Some((revision, found))
}

/// Checks the number and the total size of the values in a reply. A thread that serves other clients gets [`Error::Deferred`]
/// instead of the limit's error, because its caller can retry with a [`ReplyEncoder`](kvd_types::ReplyEncoder).
#[inline]
pub(crate) fn check_values(store: &EngineState, count: usize, bytes: usize) -> Result<(), Error> {
    store.limits.check_answer(count, bytes).or_else(|exceeded| scratch::check(bytes).and(Err(exceeded.into())))
}

/// Copies the entries after checking their total size. Without the check, 10,000 maximum-size values would need 640 GB.
fn copy(store: &EngineState, found: &[Option<Found<'_>>]) -> Result<Vec<Option<Entry>>, Error> {
    let is_packed = |value: &[u8]| (1..=PACKED_BYTES_MAX).contains(&value.len());
    let mut count = 0;
    let mut packed_bytes = 0;
    let mut other_bytes = 0;
    let mut shared_bytes = 0;
    let mut collection_bytes = 0;
    for found in found.iter().flatten() {
        count += 1;
        match found.value() {
            value if is_packed(value) => packed_bytes += value.len(),
            value if value.len() >= SHARED_BYTES => shared_bytes += value.len(),
            _ => {
                other_bytes += found.value_ref().string_len().unwrap_or(0);
                collection_bytes += found.copied_collection_bytes();
            }
        }
    }
    check_values(store, count, packed_bytes + other_bytes + shared_bytes)?;
    // The response copies the strings once more.
    scratch::reserve(2 * (packed_bytes + other_bytes) + collection_bytes)?;

    let mut packed = Vec::with_capacity(packed_bytes);
    for value in found.iter().flatten().map(Found::value).filter(|value| is_packed(value)) {
        packed.extend_from_slice(value);
    }

    let mut packed = Bytes::from(packed);
    let mut entry = |found: Found<'_>| match found.value() {
        value if is_packed(value) => found.0.record.entry_with(found.revision(), packed.split_to(value.len())),
        _ => paged::joined(found.entry()),
    };
    Ok(found.iter().map(|found| found.map(&mut entry)).collect())
}

fn multi_get_reply(
    worker: &mut Worker,
    revision: Revision,
    entries: Vec<Option<Entry>>,
    require_all: bool,
) -> Result<Reply, Error> {
    let hits = entries.iter().flatten().count();
    worker.counters.gets(hits, entries.len() - hits);
    if require_all && hits < entries.len() {
        let missing = (0..entries.len()).filter(|item| entries[*item].is_none()).collect();
        return Err(Error::Missing { missing, total: entries.len() });
    }
    Ok(Reply::MultiGot { revision, entries })
}

/// A guard that pins a revision until it is dropped.
pub(crate) struct ReadPoint<'s> {
    store: &'s EngineState,
    pinned: Arc<Pinned>,
}

impl<'s> ReadPoint<'s> {
    pub(crate) fn new(store: &'s EngineState) -> ReadPoint<'s> {
        ReadPoint { store, pinned: store.sequencer.pin_briefly() }
    }

    pub(crate) fn pinned(&self) -> &Pinned {
        &self.pinned
    }
}

impl Drop for ReadPoint<'_> {
    fn drop(&mut self) {
        self.store.sequencer.unpin(&self.pinned);
    }
}

/// Looks up a key as of `horizon` and `now`, for transactions.
pub(crate) fn get_at<'g>(
    store: &EngineState,
    key: &Key<'_>,
    horizon: impl Horizon,
    now: Now,
    guard: &'g Guard<'_>,
) -> Option<Found<'g>> {
    get_in(store.index_of(key.database()), key.as_bytes(), horizon, now, guard)
}

/// Looks up a key's bytes in `index` as of `horizon` and `now`.
pub(crate) fn get_in<'g>(
    index: &Index,
    key: &[u8],
    horizon: impl Horizon,
    now: Now,
    guard: &'g Guard<'_>,
) -> Option<Found<'g>> {
    let version = index.get(index.hash(key), horizon, guard)?;
    alive(version, now).then_some(Found(version))
}
