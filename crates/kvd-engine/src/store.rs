//! The shared state of a store, and the per-thread state in [`Worker`]. Other modules implement the operations on them.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, atomic};

use kvd_journal::{ENTRY_BYTES, EncodeBuffer};
use kvd_types::collections::MemoryAccount;
use kvd_types::{Database, Databases, Epoch, Error, Key, Limits, Now, Reply, Revision};
use siphasher::sip::SipHasher13;

use crate::awaited::Awaited;
use crate::blocked::BlockedClients;
use crate::command::allowance::Allowance;
use crate::command::counts::CountsId;
use crate::command::list_cache::ListCache;
use crate::command::moment::Moment;
use crate::commit::change_feed::{ChangeFeed, watch_bytes};
use crate::commit::history_range::History;
use crate::commit::position::Position;
use crate::commit::queue::{LaneWriter, Mark};
use crate::commit::recent_strings::RecentStrings;
use crate::commit::sequencer::{INITIAL_PINS, Sequencer, UNPINNED_POINTS_MAX};
use crate::commit::timelines::Timelines;
use crate::commit::waiting::Waiting;
use crate::config::{Config, OrderedIndexPolicy};
use crate::databases::InUse;
use crate::durability::journal::Journal;
use crate::index::{Earliest, ExpiryAlarm, Hashed, HistoryLimits, Index, ReadPoints, SegmentLimits};
use crate::memory::access_log::AccessLog;
use crate::memory::buffers::Buffers;
use crate::memory::heap::Heap;
use crate::memory::policy::{Eviction, MemoryPolicy};
use crate::memory::pool::{MemoryPool, PoolAccount};
use crate::memory::reclaim::{Collector, Guard, Reader, Trash};
use crate::memory::refusal::LastRefusal;
use crate::memory::unsettled::GcQueues;
use crate::stats::{Counters, Registry};
use crate::sync::{AtomicBool, Ordering};

/// A thread-safe in-memory key-value store. Clones refer to the same store.
#[derive(Clone)]
pub struct Engine(pub(crate) Arc<EngineState>);

/// The state shared by all clones of an [`Engine`].
pub(crate) struct EngineState {
    indexes: [Index; Database::COUNT],
    pub(crate) in_use: InUse,
    pub(crate) sequencer: Sequencer,
    pub(crate) collector: Arc<Collector>,
    /// The memory of all versions of collections.
    pub(crate) account: MemoryAccount,
    pub(crate) blocked: Arc<BlockedClients>,
    pub(crate) settling: GcQueues,
    pub(crate) history: History,
    pub(crate) epoch: Epoch,
    /// The hasher for temporary tables of keys that clients choose.
    pub(crate) keyed_hasher: SipHasher13,
    pub(crate) counts_id: CountsId,
    pub(crate) limits: Limits,
    /// The maximum number of keys in an interactive transaction. See [`Config::update_keys_max`].
    pub(crate) update_keys_max: usize,
    /// The journal, which is set once before the first commit. It is unset if the store is in-memory or its caller
    /// consumes the commit queue.
    pub(crate) durable: OnceLock<Journal>,
    /// The waiting responses and the flusher's wake-up state.
    pub(crate) waiting: Waiting,
    pub(crate) changes: Arc<ChangeFeed>,
    pub(crate) recent_strings: RecentStrings,
    pub(crate) timelines: std::sync::Mutex<Timelines>,
    /// The configured size of the change feed, before the memory limit caps it.
    pub(crate) watch_bytes: u64,
    /// The memory limit or, in a pool, the store's equal share.
    pub(crate) memory_max: MemoryMax,
    pub(crate) pool: Option<PoolAccount>,
    pub(crate) heap: Heap,
    pub(crate) last_refusal: LastRefusal,
    /// The bytes that commits have added beyond their overdraft and not removed again. They let workers take and finish jobs
    /// however full the store is. This is a standard atomic even in model checker builds, because it synchronizes no other data.
    pub(crate) drain_reserve: atomic::AtomicU64,
    /// See [`Config::spreads_few_keys`].
    pub(crate) spreads_few_keys: bool,
    pub(crate) eviction: Eviction,
    pub(crate) ordered_index: OrderedIndexPolicy,
    /// Key names that sorted lists have found and cached for later pages.
    pub(crate) list_cache: ListCache,
    /// Memory outside the store that counts toward its limit.
    pub(crate) buffers: Buffers,
    /// The bytes held by open read-write transactions. It is a standard atomic even in model checker builds, because it
    /// synchronizes no other data.
    pub(crate) transactions_bytes: atomic::AtomicU64,
    /// The bytes held by long optimistic transactions. The memory limit excludes them, because a failed transaction
    /// must not cause evictions.
    pub(crate) attempts_bytes: atomic::AtomicU64,
    pub(crate) default_ttl_ms: Option<u64>,
    /// The lower bound for history timestamps; see [`Engine::set_history_time`]. It is a standard atomic even in model
    /// checker builds, because it synchronizes no other data.
    pub(crate) history_time_ms: atomic::AtomicU64,
    /// The database and hash at which the next expiry sweep starts. It is a standard mutex even in model checker
    /// builds, because it synchronizes no other data.
    sweep_from: Mutex<(Database, u64)>,
    /// A revision and the bound of all its expiries, cached until the next sweep. It is a standard mutex even in model checker
    /// builds, because it synchronizes no other data.
    next_expiry: Mutex<Option<(Revision, Earliest)>>,
    pub(crate) expiry_alarm: Arc<ExpiryAlarm>,
    pub(crate) registry: Registry,
    /// The number of workers created so far. It is a standard atomic even in model checker builds, because it synchronizes no
    /// other data.
    workers: atomic::AtomicUsize,
    pub(crate) closed: AtomicBool,
    /// Set permanently when the journal fails.
    failed: AtomicBool,
}

