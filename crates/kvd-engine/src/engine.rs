//! The [`Engine`] API other than command execution: zero-copy reads, transactions, time, maintenance, statistics and
//! shutdown.

use std::cell::Cell;

use kvd_types::{Cursor, Database, Epoch, Error, Key, Now, Revision};

use crate::command::read;
use crate::command::read::Found;
use crate::commit::change_feed::watch_bytes;
use crate::commit::queue::{Batch, Queue};
use crate::commit::sequencer::EarlierGroups;
use crate::commit::waiting::Halt;
use crate::index::{Index, Newest};
use crate::memory::policy::MemoryPolicy;
use crate::memory::{expire, maintenance};
use crate::stats::{DatabaseTotals, Stats};
use crate::store::{Engine, Worker};
use crate::sync::Ordering;
use crate::txn::interactive::{Update, View};

impl Engine {
    /// Returns a cursor that scans database 0 from `next_hash`, in the current hash order. Hashes are uniformly
    /// distributed over `u64`.
    pub fn cursor_at(&self, worker: &mut Worker, next_hash: u64) -> Cursor {
        self.cursor_in(worker, Database::ZERO, next_hash)
    }

    /// Like `cursor_at`, but for any database. The cursor is only valid in that database.
    pub fn cursor_in(&self, worker: &mut Worker, database: Database, next_hash: u64) -> Cursor {
        let store = self.store(worker);
        let is_keyed = store.index_of(database).is_keyed(Newest, &worker.reader.pin());
        Cursor { epoch: store.scan_order_id(database), next_hash, is_keyed }
    }

    /// Returns whether a list that continues at `cursor` would include `key`.
    pub fn is_ahead_of(&self, worker: &mut Worker, key: &Key<'_>, cursor: Cursor) -> bool {
        self.store(worker).index_of(key.database()).scan_hash(key.as_bytes(), cursor.is_keyed) >= cursor.next_hash
    }

