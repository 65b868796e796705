//! The parts of a store, and what each thread brings: the ground floor. Below it lie the parts' states, each in a file of its
//! own; above it the steps that use several of them. Knows no step.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, atomic};

use kvd_journal::{ENTRY_BYTES, Space};
use kvd_types::{Database, Databases, Epoch, Error, Key, Limits, Now, Revision};

use crate::awaited::Awaited;
use crate::command::moment::Moment;
use crate::command::remainders::Remainders;
use crate::commit::change_feed::ChangeFeed;
use crate::commit::history_range::History;
use crate::commit::position::Position;
use crate::commit::queue::Mark;
use crate::commit::sequencer::{CommitOrder, PINS_AT_FIRST};
use crate::commit::waiting::Waiting;
use crate::config::Config;
use crate::databases::InUse;
use crate::durability::journal::Journal;
use crate::index::{Depth, Hashed, Index, ReadPoints, Shape};
use crate::memory::access_log::AccessLog;
use crate::memory::buffers::Buffers;
use crate::memory::policy::Eviction;
use crate::memory::reclaim::{Collector, Guard, Reader, Trash};
use crate::memory::unsettled::Settling;
use crate::stats::{Counters, Registry};
use crate::sync::{AtomicBool, Ordering};

/// Of the memory limit, the part that commits kept for watches may take.
const WATCH_SHARE: u64 = 8;

/// An in-memory key-value store, shared by all threads that serve it. Clones are the same store.
#[derive(Clone)]
pub struct Engine(pub(crate) Arc<Store>);

/// The parts of an engine.
pub(crate) struct Store {
    /// One for each database.
    indexes: [Index; Database::COUNT],
    pub(crate) in_use: InUse,
    pub(crate) sequence: CommitOrder,
    pub(crate) collector: Arc<Collector>,
    pub(crate) settling: Settling,
    pub(crate) history: History,
    pub(crate) epoch: Epoch,
    pub(crate) limits: Limits,
    /// See [`Config::update_keys_max`].
    pub(crate) update_keys_max: usize,
    /// Where commits go; none where someone else takes them, or nobody. Set once, before anyone commits.
    pub(crate) durable: OnceLock<Journal>,
    /// Who waits for what is queued.
    pub(crate) waiting: Waiting,
    /// The newest commits, for watches.
    pub(crate) changes: ChangeFeed,
    /// Bytes of the newest commits that are wanted for watches, whatever the limit on memory leaves of them.
    pub(crate) watch_bytes: u64,
    pub(crate) memory_max: MemoryMax,
    pub(crate) eviction: Eviction,
    /// Names that sorted lists have found and not shown yet.
    pub(crate) remainders: Remainders,
    /// Memory outside of the store that its limit counts.
    pub(crate) buffers: Buffers,
    /// What open updates remember, in bytes. Each adds what it learns, and takes it away at its end. The standard library's also
    /// under a model checker: it orders nothing, and would only multiply the schedules.
    pub(crate) transactions_bytes: atomic::AtomicU64,
    /// The same of long attempts. The memory limit does not count it: an attempt that fails must not have evicted keys.
    pub(crate) attempts_bytes: atomic::AtomicU64,
    pub(crate) default_ttl_ms: Option<u64>,
    /// See [`Engine::set_history_time`]. Not replaced under a model checker, because it orders nothing.
    pub(crate) history_time_ms: atomic::AtomicU64,
    /// Where the next sweep begins: a database and a hash. The standard library's mutex also under a model checker: it orders
    /// nothing.
    sweep_from: Mutex<(Database, u64)>,
    pub(crate) registry: Registry,
    /// Set once, by `close`.
    pub(crate) closed: AtomicBool,
    /// Set once, when the journal fails.
    failed: AtomicBool,
}

