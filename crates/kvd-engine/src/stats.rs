//! Counting operations without a shared cache line: each worker has counters of its own, summed when someone asks.
//! Sizes of the store are kept with the data, by `index`.

use std::sync::Arc;

use kvd_types::{Command, Database, Revision};

use crate::sync::{AtomicU64, Mutex, Ordering, lock};

/// What an engine has done and holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Since the process began.
    pub operations: Operations,
    /// Of the store as of `revision`.
    pub totals: Totals,
    /// The same for each database, by its number.
    pub databases: [DatabaseTotals; Database::COUNT],
    /// The newest commit.
    pub revision: Revision,
    /// Who watches the store's commits.
    pub watching: Watching,
    /// How often keys were found to collide by intent, and moved to where that is of no use.
    pub rekeyed: u64,
    /// Keys that walks for sorted lists have looked at.
    pub listed: u64,
}

/// Who watches the store's commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watching {
    /// Watches there are now.
    pub watches: u64,
    /// Watches that lost their place since the process began: they were slower than the commits.
    pub lagged: u64,
}

/// Sizes of what one database stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatabaseTotals {
    /// Keys that have a value, with expired ones that were not swept yet.
    pub keys: u64,
    /// Those among them that have an expiry.
    pub expires: u64,
    /// Lengths of their keys together.
    pub key_bytes: u64,
    /// Lengths of their values together.
    pub value_bytes: u64,
}

impl DatabaseTotals {
    pub(crate) fn of(totals: Totals) -> DatabaseTotals {
        let Totals { keys, expiring, key_bytes, value_bytes, .. } = totals;
        DatabaseTotals { keys, expires: expiring, key_bytes, value_bytes }
    }
}

/// Sizes of what is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Keys that have a value, those included whose time has come and that were not swept yet.
    pub keys: u64,
    /// Those among them that have an expiry.
    pub expiring: u64,
    /// Lengths of their keys together.
    pub key_bytes: u64,
    /// Lengths of their values together.
    pub value_bytes: u64,
    /// What the records take beside keys and values, without what the allocator adds.
    pub record_bytes: u64,
    /// Size of the index itself.
    pub index_bytes: u64,
    /// Versions beside the newest, with their nodes: kept as history, or for readers.
    pub history_bytes: u64,
    /// Unlinked, and not freed yet because a reader may still look at it.
    pub retired_bytes: u64,
    /// Commits that are on their way to the journal, without large values, which they share with the store.
    pub queue_bytes: u64,
    /// What is known of how often keys are used, where some are evicted.
    pub frequency_bytes: u64,
    /// What surrounds the store, as [`Buffers`](crate::Buffers) say.
    pub buffer_bytes: u64,
    /// The newest commits, kept for watches. What of them the store has as well is counted twice.
    pub watch_bytes: u64,
    /// What open read-write transactions remember of keys and values.
    pub transactions_bytes: u64,
}

impl Totals {
    /// Everything together.
    pub fn memory_bytes(&self) -> u64 {
        let beside = self.history_bytes + self.retired_bytes + self.watch_bytes + self.transactions_bytes;
        let around = self.queue_bytes + self.frequency_bytes + self.buffer_bytes;
        self.data_bytes() + self.index_bytes + beside + around
    }

    /// The newest versions.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.key_bytes + self.value_bytes + self.record_bytes
    }

    /// With the keys of another database.
    pub(crate) fn and(mut self, other: &Totals) -> Totals {
        self.keys += other.keys;
        self.expiring += other.expiring;
        self.key_bytes += other.key_bytes;
        self.value_bytes += other.value_bytes;
        self.record_bytes += other.record_bytes;
        self
    }
}

/// A change of the sizes, for each database that is changed.
#[derive(Debug, Default)]
pub(crate) struct Delta {
    /// Apart from the others, so that a commit in one database allocates nothing.
    first: Option<DatabaseDelta>,
    others: Vec<DatabaseDelta>,
}

impl Delta {
    /// The part of a database, which counts as changed from now on.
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

/// What came and what went in one database.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatabaseDelta {
    pub(crate) database: Database,
    pub(crate) keys: i64,
    /// Those among them that have an expiry.
    pub(crate) expiring: i64,
    pub(crate) key_bytes: i64,
    pub(crate) value_bytes: i64,
    /// What records take beside keys and values.
    pub(crate) record_bytes: i64,
}