/// The per-thread state of an engine: counters, epoch pin and retired memory. Create one for each thread that executes
/// commands.
pub struct Worker {
    store: Arc<EngineState>,
    /// The number of workers that were created earlier. It selects the worker's queues.
    pub(crate) number: usize,
    pub(crate) counters: Counters,
    /// Recent key accesses, recorded for eviction.
    pub(crate) access_log: AccessLog,
    pub(crate) reader: Reader,
    pub(crate) trash: Trash,
    /// The buffer in which this worker's commits are encoded, unless they use its lane.
    pub(crate) encode_buffer: EncodeBuffer,
    pub(crate) lane: LaneWriter,
    /// A reusable buffer for the replies to a pipeline's writes.
    pub(crate) replies: Vec<Option<Reply>>,
    /// A reusable buffer for read points, which avoids allocating under the sequencer lock.
    pub(crate) points: ReadPoints,
    /// The position that the response to the last command must wait for.
    pub(crate) position: Position,
    /// The buffer bytes used by the current request. See [`Worker::set_request_bytes`].
    pub(crate) request_bytes: u64,
    /// The number of members that an operation may visit, and its source of randomness.
    pub(crate) allowance: Allowance,
    pub(crate) writer: crate::commit::sequencer::Writer,
    /// Whether the worker is applying a replicated commit.
    pub(crate) is_applying: bool,
    /// The time that the source store assigned to the commit being applied.
    pub(crate) applied_time_ms: Option<u64>,
    /// Lets full scans stop when their caller is gone. With `None`, they always run to completion.
    pub(crate) awaited: Option<Awaited>,
    /// Whether sorted lists also cache the names of the page that they return.
    pub(crate) keeps_shown: bool,
    /// If set, a commit fails with a conflict when one of these databases has changed after this revision.
    pub(crate) unchanged: Option<(Databases, Revision)>,
    /// The databases that the commit clears or swaps. It overwrites their expired keys without removing them first, because it
    /// would conflict with that removal.
    pub(crate) replaced: Databases,
    /// Opaque bytes that the next commit carries into the Raft log.
    pub(crate) mark: Option<Mark>,
    /// Whether commits fail instead of waiting for a last attempt, because the thread also has other stores to maintain.
    pub(crate) is_maintaining: bool,
}

/// The memory limit in bytes, or `u64::MAX` for no limit. It is a standard atomic even in model checker builds, because
/// it synchronizes no other data.
pub(crate) struct MemoryMax(atomic::AtomicU64);

impl MemoryMax {
    pub(crate) fn new(bytes: u64) -> MemoryMax {
        MemoryMax(atomic::AtomicU64::new(bytes))
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(atomic::Ordering::Relaxed) // Relaxed: the setting synchronizes no other data
    }

    pub(crate) fn set(&self, bytes: u64) {
        self.0.store(bytes, atomic::Ordering::Relaxed); // Relaxed: the setting synchronizes no other data
    }
}

impl Worker {
    pub(crate) fn engine(&self) -> Engine {
        Engine(Arc::clone(&self.store))
    }