/// A thread's own part of an engine: its counters, its pin, and what it has retired. Make one for each thread that executes
/// commands.
pub struct Worker {
    store: Arc<Store>,
    pub(crate) counters: Counters,
    /// What it has used of late, where keys are evicted.
    pub(crate) uses: AccessLog,
    pub(crate) reader: Reader,
    pub(crate) trash: Trash,
    /// Where its commits are encoded.
    pub(crate) space: Space,
    /// Room for the read points of a commit, so that none is allocated inside SEQ.
    pub(crate) points: ReadPoints,
    /// What the answer to the last command waits for.
    pub(crate) position: Position,
    /// See [`Worker::set_request_bytes`].
    pub(crate) request_bytes: u64,
    /// Its commits are another store's.
    pub(crate) is_applying: bool,
    /// The time that the other store gave the commit that is being applied.
    pub(crate) applied_time_ms: Option<u64>,
    /// Whether someone waits for its walks over all keys; none where that is not to be asked.
    pub(crate) awaited: Option<Awaited>,
    /// Its sorted lists keep the names of the page too.
    pub(crate) keeps_shown: bool,
    /// While this is set, a commit is refused with a conflict if one of these databases was changed after this revision.
    pub(crate) unchanged: Option<(Databases, Revision)>,
    /// What its next commit carries into the log.
    pub(crate) mark: Option<Mark>,
    /// While this is set, a commit of many keys does not start again for keys that expire during it, and lists them here.
    pub(crate) expired_meanwhile: Option<Vec<Key<'static>>>,
}

/// Most bytes of memory, `u64::MAX` for as many as there are. The standard library's atomic also under a model checker, as it
/// orders nothing.
pub(crate) struct MemoryMax(atomic::AtomicU64);

impl MemoryMax {
    pub(crate) fn new(bytes: u64) -> MemoryMax {
        MemoryMax(atomic::AtomicU64::new(bytes))
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(atomic::Ordering::Relaxed) // no partner: it stands for nothing but itself
    }

    pub(crate) fn set(&self, bytes: u64) {
        self.0.store(bytes, atomic::Ordering::Relaxed); // no partner, as above
    }
}

impl Worker {
    /// Starts or stops recording key accesses after [`Engine::set_memory_policy`]. Call this before each use of a long-lived
    /// worker, or eviction treats the keys that it reads as unused.
    #[inline]
    pub fn follow_memory_policy(&mut self) {
        if self.uses.is_recording() != self.store.eviction.evicts() {
            self.uses = self.store.eviction.join();
        }
    }

    /// What the answer to the last command must wait for.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Says how many bytes of the [`Buffers`] are the request's whose commands come next. They are taken until it
    /// is answered, so that no write of it can have them.
    pub fn set_request_bytes(&mut self, bytes: usize) {
        self.request_bytes = bytes as u64;
    }

    /// From now on a sorted list of this worker can go on with its `rest` after any name of the page, not only after the last.
    /// A node that merges the pages of several stores shows only a part of each.
    pub fn keep_shown_names(&mut self) {
        self.keeps_shown = true;
    }

    /// From now on this worker's walks over all keys end with [`Error::Abandoned`] soon after the waiter has gone.
    pub fn walk_while(&mut self, awaited: Awaited) {
        self.awaited = Some(awaited);
    }

    /// # Errors
    /// [`Error::Abandoned`].
    pub(crate) fn check_awaited(&self) -> Result<(), Error> {
        let is_awaited = self.awaited.as_ref().is_none_or(Awaited::is_awaited);
        if is_awaited { Ok(()) } else { Err(Error::Abandoned) }
    }
}

impl Engine {
    /// Opens an empty store.
    pub fn open(config: Config) -> Engine {
        Engine::with(config, None)
    }

    /// An empty store that is to be loaded, and will have so many keys at least in database 0.
    pub(crate) fn to_load(config: Config, keys: u64) -> Engine {
        let engine = Engine::with(config, Some(keys));
        // Nobody reads until it is resumed: all is visible, so that what history lets go of goes.
        engine.0.sequence.resume(Revision(u64::MAX), Now::default());
        engine
    }