macro_rules! operations {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// Operations since the process began, counted per key, not per request.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Operations { $($(#[$doc])* pub $name: u64),* }

        /// One worker's counters. Only that worker stores to them; anyone may load them.
        #[derive(Default)]
        #[repr(align(128))]
        struct Line { $($name: AtomicU64),* }

        impl Line {
            fn add_to(&self, sum: &mut Operations) {
                // Acquire: pairs with the store in `add`. Who sees an operation counted finds it done.
                $(sum.$name += self.$name.load(Ordering::Acquire);)*
            }
        }
    };
}

operations! {
    /// Keys asked for that had a value.
    hits,
    /// Keys asked for that had none.
    misses,
    /// Keys given a value.
    sets,
    /// Keys named in a delete that was carried out.
    deletes,
    /// Keys named in a delete that had no value.
    delete_misses,
    /// Keys whose write was refused.
    rejected,
    /// Keys removed because their time had come.
    expired,
    /// Keys removed to make room.
    evicted,
}

impl Operations {
    /// Keys asked for.
    pub fn gets(&self) -> u64 {
        self.hits + self.misses
    }

    /// Gets, sets and deletes together.
    pub fn total(&self) -> u64 {
        self.gets() + self.sets + self.deletes
    }
}

/// All workers' counters.
#[derive(Default)]
pub(crate) struct Registry {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    live: Vec<Arc<Line>>,
    /// Sum of the lines whose workers are gone.
    gone: Operations,
}

/// One worker's counters, as the worker holds them.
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
        let mut sum = state.gone;
        state.live.iter().for_each(|line| line.add_to(&mut sum));
        sum
    }
}

impl Counters {
    /// A key that was asked for had a value, or had none.
    #[inline]
    pub(crate) fn get(&mut self, is_hit: bool) {
        add(if is_hit { &self.line.hits } else { &self.line.misses }, 1);
    }

    /// `hits` keys that were asked for had a value, `misses` had none.
    pub(crate) fn gets(&mut self, hits: usize, misses: usize) {
        add(&self.line.hits, hits);
        add(&self.line.misses, misses);
    }

    /// `sets` keys were given a value.
    pub(crate) fn sets(&mut self, sets: usize) {
        add(&self.line.sets, sets);
    }

    /// `deletes` keys were named in a delete, `misses` of them had no value.
    pub(crate) fn deletes(&mut self, deletes: usize, misses: usize) {
        add(&self.line.deletes, deletes);
        add(&self.line.delete_misses, misses);
    }

    /// A transaction was committed.
    pub(crate) fn tally(&mut self, tally: &Tally) {
        self.gets(tally.hits, tally.misses);
        self.sets(tally.sets);
        self.deletes(tally.deletes, tally.delete_misses);
        self.rejected_keys(tally.rejected);
    }

    /// `keys` keys were removed because their time had come.
    pub(crate) fn expired(&mut self, keys: usize) {
        add(&self.line.expired, keys);
    }

    /// `keys` keys were removed to make room.
    pub(crate) fn evicted(&mut self, keys: usize) {
        add(&self.line.evicted, keys);
    }

    /// `command` was refused: counts its keys if it is a write.
    pub(crate) fn rejected(&mut self, command: &Command<'_>) {
        self.rejected_keys(keys_written(command));
    }

    /// A write of `keys` keys was refused.
    pub(crate) fn rejected_keys(&mut self, keys: usize) {
        add(&self.line.rejected, keys);
    }
}

impl Drop for Counters {
    fn drop(&mut self) {
        let mut state = lock(&self.registry);
        state.live.retain(|line| !Arc::ptr_eq(line, &self.line));
        self.line.add_to(&mut state.gone);
    }
}

/// What the commands of a transaction have done, until it is known whether they count.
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
    /// A key that was asked for had a value, or had none.
    pub(crate) fn get(&mut self, is_hit: bool) {
        *(if is_hit { &mut self.hits } else { &mut self.misses }) += 1;
    }
}

/// Keys that `command` would change.
pub(crate) fn keys_written(command: &Command<'_>) -> usize {
    match command {
        Command::Set(_) | Command::Delete(_) | Command::Modify(_) | Command::Transfer(_) | Command::Rollback(_) => 1,
        Command::MultiSet { sets } => sets.len(),
        Command::MultiDelete { deletes, .. } => deletes.len(),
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

/// A plain load and store, for there is one writer: the worker, which lends its counters out mutably.
fn add(counter: &AtomicU64, count: usize) {
    if count > 0 {
        let before = counter.load(Ordering::Relaxed); // no partner: nobody else stores
        counter.store(before + count as u64, Ordering::Release); // pairs with the loads in `add_to`
    }
}
