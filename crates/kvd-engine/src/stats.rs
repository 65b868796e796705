//! Engine statistics. Each worker has its own operation counters, which are summed on demand, so that counting shares
//! no cache line.

use std::sync::Arc;

use kvd_types::{Command, Database, Revision};

use crate::sync::{AtomicU64, Mutex, Ordering, lock};

/// The operation counts and sizes of an engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub operations: Operations,
    /// The sizes of the store at `revision`.
    pub totals: Totals,
    /// The sizes of each database, indexed by its number.
    pub databases: [DatabaseTotals; Database::COUNT],
    /// The revision of the newest commit.
    pub revision: Revision,
    pub watching: WatchStats,
    /// The number of rehashes started because of hash flooding.
    pub rekeyed: u64,
    /// The number of keys examined by sorted listings, in scans and in the ordered index.
    pub listed: u64,
}

/// Statistics about watches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchStats {
    pub watches: u64,
    /// The number of watches that have failed since startup because they fell too far behind.
    pub lagged: u64,
}

/// The sizes of one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatabaseTotals {
    /// The number of keys, including expired keys that have not been removed yet.
    pub keys: u64,
    /// The number of keys with an expiry.
    pub expires: u64,
    pub key_bytes: u64,
    pub value_bytes: u64,
}

impl DatabaseTotals {
    pub(crate) fn of(totals: Totals) -> DatabaseTotals {
        let Totals { keys, expiring, key_bytes, value_bytes, .. } = totals;
        DatabaseTotals { keys, expires: expiring, key_bytes, value_bytes }
    }
}

/// The key counts and memory usage of the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The number of keys, including expired keys that have not been removed yet.
    pub keys: u64,
    /// The number of keys with an expiry.
    pub expiring: u64,
    pub key_bytes: u64,
    /// The total length of all strings, and of the names and values in collections.
    pub value_bytes: u64,
    /// The number of keys that have a collection other than a paged string.
    pub collections: u64,
    /// The part of `value_bytes` that is in collections.
    pub member_bytes: u64,
    /// The memory of the newest versions of collections outside their records.
    pub node_bytes: u64,
    /// The size of the collections that are stored in their records. With the nodes, they hold `member_bytes`.
    pub inline_bytes: u64,
    /// The size of record headers, plus `inline_bytes`, plus the bytes by which the allocator has rounded the records up.
    pub record_bytes: u64,
    /// The size of the hash indexes and the ordered indexes.
    pub index_bytes: u64,
    /// The size of older versions and their nodes, kept for history or for readers.
    pub history_bytes: u64,
    /// Memory that is unlinked but not freed yet, because a reader may still access it.
    pub retired_bytes: u64,
    /// The size of commits that are queued for the journal or, on a member, are waiting for a quorum. It excludes large values
    /// that are shared with the store.
    pub queue_bytes: u64,
    /// The size of the access frequency data used for eviction.
    pub frequency_bytes: u64,
    /// Memory outside the store, as reported through [`Buffers`](crate::Buffers).
    pub buffer_bytes: u64,
    /// The size of commits retained for watches. Data that is shared with the store is counted twice.
    pub watch_bytes: u64,
    /// The size of the keys and values held by open read-write transactions.
    pub transactions_bytes: u64,
}

impl Totals {
    /// Returns the total memory usage, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        let retained_bytes = self.history_bytes + self.retired_bytes + self.watch_bytes + self.transactions_bytes;
        let overhead_bytes = self.queue_bytes + self.frequency_bytes + self.buffer_bytes;
        self.data_bytes() + self.node_bytes + self.index_bytes + retained_bytes + overhead_bytes
    }

    /// Returns the size of the newest records of all keys, in bytes. It excludes the nodes of collections.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.key_bytes + self.value_bytes - self.member_bytes + self.record_bytes
    }

    /// Adds the key counts and data sizes of another database.
    pub(crate) fn and(mut self, other: &Totals) -> Totals {
        self.keys += other.keys;
        self.expiring += other.expiring;
        self.key_bytes += other.key_bytes;
        self.value_bytes += other.value_bytes;
        self.collections += other.collections;
        self.member_bytes += other.member_bytes;
        self.node_bytes += other.node_bytes;
        self.inline_bytes += other.inline_bytes;
        self.record_bytes += other.record_bytes;
        self
    }
}

/// The size changes of a commit, per database.
#[derive(Debug, Default)]
pub(crate) struct Delta {
    /// The changes in the first database, stored inline so that a single-database commit does not allocate.
    first: Option<DatabaseDelta>,
    others: Vec<DatabaseDelta>,
}

impl Delta {
    /// Returns the delta for `database`, and marks that database as changed.
    #[inline]
    pub(crate) fn of(&mut self, database: Database) -> &mut DatabaseDelta {
        let empty = DatabaseDelta { database, ..DatabaseDelta::default() };
        let first = self.first.get_or_insert(empty);
        if first.database == database {
            return first;
        }
        let at = self.others.iter().position(|part| part.database == database).unwrap_or_else(|| {
            self.others.push(empty);
            self.others.len() - 1
        });
        &mut self.others[at]
    }

    pub(crate) fn parts(&self) -> impl Iterator<Item = &DatabaseDelta> {
        self.first.iter().chain(&self.others)
    }
}

/// The size changes in one database.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatabaseDelta {
    pub(crate) database: Database,
    pub(crate) keys: i64,
    /// The change in the number of keys with an expiry.
    pub(crate) expiring: i64,
    pub(crate) key_bytes: i64,
    /// The change in the length of strings.
    pub(crate) value_bytes: i64,
    pub(crate) collections: i64,
    pub(crate) member_bytes: i64,
    pub(crate) node_bytes: i64,
    pub(crate) inline_bytes: i64,
    /// The change in [`Totals::record_bytes`].
    pub(crate) record_bytes: i64,
}