    fn with(config: Config, to_load: Option<u64>) -> Engine {
        let shape = Shape { buckets_max: config.segment_buckets_max };
        let indexes = std::array::from_fn(|number| {
            let database = Database::new(number as u8).expect("there is an index for each database");
            let to_load = to_load.map(|keys| if database == Database::ZERO { keys } else { 0 });
            Index::new(database, shape, config.hash_key, to_load)
        });
        Engine(Arc::new(Store {
            indexes,
            in_use: InUse::default(),
            sequence: CommitOrder::new(config.visibility, config.history, config.transactions_max, config.journal),
            collector: Collector::new(),
            settling: Settling::default(),
            history: History::new(config.history > 0 && config.history_loaded, config.history_deleted_max),
            epoch: config.epoch,
            update_keys_max: config.update_keys_max.min(config.limits.batch_items_max),
            limits: config.limits,
            durable: OnceLock::new(),
            waiting: Waiting::default(),
            changes: ChangeFeed::new(watch_bytes(config.watch_bytes, config.memory_bytes_max)),
            watch_bytes: config.watch_bytes,
            memory_max: MemoryMax::new(config.memory_bytes_max),
            eviction: Eviction::new(config.memory_policy),
            remainders: Remainders::new(config.buffers.clone()),
            buffers: config.buffers,
            transactions_bytes: atomic::AtomicU64::new(0),
            attempts_bytes: atomic::AtomicU64::new(0),
            default_ttl_ms: config.default_ttl_ms,
            history_time_ms: atomic::AtomicU64::new(0),
            sweep_from: Mutex::default(),
            registry: Registry::default(),
            closed: AtomicBool::new(false),
            failed: AtomicBool::new(false),
        }))
    }

    /// A worker of this engine. What it counted stays in the engine's statistics when it is dropped.
    pub fn worker(&self) -> Worker {
        let (reader, trash) = self.0.collector.join();
        let (counters, uses) = (self.0.registry.counters(), self.0.eviction.join());
        let points = ReadPoints { points: Vec::with_capacity(PINS_AT_FIRST + 2), ..ReadPoints::default() };
        let (store, space, position) = (Arc::clone(&self.0), Space::default(), Position::NONE);
        let (request_bytes, is_applying, awaited) = (0, false, None);
        Worker {
            store,
            counters,
            uses,
            reader,
            trash,
            space,
            points,
            position,
            request_bytes,
            is_applying,
            applied_time_ms: None,
            awaited,
            keeps_shown: false,
            unchanged: None,
            mark: None,
            expired_meanwhile: None,
        }
    }

    /// The store, for callers without a worker.
    pub(crate) fn parts(&self) -> &Store {
        &self.0
    }

    /// The store, for callers with one of its workers.
    #[inline]
    pub(crate) fn store(&self, worker: &Worker) -> &Store {
        assert!(Arc::ptr_eq(&self.0, &worker.store), "a worker serves the engine that made it");
        &self.0
    }

    pub(crate) fn journal(&self) -> &Journal {
        self.parts().durable.get().expect("the store was opened without a journal")
    }
}

/// What is kept of the newest commits for watches: as much as is wanted, and no more than its share of the limit.
pub(crate) fn watch_bytes(wanted: u64, memory_bytes_max: u64) -> u64 {
    wanted.min(memory_bytes_max / WATCH_SHARE)
}

impl Store {
    #[inline(always)]
    pub(crate) fn index_of(&self, database: Database) -> &Index {
        // The remainder spares a get the bounds check.
        &self.indexes[database.index() % Database::COUNT]
    }