    /// Calls `work` with [`is_maintaining`](Worker::is_maintaining) set.
    pub(crate) fn maintaining<R>(&mut self, work: impl FnOnce(&mut Worker) -> R) -> R {
        self.is_maintaining = true;
        let result = work(self);
        self.is_maintaining = false;
        result
    }

    /// Starts or stops recording key accesses to match the policy set by [`Engine::set_memory_policy`]. Call this
    /// before each use of a long-lived worker, or eviction treats the keys that the worker reads as unused.
    #[inline]
    pub fn follow_memory_policy(&mut self) {
        if self.access_log.is_recording() != self.store.eviction.evicts() {
            self.access_log = self.store.eviction.join();
        }
    }

    /// Returns the position that the response to the last command must wait for.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Sets how many bytes of [`Buffers`] belong to the current request. They stay in use until the response is sent,
    /// so the request's writes cannot count on them being freed.
    pub fn set_request_bytes(&mut self, bytes: usize) {
        self.request_bytes = bytes as u64;
    }

    /// Lets this worker's sorted listings resume after any key or folder on a page, not only the last. A node that
    /// merges pages from several stores needs this, because it returns only part of each page.
    pub fn keep_shown_names(&mut self) {
        self.keeps_shown = true;
    }

    /// Makes this worker's full scans fail with [`Error::Abandoned`] soon after the waiter is dropped.
    pub fn scan_while(&mut self, awaited: Awaited) {
        self.awaited = Some(awaited);
    }

    /// Returns [`Error::Abandoned`] if the caller has stopped waiting.
    pub(crate) fn check_awaited(&self) -> Result<(), Error> {
        let is_awaited = self.awaited.as_ref().is_none_or(Awaited::is_awaited);
        if is_awaited { Ok(()) } else { Err(Error::Abandoned) }
    }
}

impl Engine {
    pub fn open(config: Config) -> Engine {
        Engine::with(config, None)
    }

    /// Creates an empty store for recovery, presized for at least `keys` keys in database 0.
    pub(crate) fn to_load(config: Config, keys: u64) -> Engine {
        let engine = Engine::with(config, Some(keys));
        // There are no readers during recovery. Treat everything as visible, so that versions beyond the history limit
        // are pruned.
        engine.0.sequencer.resume(Revision(u64::MAX), Now::default());
        engine
    }

    fn with(config: Config, to_load: Option<u64>) -> Engine {
        let segment_limits =
            SegmentLimits { buckets_max: config.segment_buckets_max, spreads_few_keys: config.spreads_few_keys };
        let expiry_alarm = Arc::new(ExpiryAlarm::new());
        let indexes = std::array::from_fn(|number| {
            let database = Database::new(number as u8).expect("there is an index for each database");
            let to_load = to_load.map(|keys| if database == Database::ZERO { keys } else { 0 });
            Index::new(database, segment_limits, config.hash_key, to_load, Arc::clone(&expiry_alarm))
        });
        // The stores of a pool must evict for each other's writes.
        let is_eviction_paused =
            to_load.is_some() && config.memory_policy != MemoryPolicy::Reject && config.memory_pool.is_none();
        let shared_budget = config.memory_pool.as_ref().map(MemoryPool::watch_budget);
        let changes = ChangeFeed::new(watch_bytes(config.watch_bytes, config.memory_bytes_max), shared_budget);

        let store = Arc::new(EngineState {
            indexes,
            in_use: InUse::default(),
            sequencer: Sequencer::new(config.visibility, config.history, config.transactions_max, config.journal),
            collector: Collector::new(config.memory_pool.is_some(), config.reclamation_clock),
            account: MemoryAccount::default(),
            blocked: Arc::default(),
            settling: GcQueues::default(),
            history: History::new(config.history > 0 && config.history_loaded, config.history_deleted_max),
            epoch: config.epoch,
            keyed_hasher: SipHasher13::new_with_keys(config.hash_key[0], config.hash_key[1]),
            counts_id: CountsId::unique(),
            update_keys_max: config.update_keys_max.min(config.limits.batch_items_max),
            limits: config.limits,
            durable: OnceLock::new(),
            waiting: Waiting::default(),
            changes: Arc::new(changes),
            recent_strings: RecentStrings::default(),
            timelines: Default::default(),
            drain_reserve: atomic::AtomicU64::new(0),
            spreads_few_keys: config.spreads_few_keys,
            watch_bytes: config.watch_bytes,
            memory_max: MemoryMax::new(config.memory_bytes_max),
            pool: config.memory_pool.map(PoolAccount::new),
            heap: config.heap,
            last_refusal: LastRefusal::default(),
            eviction: Eviction::new(config.memory_policy, is_eviction_paused),
            ordered_index: config.ordered_index,
            list_cache: ListCache::new(config.buffers.clone()),
            buffers: config.buffers,
            transactions_bytes: atomic::AtomicU64::new(0),
            attempts_bytes: atomic::AtomicU64::new(0),
            default_ttl_ms: config.default_ttl_ms,
            history_time_ms: atomic::AtomicU64::new(0),
            sweep_from: Mutex::default(),
            next_expiry: Mutex::default(),
            expiry_alarm,
            registry: Registry::default(),
            workers: atomic::AtomicUsize::new(0),
            closed: AtomicBool::new(false),
            failed: AtomicBool::new(false),
        });

        store.heap.add(Arc::<EngineState>::downgrade(&store));
        Engine(store)
    }