macro_rules! operations {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// Operation counts since startup. They count keys, not requests.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Operations { $($(#[$doc])* pub $name: u64),* }

        /// One worker's counters. Only that worker writes them, but any thread may read them.
        #[derive(Default)]
        #[repr(align(128))]
        struct Line { $($name: AtomicU64),* }

        impl Line {
            fn add_to(&self, sum: &mut Operations) {
                // Acquire: pairs with the atomic store in `add`, so that a counted operation is also seen as complete.
                $(sum.$name += self.$name.load(Ordering::Acquire);)*
            }
        }
    };
}

operations! {
    /// The number of keys read that existed.
    hits,
    /// The number of reads of nonexistent keys.
    misses,
    /// The number of keys written.
    sets,
    /// The number of keys named in successful deletes, whether or not they existed.
    deletes,
    /// The number of nonexistent keys that deletes named.
    delete_misses,
    /// The number of keys in rejected writes.
    rejected,
    /// The number of keys removed because they expired.
    expired,
    /// The number of keys evicted to free memory.
    evicted,
}

impl Operations {
    /// Returns the number of keys read.
    pub fn gets(&self) -> u64 {
        self.hits + self.misses
    }

    pub fn total(&self) -> u64 {
        self.gets() + self.sets + self.deletes
    }
}

/// The registry of all workers' counters.
#[derive(Default)]
pub(crate) struct Registry {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    live: Vec<Arc<Line>>,
    /// The summed counters of dropped workers.
    dropped: Operations,
}

/// A worker's handle to its counters.
pub(crate) struct Counters {
    line: Arc<Line>,
    registry: Arc<Mutex<State>>,
}

impl Registry {
    pub(crate) fn counters(&self) -> Counters {
        let line = Arc::<Line>::default();
        lock(&self.state).live.push(Arc::clone(&line));
        Counters { line, registry: Arc::clone(&self.state) }
    }

    pub(crate) fn sum(&self) -> Operations {
        let state = lock(&self.state);
        let mut sum = state.dropped;
        for line in &state.live {
            line.add_to(&mut sum);
        }
        sum
    }
}

impl Counters {
    #[inline]
    pub(crate) fn get(&mut self, is_hit: bool) {
        add(if is_hit { &self.line.hits } else { &self.line.misses }, 1);
    }

    pub(crate) fn gets(&mut self, hits: usize, misses: usize) {
        add(&self.line.hits, hits);
        add(&self.line.misses, misses);
    }

    pub(crate) fn sets(&mut self, sets: usize) {
        add(&self.line.sets, sets);
    }

    /// Counts `deletes` keys named in a delete, of which `misses` did not exist.
    pub(crate) fn deletes(&mut self, deletes: usize, misses: usize) {
        add(&self.line.deletes, deletes);
        add(&self.line.delete_misses, misses);
    }

    /// Adds the counts of a committed transaction.
    pub(crate) fn tally(&mut self, tally: &Tally) {
        self.gets(tally.hits, tally.misses);
        self.sets(tally.sets);
        self.deletes(tally.deletes, tally.delete_misses);
        self.rejected_keys(tally.rejected);
    }

    pub(crate) fn expired(&mut self, keys: usize) {
        add(&self.line.expired, keys);
    }

    pub(crate) fn evicted(&mut self, keys: usize) {
        add(&self.line.evicted, keys);
    }

    /// Counts the keys that a rejected command would have written.
    pub(crate) fn rejected(&mut self, command: &Command<'_>) {
        self.rejected_keys(keys_written(command));
    }

    pub(crate) fn rejected_keys(&mut self, keys: usize) {
        add(&self.line.rejected, keys);
    }
}

impl Drop for Counters {
    fn drop(&mut self) {
        let mut state = lock(&self.registry);
        state.live.retain(|line| !Arc::ptr_eq(line, &self.line));
        self.line.add_to(&mut state.dropped);
    }
}

/// The operation counts of a transaction, held back until it commits.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) hits: usize,
    pub(crate) misses: usize,
    pub(crate) sets: usize,
    pub(crate) deletes: usize,
    pub(crate) delete_misses: usize,
    pub(crate) rejected: usize,
}

impl Tally {
    pub(crate) fn get(&mut self, is_hit: bool) {
        *(if is_hit { &mut self.hits } else { &mut self.misses }) += 1;
    }
}

/// Returns the number of keys that `command` would change.
pub(crate) fn keys_written(command: &Command<'_>) -> usize {
    match command {
        Command::Set(_) | Command::Delete(_) | Command::Modify(_) | Command::Transfer(_) | Command::Rollback(_) => 1,
        Command::Operation(operation) => operation.keys.iter().filter(|key| key.is_written).count(),
        Command::MultiSet { sets } => sets.len(),
        Command::MultiDelete { deletes, .. } => deletes.len(),
        Command::DeleteList(keys) => keys.len(),
        Command::Transaction(transaction) => transaction.commands.iter().map(keys_written).sum(),
        Command::Get { .. }
        | Command::Peek { .. }
        | Command::MultiGet { .. }
        | Command::List(_)
        | Command::ListSorted(_)
        | Command::GetAt { .. }
        | Command::History { .. }
        | Command::Clear
        | Command::ClearDatabases(_) => 0,
    }
}

/// Adds to a counter with a separate atomic load and atomic store. No update is lost, because only the owning worker
/// writes the counter.
fn add(counter: &AtomicU64, count: usize) {
    if count > 0 {
        let before = counter.load(Ordering::Relaxed); // no other thread writes the counter
        counter.store(before + count as u64, Ordering::Release); // Release: pairs with the loads in `add_to`
    }
}