    /// The indexes of the databases in use.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = &Index> {
        self.in_use.iter().map(|database| self.index_of(database))
    }

    /// A key with its hash in the index of its database.
    #[inline]
    pub(crate) fn hash<'k>(&self, key: &'k Key<'_>) -> Hashed<'k> {
        self.index_of(key.database()).hash(key.as_bytes())
    }

    /// Shows each index its own keys, in their order, the lowest database first. `database_of` takes a key's position.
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
            let own = positions.clone().filter(|at| database_of(*at) == database);
            visit(self.index_of(database), &own.map(|at| keys[at]).collect::<Vec<_>>());
        }
    }

    /// Names the order of a database's walks in cursors. Another database, store or run has another order.
    pub(crate) fn walks(&self, database: Database) -> Epoch {
        Epoch(self.epoch.0 ^ self.index_of(database).hash(b"").fast() as u32)
    }

    pub(crate) fn sweep_from(&self) -> MutexGuard<'_, (Database, u64)> {
        self.sweep_from.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Bytes of the indexes, without the records.
    pub(crate) fn index_bytes(&self, guard: &Guard<'_>) -> u64 {
        self.indexes().map(|index| index.bytes(guard)).sum()
    }

    /// Bytes of versions beside the newest, and of cleared keys that are still read.
    pub(crate) fn held_bytes(&self, guard: &Guard<'_>) -> u64 {
        self.indexes().map(|index| index.held_bytes(guard)).sum()
    }

    /// # Errors
    /// [`Error::Closed`] once `close` was called.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        // Acquire: pairs with the store in `close`.
        if self.closed.load(Ordering::Acquire) { Err(Error::Closed) } else { Ok(()) }
    }

    /// Whether a commit may have its revision. Inside SEQ.
    pub(crate) fn check_writable(&self) -> Result<(), Error> {
        self.check_open()?;
        // Acquire: pairs with the store in `fail`.
        if self.failed.load(Ordering::Acquire) { Err(Error::JournalFailed) } else { Ok(()) }
    }

    /// What open updates remember, in bytes.
    pub(crate) fn transactions_bytes(&self) -> u64 {
        self.transactions_bytes.load(atomic::Ordering::Relaxed) // a count that stands for nothing but itself
    }

    /// The journal takes nothing any more: commits under way finish, later ones are refused.
    pub(crate) fn fail(&self) {
        // Release: pairs with the load in `check_writable`.
        self.failed.store(true, Ordering::Release);
        // Goes through SEQ, as `close` does.
        self.sequence.free_readers();
    }

    /// How deep histories are.
    pub(crate) fn depth(&self) -> Depth {
        self.sequence.depth()
    }

    pub(crate) fn keeps_history(&self) -> bool {
        self.sequence.keeps_history()
    }

    /// How long a snapshot becomes, about: where there is history, it has older versions too.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        let totals = self.sequence.enter().totals().0;
        let newest = totals.key_bytes + totals.value_bytes + totals.keys * ENTRY_BYTES;
        if !self.keeps_history() {
            return newest;
        }
        let (mut reader, _trash) = self.collector.join();
        newest + self.held_bytes(&reader.pin())
    }

    /// Returns the time that history records for a commit. An applied commit keeps the time that it was given.
    pub(crate) fn version_time(&self, now: Now, applied_time_ms: Option<u64>) -> Option<u64> {
        if !self.keeps_history() {
            return None;
        }
        let earliest_ms = self.history_time_ms.load(atomic::Ordering::Relaxed); // no partner: it publishes no other data
        Some(applied_time_ms.unwrap_or(now.wall_ms().max(earliest_ms))).filter(|time_ms| *time_ms > 0)
    }

    /// What the system clock says when so much time has elapsed.
    pub(crate) fn wall_ms(&self, elapsed_ms: u64) -> u64 {
        let now = self.sequence.now();
        Now { elapsed_ms: now.elapsed_ms.max(elapsed_ms), ..now }.wall_ms()
    }

    /// The store's time as a command sees it.
    pub(crate) fn moment(&self, now: Now) -> Moment {
        Moment::new(now, self.default_ttl_ms)
    }
}