    /// Creates a worker for this engine. Its counts stay in the engine's statistics after it is dropped.
    pub fn worker(&self) -> Worker {
        let (reader, trash) = self.0.collector.join();
        let counters = self.0.registry.counters();
        let access_log = self.0.eviction.join();
        let points =
            ReadPoints { points: Vec::with_capacity(INITIAL_PINS + UNPINNED_POINTS_MAX), ..ReadPoints::default() };
        let number = self.0.workers.fetch_add(1, atomic::Ordering::Relaxed); // Relaxed: any number is correct

        Worker {
            store: Arc::clone(&self.0),
            number,
            counters,
            access_log,
            reader,
            trash,
            encode_buffer: EncodeBuffer::default(),
            lane: LaneWriter::new(number),
            allowance: Allowance::new(self.0.keyed_hasher.hash(&number.to_le_bytes())),
            replies: Vec::new(),
            points,
            position: Position::NONE,
            request_bytes: 0,
            writer: Default::default(),
            is_applying: false,
            applied_time_ms: None,
            awaited: None,
            keeps_shown: false,
            unchanged: None,
            replaced: Databases::NONE,
            mark: None,
            is_maintaining: false,
        }
    }

    /// Returns the shared state, for callers without a worker.
    pub(crate) fn parts(&self) -> &EngineState {
        &self.0
    }

    /// Returns the shared state. Panics if `worker` belongs to another engine.
    #[inline]
    pub(crate) fn store(&self, worker: &Worker) -> &EngineState {
        assert!(Arc::ptr_eq(&self.0, &worker.store), "the worker belongs to another engine");
        &self.0
    }

    pub(crate) fn journal(&self) -> &Journal {
        self.parts().durable.get().expect("the store was opened without a journal")
    }
}

impl EngineState {
    #[inline(always)]
    pub(crate) fn index_of(&self, database: Database) -> &Index {
        // The modulo lets the compiler omit the bounds check.
        &self.indexes[database.index() % Database::COUNT]
    }