    /// Looks up a key and passes the result to `take`, without copying or allocating.
    ///
    /// `take` must be short, because it blocks memory reclamation. It must not write through another worker, because
    /// that write could wait for the memory that `take` is blocking.
    #[inline]
    pub fn get_with<R>(&self, worker: &mut Worker, key: &[u8], take: impl FnOnce(Option<Found<'_>>) -> R) -> R {
        read::get_with(self.store(worker), worker, key, take)
    }

    /// Looks up many keys like `get_with`, using prefetching for speed. The results may come from different revisions;
    /// use [`Engine::view`] for a consistent read.
    pub fn get_many(&self, worker: &mut Worker, keys: &[&[u8]], take: impl FnMut(usize, Option<Found<'_>>)) {
        self.get_many_in(worker, Database::ZERO, keys, take);
    }

    /// Like `get_many`, but for any database.
    #[inline]
    pub fn get_many_in(
        &self,
        worker: &mut Worker,
        database: Database,
        keys: &[&[u8]],
        take: impl FnMut(usize, Option<Found<'_>>),
    ) {
        read::get_many(self.store(worker), worker, database, keys, take);
    }

    /// Like `get_many_in`, for a caller that can serve only some values. Returns whether `take` has accepted all results.
    /// Otherwise no operation is counted, because the caller repeats the gets in another way.
    #[inline]
    pub fn try_get_many(
        &self,
        worker: &mut Worker,
        database: Database,
        keys: &[&[u8]],
        mut take: impl FnMut(usize, Option<Found<'_>>) -> bool,
    ) -> bool {
        let mut is_accepted = true;
        let take = |at, found: Option<Found<'_>>| is_accepted = is_accepted && take(at, found);
        let hits = read::find_many(self.store(worker), worker, database, keys, take);
        if is_accepted {
            worker.counters.gets(hits, keys.len() - hits);
        }
        is_accepted
    }

    /// Returns whether a key that readers see, or one of its fields, expires by the time `until`. This is not counted as a read.
    pub fn expires_by(&self, worker: &mut Worker, database: Database, key: &[u8], until: Now) -> bool {
        let store = self.store(worker);
        let guard = worker.reader.pin();
        let now = store.sequencer.clocks.readers();
        let index = store.index_of(database);
        let Some(Found(version)) = read::find(store, index, index.hash(key), now, &guard) else { return false };

        let mut expiries = version.record.expiry().into_iter().chain(version.record.first_field_expiry());
        expiries.any(|expiry| until.is_past(expiry))
    }

    /// Estimates from 0 to 15 how often a key was used recently. Returns `None` unless the memory policy evicts keys.
    pub fn frequency(&self, key: &Key<'_>) -> Option<u8> {
        let store = self.parts();
        let chooser = store.eviction.chooser()?;
        let keys = store.sequencer.enter().totals().0.keys;
        Some(store.eviction.refresh(keys, chooser).frequency.estimate(store.hash(key).fast()) as u8)
    }

    /// Starts a read-only transaction on one revision. It never conflicts with other commits. Fails with
    /// [`Error::TooManyTransactions`] at the limit.
    pub fn view(&self) -> Result<View, Error> {
        View::begin(&self.0)
    }

    /// Starts a read-write transaction, which reads one revision plus its own writes. It commits atomically if nothing
    /// that it read has changed. Fails with [`Error::TooManyTransactions`] at the limit.
    pub fn update(&self) -> Result<Update, Error> {
        Update::begin(&self.0)
    }

    /// Advances the store's monotonic time, in milliseconds. The time never goes backward and only changes on a tick.
    pub fn tick(&self, elapsed_ms: u64) {
        self.0.sequencer.tick(|before| Now { elapsed_ms, ..before });
    }

    /// Updates the monotonic time and the system clock offset from one reading of both clocks. Stale readings are
    /// ignored.
    pub fn tick_to(&self, now: Now) {
        if self.0.sequencer.clocks.is_behind(now) {
            self.0.sequencer.tick(|_| now);
        }
    }

    /// Returns whether the disk holds TTLs written before the system clock was changed. No further commit is reported
    /// as durable until a snapshot corrects those TTLs.
    pub fn has_outdated_times(&self) -> bool {
        self.0.sequencer.clocks.are_outdated()
    }

    /// Returns whether any key was ever given an expiry.
    pub fn has_expiries(&self) -> bool {
        self.0.indexes().any(Index::has_expiries)
    }

    /// Removes expired keys from up to `segments` index segments. Returns the longest delay between expiry and removal,
    /// in milliseconds. During a rehash, some keys may be skipped until they have moved.
    pub fn sweep(&self, worker: &mut Worker, segments: usize) -> u64 {
        worker.maintaining(|worker| expire::sweep(self.store(worker), worker, segments))
    }

    /// Frees retired memory and unneeded versions, and evicts keys ahead of writers if eviction is on. Returns whether
    /// more work may remain.
    ///
    /// A call takes up to tens of milliseconds. Call it several times a second from a background thread.
    pub fn maintain(&self, worker: &mut Worker) -> bool {
        worker.maintaining(|worker| maintenance::maintain(self.store(worker), worker))
    }

    /// Advances the timeouts that depend on real time. They cannot use the store's clock, which stops in an idle cluster.
    pub fn age(&self, elapsed_ms: u64) {
        self.0.recent_strings.age(elapsed_ms);
        self.0.last_refusal.age(elapsed_ms);
        if let Some(journal) = self.0.durable.get() {
            journal.space.last_refusal().age(elapsed_ms);
        }
    }

    /// Starts rehashing all keys with a collision-resistant hash. The store does this automatically when it detects
    /// hash flooding.
    ///
    /// Commits and `maintain` migrate the keys incrementally. The store only returns to the fast hash if a clear is
    /// discarded.
    pub fn rekey(&self, worker: &mut Worker) {
        for index in self.store(worker).indexes() {
            index.rekey(&worker.reader.pin());
        }
    }

    /// Seals the current commit group and returns its last revision and its new batches in order. Earlier groups that are not
    /// visible yet become part of this one. Only the consumer of the commit queue may call this.
    pub fn seal(&self) -> (Revision, Vec<Batch>) {
        self.seal_with(EarlierGroups::Merge)
    }

    /// Like [`seal`](Engine::seal), but each earlier group can still become visible on its own.
    ///
    /// Panics if more than [`GROUPS_MAX`](crate::GROUPS_MAX) groups would be in flight.
    pub fn seal_overlapping(&self) -> (Revision, Vec<Batch>) {
        self.seal_with(EarlierGroups::Keep)
    }

    fn seal_with(&self, earlier: EarlierGroups) -> (Revision, Vec<Batch>) {
        thread_local! {
            /// A seal swaps in an empty block, which is too large for the allocator's caches.
            static SPARE: Cell<Queue> = Cell::default();
        }

        let mut spare = SPARE.take();
        let (sealed, batches) = self.0.sequencer.seal(earlier, &mut spare, None);
        SPARE.set(spare);

        // A member keeps the batches in memory until it publishes or discards them.
        if !self.0.durable.get().is_some_and(|journal| journal.is_member()) {
            self.0.sequencer.note_unqueued(batches.iter().map(Batch::memory_bytes).sum());
        }
        (sealed, batches)
    }

    /// Returns the store's time at the latest [`seal`](Engine::seal). No later commit has treated a key as live that had expired
    /// by then.
    pub fn sealed_at(&self) -> Now {
        self.0.sequencer.enter().clock_state().sealed
    }

    /// Reports that the sealed commits up to `revision` are durable, and makes them visible. Only the consumer of the
    /// commit queue may call this.
    pub fn make_visible(&self, revision: Revision) {
        self.0.sequencer.make_visible(revision);
        self.0.waiting.wake(&self.0.sequencer, Halt::None);
    }

    /// Returns the number of keys in a database, including expired keys that have not been removed yet.
    pub fn key_count(&self, database: Database) -> u64 {
        self.0.sequencer.enter().key_count(database)
    }

    /// Returns the operation counters and the sizes of the store. The data sizes all belong to one revision.
    pub fn stats(&self) -> Stats {
        // Read the counters first, so that the sizes include every counted operation.
        let operations = self.0.registry.sum();
        let rekeyed = self.0.indexes().map(Index::rekeyed).sum();

        let seq = self.0.sequencer.enter();
        let (mut totals, revision) = seq.totals();
        let databases = seq.databases();
        drop(seq);

        let (mut reader, _trash) = self.0.collector.join();
        let guard = reader.pin();
        totals.index_bytes = self.0.index_bytes(&guard);
        totals.history_bytes = self.0.held_bytes(&guard);
        totals.retired_bytes = self.0.collector.retired_bytes();
        totals.queue_bytes = self.0.sequencer.queue_bytes();
        totals.frequency_bytes = self.0.eviction.bytes();
        totals.buffer_bytes = self.0.buffers.bytes();
        totals.watch_bytes = self.0.changes.bytes() + self.0.recent_strings.exact_plain_bytes();
        totals.transactions_bytes = self.0.transactions_bytes();

        Stats {
            operations,
            totals,
            databases: databases.map(DatabaseTotals::of),
            revision,
            rekeyed,
            watching: self.0.changes.watching(),
            listed: self.0.list_cache.examined(),
        }
    }

    /// Returns the ID of this store.
    pub fn epoch(&self) -> Epoch {
        self.0.epoch
    }

    /// Returns the number of older versions kept per key, or 0 if history is off.
    pub fn history_versions(&self) -> usize {
        self.0.depth().older
    }

    /// Returns the memory limit in bytes and its policy, or `None` if there is no limit.
    pub fn memory_limit(&self) -> Option<(u64, MemoryPolicy)> {
        let max = self.0.memory_max.get();
        (max != u64::MAX).then(|| (max, self.0.eviction.policy()))
    }

    /// Sets the memory limit in bytes; `u64::MAX` means no limit. No key is evicted until a write needs memory or
    /// maintenance runs.
    pub fn set_memory_limit(&self, bytes_max: u64) {
        self.0.changes.set_bytes_min(watch_bytes(self.0.watch_bytes, bytes_max));
        if bytes_max != self.0.memory_max.get() {
            self.0.eviction.resume();
        }
        self.0.memory_max.set(bytes_max);
    }

    /// Returns the policy for writes at the memory limit, even if no limit is set.
    pub fn memory_policy(&self) -> MemoryPolicy {
        self.0.eviction.policy()
    }

    /// Changes the policy for writes at the memory limit.
    /// See [`Worker::follow_memory_policy`](crate::Worker::follow_memory_policy).
    pub fn set_memory_policy(&self, policy: MemoryPolicy) {
        self.0.eviction.set_policy(policy);
    }

    /// Returns whether the last [`sweep`](Engine::sweep) finished the last database, so that the next one starts a new
    /// pass.
    pub fn has_swept_all(&self) -> bool {
        *self.0.sweep_from() == (Database::ZERO, 0)
    }

    /// Returns the store's time as of the last tick.
    pub fn now(&self) -> Now {
        self.0.sequencer.now()
    }

    /// Returns the time against which reads check expiry. It lags behind `now` while commits wait for fsync.
    pub fn readers_now(&self) -> Now {
        self.0.sequencer.clocks.readers()
    }

    /// Returns the newest revision that readers see.
    pub fn revision(&self) -> Revision {
        self.0.sequencer.visible()
    }

    /// Closes the store. Commits in flight finish, and later ones fail with [`Error::Closed`].
    pub fn close(&self) {
        // Release: pairs with the load in `check_open`.
        self.0.closed.store(true, Ordering::Release);
        // Commits check `closed` under the sequencer lock, so none can succeed after this thread has taken that lock.
        drop(self.0.sequencer.enter());

        if let Some(pool) = &self.0.pool {
            pool.end_maintenance();
        }
    }
}
