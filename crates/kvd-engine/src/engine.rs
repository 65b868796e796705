//! What the store's door offers beside commands: gets without a copy, transactions, time, upkeep, figures, and the end. What
//! carries out a command is `execute`'s to know.

use kvd_types::{Cursor, Database, Epoch, Error, Key, Now, Revision};

use crate::command::read;
use crate::command::read::Found;
use crate::commit::queue::{Batch, Queue};
use crate::commit::waiting::Halt;
use crate::index::{Index, Newest};
use crate::memory::policy::MemoryPolicy;
use crate::memory::{expire, limit};
use crate::stats::{DatabaseTotals, Stats};
use crate::store::{Engine, Worker, watch_bytes};
use crate::sync::Ordering;
use crate::txn::interactive::{Update, View};

impl Engine {
    /// Where a walk begins that is to see the keys from this hash on, in the order that the newest commit has. Hashes are spread
    /// evenly over the numbers of 64 bits.
    pub fn cursor_at(&self, worker: &mut Worker, next_hash: u64) -> Cursor {
        self.cursor_in(worker, Database::ZERO, next_hash)
    }

    /// As `cursor_at`, in any database. The cursor is stale in every other one.
    pub fn cursor_in(&self, worker: &mut Worker, database: Database, next_hash: u64) -> Cursor {
        let store = self.store(worker);
        let is_keyed = store.index_of(database).is_keyed(Newest, &worker.reader.pin());
        Cursor { epoch: store.walks(database), next_hash, is_keyed }
    }

    /// Returns whether a list that continues at `cursor` would include `key`.
    pub fn is_ahead_of(&self, worker: &mut Worker, key: &Key<'_>, cursor: Cursor) -> bool {
        self.store(worker).index_of(key.database()).scan_hash(key.as_bytes(), cursor.is_keyed) >= cursor.next_hash
    }