    /// Iterates over the indexes of the databases in use.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = &Index> {
        self.in_use.iter().map(|database| self.index_of(database))
    }

    /// Hashes `key` for the index of its database.
    #[inline]
    pub(crate) fn hash<'k>(&self, key: &'k Key<'_>) -> Hashed<'k> {
        self.index_of(key.database()).hash(key.as_bytes())
    }

    /// Groups `keys` by database and visits each group in ascending database order, preserving the key order.
    /// `database_of` maps a position in `keys` to its database.
    #[inline]
    pub(crate) fn by_database<'s>(
        &'s self,
        keys: &[Hashed<'_>],
        database_of: impl Fn(usize) -> Database,
        mut visit: impl FnMut(&'s Index, &[Hashed<'_>]),
    ) {
        let positions = 0..keys.len();
        let databases: Databases = positions.clone().map(&database_of).collect();
        if !keys.is_empty() && databases == database_of(0).into() {
            return visit(self.index_of(database_of(0)), keys);
        }

        for database in databases.iter() {
            let selected = positions.clone().filter(|at| database_of(*at) == database);
            visit(self.index_of(database), &selected.map(|at| keys[at]).collect::<Vec<_>>());
        }
    }

    /// Returns the ID of a database's scan order, which cursors carry. It differs between databases, stores and runs.
    pub(crate) fn scan_order_id(&self, database: Database) -> Epoch {
        Epoch(self.epoch.0 ^ self.index_of(database).hash(b"").fast() as u32)
    }

    pub(crate) fn sweep_from(&self) -> MutexGuard<'_, (Database, u64)> {
        self.sweep_from.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn next_expiry(&self) -> MutexGuard<'_, Option<(Revision, Earliest)>> {
        self.next_expiry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the limit of the store's pool if it has one, and otherwise its own memory limit.
    pub(crate) fn total_memory_max(&self) -> u64 {
        self.pool.as_ref().map_or(self.memory_max.get(), PoolAccount::bytes_max)
    }

    /// Returns the size of all indexes in bytes, excluding records.
    pub(crate) fn index_bytes(&self, guard: &Guard<'_>) -> u64 {
        self.indexes().map(|index| index.bytes(guard)).sum()
    }

    /// Returns the bytes used by older versions and by cleared data that readers still need.
    pub(crate) fn held_bytes(&self, guard: &Guard<'_>) -> u64 {
        // Versions of a collection share nodes, so their sizes cannot be added up.
        let old_nodes = self.account.allocated_bytes().saturating_sub(self.sequencer.node_bytes());
        self.indexes().map(|index| index.held_bytes(guard)).sum::<u64>() + old_nodes
    }

    /// Returns [`Error::Closed`] if the store was closed.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        // Acquire: pairs with the atomic store in `close`.
        if self.closed.load(Ordering::Acquire) { Err(Error::Closed) } else { Ok(()) }
    }

    /// Checks that the store is open and its journal has not failed. Commits call this under the sequencer lock.
    pub(crate) fn check_writable(&self) -> Result<(), Error> {
        self.check_open()?;
        // Acquire: pairs with the atomic store in `fail`.
        if self.failed.load(Ordering::Acquire) { Err(Error::JournalFailed) } else { Ok(()) }
    }

    /// Returns the bytes held by open read-write transactions.
    pub(crate) fn transactions_bytes(&self) -> u64 {
        self.transactions_bytes.load(atomic::Ordering::Relaxed) // Relaxed: the value is only a statistic
    }

    /// Marks the journal as failed. Commits in flight finish, and later ones are rejected.
    pub(crate) fn fail(&self) {
        // Release: pairs with the load in `check_writable`.
        self.failed.store(true, Ordering::Release);
        // This takes the sequencer lock, so every later commit sees the flag.
        self.sequencer.detach_reader_time();
    }

    /// Returns the current limits on per-key history.
    pub(crate) fn depth(&self) -> HistoryLimits {
        self.sequencer.depth()
    }

    pub(crate) fn keeps_history(&self) -> bool {
        self.sequencer.keeps_history()
    }

    /// Estimates the size of a snapshot in bytes, including older versions if history is on.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        let totals = self.sequencer.enter().totals().0;
        // A snapshot adds a few bytes to each member, about as many as the member's node does.
        let collection_bytes = totals.node_bytes + totals.inline_bytes;
        let framing = collection_bytes.saturating_sub(totals.member_bytes).max(totals.member_bytes / 8);
        let newest = totals.key_bytes + totals.value_bytes + framing + totals.keys * ENTRY_BYTES;
        if !self.keeps_history() {
            return newest;
        }

        let (mut reader, _trash) = self.collector.join();
        newest + self.held_bytes(&reader.pin())
    }

    /// Returns the timestamp that history records for a commit. A replicated commit keeps the timestamp from its source
    /// store.
    pub(crate) fn version_time(&self, now: Now, applied_time_ms: Option<u64>) -> Option<u64> {
        if !self.keeps_history() {
            return None;
        }
        let earliest_ms = self.history_time_ms.load(atomic::Ordering::Relaxed); // Relaxed: the value synchronizes no other data
        Some(applied_time_ms.unwrap_or(now.wall_ms().max(earliest_ms))).filter(|time_ms| *time_ms > 0)
    }

    /// Converts a monotonic time to system time. Times in the past are treated as the store's current time.
    pub(crate) fn wall_ms(&self, elapsed_ms: u64) -> u64 {
        let now = self.sequencer.now();
        Now { elapsed_ms: now.elapsed_ms.max(elapsed_ms), ..now }.wall_ms()
    }

    /// Returns the time context for a command: `now` and the default TTL.
    pub(crate) fn moment(&self, now: Now) -> Moment {
        Moment::new(now, self.default_ttl_ms)
    }
}