    /// Looks a key up and shows what it holds, without copying or allocating. `take` must be short, since nothing that others
    /// retire is freed meanwhile, and must not write by another worker: a write may wait for memory that `take` holds back.
    #[inline]
    pub fn get_with<R>(&self, worker: &mut Worker, key: &[u8], take: impl FnOnce(Option<Found<'_>>) -> R) -> R {
        read::get_with(self.store(worker), worker, key, take)
    }

    /// Looks many keys up, each as `get_with` does: their memory is asked for ahead, which is several times faster than one by
    /// one. Not of one revision; for that there is [`Engine::view`].
    pub fn get_many(&self, worker: &mut Worker, keys: &[&[u8]], take: impl FnMut(usize, Option<Found<'_>>)) {
        self.get_many_in(worker, Database::ZERO, keys, take);
    }

    /// As `get_many`, in any database.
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

    /// A read-only transaction: the state of one revision, for as long as it is held. No commit of others ends it.
    ///
    /// # Errors
    /// [`Error::TooManyTransactions`].
    pub fn view(&self) -> Result<View, Error> {
        View::begin(&self.0)
    }

    /// A read-write transaction: reads of one revision, own writes on top, committed together if nothing that was read has
    /// changed since.
    ///
    /// # Errors
    /// [`Error::TooManyTransactions`].
    pub fn update(&self) -> Result<Update, Error> {
        Update::begin(&self.0)
    }

    /// Moves elapsed time, in milliseconds. It never goes back, and stands still between calls.
    pub fn tick(&self, elapsed_ms: u64) {
        self.0.sequence.tick(|before| Now { elapsed_ms, ..before });
    }

    /// Moves elapsed time, and says how far the system clock was set, as both clocks were read at one moment. A time that was
    /// read before the newest is passed over.
    pub fn tick_to(&self, now: Now) {
        if self.0.sequence.clocks.is_behind(now) {
            self.0.sequence.tick(|_| now);
        }
    }

    /// Whether the disk has times to live of before the system clock was set. A snapshot corrects them, and until there is one
    /// no later sync is reported.
    pub fn has_outdated_times(&self) -> bool {
        self.0.sequence.clocks.are_outdated()
    }

    /// Whether any key has ever been given an expiry: without, it is of no use to move the time often.
    pub fn has_expiries(&self) -> bool {
        self.0.indexes().any(Index::has_expiries)
    }

    /// Removes keys whose time has come, in at most `segments` segments of the index. Returns how long the one that waited
    /// longest had been due, in milliseconds. While keys move to another table, some may be passed over until they have moved.
    pub fn sweep(&self, worker: &mut Worker, segments: usize) -> u64 {
        expire::sweep(self.store(worker), worker, segments)
    }

    /// Frees what can be freed: retired memory, large values among it, and versions that nobody reads any more; where keys are
    /// evicted, evicts before writers have to. A slice of some tens of milliseconds, for a thread that serves no one, which calls
    /// it several times a second. Returns whether there may be more.
    pub fn maintain(&self, worker: &mut Worker) -> bool {
        limit::maintain(self.store(worker), worker)
    }

    /// Places all keys by a hash that nobody can make them collide in. For callers that have reason to think that they were
    /// chosen to. The store does so by itself when far too many fall together. Keys move while the store is in use, with its
    /// commits and `maintain`; the fast hash comes back only with a clear that is taken back.
    pub fn rekey(&self, worker: &mut Worker) {
        self.store(worker).indexes().for_each(|index| index.rekey(&worker.reader.pin()));
    }

    /// For a caller that takes what is queued: ends a group of commits and takes what is queued, in order of revision. The
    /// revision is that of the last one.
    pub fn seal(&self) -> (Revision, Vec<Batch>) {
        let (sealed, batches) = self.0.sequence.seal(&mut Queue::default());
        self.0.sequence.note_unqueued(batches.iter().map(Batch::memory_bytes).sum());
        (sealed, batches)
    }

    /// For a caller that takes what is queued: what was sealed up to `revision` is on disk. Readers see it from now on.
    pub fn make_visible(&self, revision: Revision) {
        self.0.sequence.make_visible(revision);
        self.0.waiting.wake(&self.0.sequence, Halt::None);
    }

    /// Counters of this process and sizes of the store. The sizes of the data are those of one revision.
    pub fn stats(&self) -> Stats {
        // First: what is counted shows in the sizes.
        let (operations, rekeyed) = (self.0.registry.sum(), self.0.indexes().map(Index::rekeyed).sum());
        let seq = self.0.sequence.enter();
        let ((mut totals, revision), databases) = (seq.totals(), seq.databases());
        drop(seq);
        let (mut reader, _trash) = self.0.collector.join();
        let guard = reader.pin();
        totals.index_bytes = self.0.index_bytes(&guard);
        totals.history_bytes = self.0.held_bytes(&guard);
        totals.retired_bytes = self.0.collector.retired_bytes();
        totals.queue_bytes = self.0.sequence.queue_bytes();
        totals.frequency_bytes = self.0.eviction.bytes();
        totals.buffer_bytes = self.0.buffers.bytes();
        totals.watch_bytes = self.0.changes.bytes();
        totals.transactions_bytes = self.0.transactions_bytes();
        Stats {
            operations,
            totals,
            databases: databases.map(DatabaseTotals::of),
            revision,
            rekeyed,
            watching: self.0.changes.watching(),
            listed: self.0.remainders.looks(),
        }
    }

    /// Which store this is.
    pub fn epoch(&self) -> Epoch {
        self.0.epoch
    }

    /// Older versions kept of each key; 0 where no history is kept.
    pub fn history_versions(&self) -> usize {
        self.0.depth().older
    }

    /// Most bytes of memory, and what happens to a write that brings more; none without a limit.
    pub fn memory_limit(&self) -> Option<(u64, MemoryPolicy)> {
        let max = self.0.memory_max.get();
        (max != u64::MAX).then(|| (max, self.0.eviction.policy()))
    }

    /// Sets another limit on memory, for the writes from now on; `u64::MAX` for none. Nothing is removed before a write
    /// needs room or the store is given time.
    pub fn set_memory_limit(&self, bytes_max: u64) {
        self.0.changes.set_bytes_min(watch_bytes(self.0.watch_bytes, bytes_max));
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

    /// Whether the last [`sweep`](Engine::sweep) came to the end of the last database: the next begins at the front.
    pub fn has_swept_all(&self) -> bool {
        *self.0.sweep_from() == (Database::ZERO, 0)
    }

    /// The store's time.
    pub fn now(&self) -> Now {
        self.0.sequence.now()
    }

    /// The time by which readers judge what they see. It is behind `now` while commits wait for the disk.
    pub fn readers_now(&self) -> Now {
        self.0.sequence.clocks.readers()
    }

    /// The newest commit that readers see.
    pub fn revision(&self) -> Revision {
        self.0.sequence.visible()
    }

    /// Ends the store: commits under way finish, later ones are refused with [`Error::Closed`].
    pub fn close(&self) {
        // Release: pairs with the load in `check_open`.
        self.0.closed.store(true, Ordering::Release);
        // A commit looks at `closed` inside SEQ; having been in it once, none can still be on its way.
        drop(self.0.sequence.enter());
    }
}
