//! Interactive transactions. A read-only transaction reads one revision. A read-write transaction uses optimistic
//! concurrency: it commits only if no key that it read has changed. Any reply that reveals whether a key exists counts
//! as a read.

mod view;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvd_failpoints::failpoint;
use kvd_journal::Purpose;
use kvd_types::{Check, Command, Condition, Delete, Entry, Error, Key, Limits, Reply, Revision, Set};

pub use self::view::View;
use crate::command::allowance::Allowance;
use crate::command::current::Current;
use crate::command::moment::Moment;
use crate::command::{condition, read};
use crate::commit::faulty_steps;
use crate::commit::mutation::{CapacityDemand, nominal_bytes};
use crate::commit::position::Position;
use crate::commit::protocol::Committed;
use crate::index::{At, Newest};
use crate::memory::{admit, limit};
use crate::stats::Tally;
use crate::store::{Engine, EngineState, Worker};
use crate::txn::batch_transaction;
use crate::txn::key_map::KeyMap;
use crate::txn::overlay::{self, Overlay};
use crate::txn::pinned::Pinned;
use crate::txn::write::Write;

/// A pinned revision that is released on drop.
struct Point {
    store: Arc<EngineState>,
    pinned: Arc<Pinned>,
}

impl Point {
    fn begin(store: &Arc<EngineState>, at_last: bool) -> Result<Point, Error> {
        store.check_open()?;
        Ok(Point { store: Arc::clone(store), pinned: store.sequencer.pin(at_last)? })
    }

    /// Returns the store, asserting that `worker` belongs to it. Another store's epoch pin would not protect reads
    /// here.
    fn store<'s>(&self, engine: &'s Engine, worker: &Worker) -> &'s EngineState {
        let store = engine.store(worker);
        assert!(std::ptr::eq(store, &*self.store), "a transaction must use the engine that started it");
        store
    }

    /// Reads a key at the pinned revision. The caller updates the statistics.
    fn read(&self, worker: &mut Worker, key: &Key<'_>) -> Result<Option<Entry>, Error> {
        failpoint!(RevokedNotSeen, self.pinned.check()?);
        let guard = worker.reader.pin();
        let horizon = At(self.pinned.revision);
        let found = if failpoint!(UpdateReadsNewest) {
            read::get_at(&self.store, key, Newest, self.pinned.now, &guard)
        } else {
            read::get_at(&self.store, key, horizon, self.pinned.now, &guard)
        };
        let entry = found.map(|found| found.entry());
        drop(guard);

        // Check that the pinned revision is still valid after reading, so that a discarded version is not reported as a
        // missing key.
        if !failpoint!(RevokedNotSeen) {
            self.pinned.check()?;
        }
        Ok(entry)
    }
}

impl Drop for Point {
    fn drop(&mut self) {
        self.store.sequencer.unpin(&self.pinned);
    }
}

/// A read-write transaction. It reads one revision overlaid with its own writes, and takes no lock until it commits.
pub struct Update {
    point: Point,
    /// The read set and the write set.
    keys: KeyMap<TrackedKey>,
    memory: Memory,
    /// The operation counts to add to the statistics on commit.
    tally: Tally,
    /// The bytes that the pending writes would free, minus the bytes that they would use.
    net_freed: i64,
}

/// A read-write transaction's state for one key.
#[derive(Default)]
struct TrackedKey {
    /// The condition to validate at commit if the key was read: its revision is unchanged, or it is still absent.
    read: Option<Condition>,
    /// The latest pending write.
    write: Option<Write>,
    /// Whether the key was deleted without being read, so that only the commit learns whether it existed.
    is_deleted_unseen: bool,
    /// The nominal size of the version that was read.
    stored_bytes: i64,
}

/// The total size of a transaction's keys and pending values, which also counts toward the store's memory use.
struct Memory {
    store: Arc<EngineState>,
    bytes: usize,
}

impl Memory {
    fn set(&mut self, bytes: usize) {
        let change = (bytes as u64).wrapping_sub(self.bytes as u64);
        self.store.transactions_bytes.fetch_add(change, Ordering::Relaxed); // Relaxed: the counter publishes no other data
        self.bytes = bytes;
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Update {
    pub(crate) fn begin(store: &Arc<EngineState>) -> Result<Update, Error> {
        let memory = Memory { store: Arc::clone(store), bytes: 0 };
        Ok(Update {
            point: Point::begin(store, true)?,
            keys: KeyMap::new(),
            memory,
            tally: Tally::default(),
            net_freed: 0,
        })
    }

    pub fn revision(&self) -> Revision {
        self.point.pinned.revision
    }

    /// Returns the number of distinct keys read or written.
    pub fn keys(&self) -> usize {
        self.keys.len()
    }

    /// Returns the total size of the tracked keys and pending values, in bytes.
    pub fn bytes(&self) -> usize {
        self.memory.bytes
    }

    /// Returns the position that responses must wait for. The transaction reads the newest commits, which a power
    /// failure could still lose.
    pub fn position(&self) -> Position {
        let Pinned { leadership_epoch, revision, .. } = *self.point.pinned;
        if failpoint!(BeginAtOnce) { Position::NONE } else { Position::new(leadership_epoch, revision) }
    }

    /// Executes a command on the transaction's revision overlaid with its own writes, and records the reads for
    /// validation at commit. Pending writes report revision 0. A command that fails writes nothing.
    ///
    /// Also fails if the revision was discarded, if the command is a list, clear or transaction, or if the transaction
    /// exceeds a limit.
    pub fn execute(&mut self, engine: &Engine, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
        let store = self.point.store(engine, worker);
        worker.position = self.position();
        let result = self.run(store, worker, command);
        if result.as_ref().is_err_and(|error| !matches!(error, Error::Deferred(_))) {
            worker.counters.rejected(command);
        }
        result
    }

    fn run(&mut self, store: &EngineState, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
        store.limits.check(command)?;
        let demand = batch_transaction::demand(store, worker, std::slice::from_ref(command));

        let mut memory_error = None;
        let mut new_keys = Vec::new();
        if demand.purpose == Purpose::Write {
            // Pending values are buffered in full, even if the store already has them, so reserve at least their
            // journal size.
            let needed = demand.memory_bytes.max(demand.journal.bytes() as u64);
            match limit::ensure_capacity_for_txn(store, worker, needed, self.memory.bytes as u64) {
                Err(error @ Error::MemoryFull { .. }) => memory_error = Some(error),
                result => result?,
            }
        }
        if memory_error.is_some() {
            command.each_key(&mut |key| {
                if self.keys.get(key).is_none() {
                    new_keys.push(key.borrow().into_owned());
                }
            });
        }

        let tally = self.tally;
        let mut session =
            Session { update: self, allowance: worker.allowance.fork_unlimited(), worker, replaced: Vec::new() };
        let result = overlay::execute(&mut session, store, command);
        let replaced = session.replaced;
        // When memory is full, accept a write only if the transaction's pending writes free more memory than they use.
        let result = match (result, memory_error) {
            (Ok(_), Some(error)) if self.net_freed <= 0 => Err(error),
            (result, _) => result,
        };

        if result.is_ok() {
            let Tally { hits, misses, .. } = self.tally;
            worker.counters.gets(hits, misses);
            self.tally = Tally { hits: 0, misses: 0, ..self.tally };
            batch_transaction::note_reads(store, worker, command);
        } else {
            self.tally = tally;
            for (key, write) in replaced.into_iter().rev() {
                self.put_back(&key, write);
            }
        }

        if matches!(result, Err(Error::MemoryFull { .. })) {
            let forgotten: usize = new_keys.iter().filter(|key| self.keys.remove(key)).map(|key| key.len()).sum();
            self.memory.set(self.memory.bytes - forgotten);
        }
        result
    }

    /// Reads a key, taking the transaction's own writes into account.
    pub fn get(&mut self, engine: &Engine, worker: &mut Worker, key: &Key<'_>) -> Result<Option<Entry>, Error> {
        match self.execute(engine, worker, &Command::Get { key: key.borrow() })? {
            Reply::Got { entry, .. } => Ok(entry),
            other => unreachable!("unexpected reply to a get: {other:?}"),
        }
    }

    /// Buffers a blind write, which does not read the key and so cannot conflict. Fails if the set has a condition or
    /// exceeds a limit.
    pub fn set(&mut self, set: Set<'static>) -> Result<(), Error> {
        if set.condition != Condition::Always {
            return Err(Error::NotInTransaction {
                what: "a conditional set must read the key; execute it as a command",
            });
        }

        self.point.store.limits.check(&Command::Set(set.clone()))?;
        let write = Write::set(&set).after(self.pending_write(&set.key), self.moment());
        self.write(&set.key, write)?;
        self.tally.sets += 1;
        Ok(())
    }

    /// Buffers a blind delete, which does not read the key and so cannot conflict. Fails if a limit is exceeded.
    pub fn delete(&mut self, key: Key<'static>) -> Result<(), Error> {
        self.point.store.limits.check(&Command::Delete(Delete::new(key.borrow())))?;
        let before = self.write(&key, Write::Delete)?;
        self.tally.deletes += 1;
        match before {
            Some(before) => self.tally.delete_misses += usize::from(!before.is_alive(self.moment())),
            None => self.keys.entry(key).or_default().is_deleted_unseen = true,
        }
        Ok(())
    }

    fn pending_write(&self, key: &Key<'_>) -> Option<&Write> {
        self.keys.get(key)?.write.as_ref()
    }

    fn moment(&self) -> Moment {
        self.point.store.moment(self.point.pinned.now)
    }

    /// Buffers a write, and returns the pending write that it replaces.
    fn write(&mut self, key: &Key<'_>, write: Write) -> Result<Option<Write>, Error> {
        let before = self.pending_write(key).map_or(0, Write::value_len);
        let bytes = self.check_limits(key, before, write.value_len())?;
        self.memory.set(bytes);
        Ok(self.update_tracked(key, |tracked| tracked.write.replace(write)))
    }

    /// Updates the state of a key, and keeps `net_freed` up to date.
    fn update_tracked<T>(&mut self, key: &Key<'_>, change: impl FnOnce(&mut TrackedKey) -> T) -> T {
        let keeps_history = self.point.store.keeps_history();
        let net_freed = |TrackedKey { write, stored_bytes, .. }: &TrackedKey| match write {
            None => 0,
            Some(Write::Delete) => *stored_bytes,
            Some(Write::Collection { pending, .. }) => {
                *stored_bytes - nominal_bytes(key, pending.collection.member_bytes())
            }
            Some(Write::Put { value, .. }) => {
                (if keeps_history { 0 } else { *stored_bytes }) - nominal_bytes(key, value.len())
            }
        };

        let tracked = self.keys.entry(key.borrow().into_owned()).or_default();
        self.net_freed -= net_freed(tracked);
        let result = change(tracked);
        self.net_freed += net_freed(tracked);
        result
    }

    /// Restores a key's previous pending write after a failed command.
    fn put_back(&mut self, key: &Key<'_>, write: Option<Write>) {
        let after = write.as_ref().map_or(0, Write::value_len);
        let replaced = self.update_tracked(key, |tracked| std::mem::replace(&mut tracked.write, write));
        let before = replaced.map_or(0, |write| write.value_len());
        self.memory.set(self.memory.bytes - before + after);
    }

    /// Checks the transaction's limits for adding `key` and resizing its pending value from `before` to `after` bytes.
    /// Returns the new total size.
    fn check_limits(&self, key: &Key<'_>, before: usize, after: usize) -> Result<usize, Error> {
        let limits = &self.point.store.limits;
        let is_new = self.keys.get(key).is_none();
        let update_limits = Limits { batch_items_max: self.point.store.update_keys_max, ..*limits };
        update_limits.check_batch_items(self.keys.len() + usize::from(is_new))?;
        let bytes = self.memory.bytes - before + after + if is_new { key.len() } else { 0 };
        limits.check_batch_bytes(bytes)?;
        Ok(bytes)
    }

    /// Converts the transaction into checks and writes for a cross-partition commit. Fails if its revision was
    /// discarded.
    pub fn into_parts(self) -> Result<(Vec<Check<'static>>, Vec<Command<'static>>), Error> {
        self.point.pinned.check()?;

        let mut checks = Vec::new();
        let mut writes = Vec::new();
        for (key, TrackedKey { read, write, .. }) in self.keys.iter() {
            checks.extend(read.clone().map(|condition| Check { key: key.clone(), condition }));
            if let Some(write) = write {
                writes.push(write.clone().into_command(key.clone(), self.point.pinned.now)?);
            }
        }
        Ok((checks, writes))
    }

    /// Atomically validates the read set and applies all writes. Fails with [`Error::Conflict`] if a key that was read
    /// has changed, and the caller should then retry the transaction.
    pub fn commit(self, engine: &Engine, worker: &mut Worker) -> Result<Revision, Error> {
        self.point.store(engine, worker);
        self.finish().commit(engine, worker)
    }

    /// Ends the transaction's reads. Validation only compares revisions, so the commit can free the versions that it replaces.
    pub fn finish(self) -> FinishedUpdate {
        let position = self.position();
        let revision = self.point.pinned.check().map(|()| self.revision());
        FinishedUpdate { revision, position, keys: self.keys, tally: self.tally }
    }
}

/// A read-write transaction that only remains to be committed.
pub struct FinishedUpdate {
    /// The revision that was read, unless it has been discarded.
    revision: Result<Revision, Error>,
    position: Position,
    keys: KeyMap<TrackedKey>,
    tally: Tally,
}

impl FinishedUpdate {
    /// Works like [`Update::commit`]. Call it again only after [`Error::Deferred`].
    pub fn commit(&self, engine: &Engine, worker: &mut Worker) -> Result<Revision, Error> {
        let store = engine.store(worker);
        let mut tally = self.tally;
        worker.position = self.position;

        let has_writes = self.keys.iter().any(|(_, tracked)| tracked.write.is_some());
        let committed = match self.revision {
            Ok(_) if has_writes => commit(store, worker, &self.keys, &mut tally).map(|committed| committed.revision),
            _ => self.revision.clone(),
        };
        worker.trash.submit_if_full();

        match committed {
            Ok(_) => worker.counters.tally(&tally),
            Err(Error::Deferred(_)) => {}
            Err(_) => worker.counters.rejected_keys(tally.sets + tally.deletes),
        }
        committed
    }
}

/// Locks all tracked keys, validates the reads and applies the writes.
fn commit(
    store: &EngineState,
    worker: &mut Worker,
    keys: &KeyMap<TrackedKey>,
    tally: &mut Tally,
) -> Result<Committed, Error> {
    let (mut names, mut tracked): (Vec<&Key<'_>>, Vec<&TrackedKey>) = keys.iter().unzip();
    if failpoint!(ReadSetUnlocked) {
        let read_only = |tracked: &TrackedKey| tracked.read.clone().filter(|_| tracked.write.is_none());
        (names, tracked) = faulty_steps::validate_before_locking(store, worker, keys.iter(), read_only)?;
    }

    let demand = keys.iter().fold(CapacityDemand::NONE, |demand, (key, tracked)| {
        tracked.write.as_ref().map_or(demand, |write| write.add_demand(demand, key))
    });

    let expired_too = failpoint!(ExpiredNotSeen);
    let mut missed = 0;
    let committed = admit::many(store, worker, &names, demand, |current, moment, _| {
        let is_changed = |at: &usize| {
            let version = if expired_too { current[*at].newest } else { current[*at].alive };
            tracked[*at].read.as_ref().is_some_and(|read| !condition::holds(read, version, store.epoch))
        };
        let changed = (0..names.len()).filter(is_changed);
        let changed: Vec<Key<'static>> = changed.map(|at| names[at].borrow().into_owned()).collect();
        if !changed.is_empty() {
            return Err(Error::Conflict { keys: changed }.into());
        }

        let pairs = || tracked.iter().zip(current);
        missed = pairs().filter(|(tracked, current)| tracked.is_deleted_unseen && current.alive.is_none()).count();
        let mutation = |(tracked, current): (&&TrackedKey, &Current<'_>)| {
            tracked.write.as_ref()?.mutation(store, current.alive, moment)
        };
        Ok(pairs().map(mutation).enumerate().filter_map(|(at, mutation)| Some((at, mutation?))).collect())
    })?;

    tally.delete_misses += missed;
    Ok(committed)
}

/// A read-write transaction while it executes one command.
struct Session<'a> {
    update: &'a mut Update,
    worker: &'a mut Worker,
    allowance: Allowance,
    /// The pending writes that the command replaced, oldest first, for undoing it on failure.
    replaced: Vec<(Key<'static>, Option<Write>)>,
}

impl Overlay for Session<'_> {
    fn moment(&self) -> Moment {
        self.update.moment()
    }

    fn revision(&self) -> Revision {
        self.update.revision()
    }

    /// Reads a key at the pinned revision and adds it to the read set.
    fn read_base(&mut self, key: &Key<'_>) -> Result<Option<Entry>, Error> {
        let update = &mut *self.update;
        let bytes = update.check_limits(key, 0, 0)?;
        let entry = update.point.read(self.worker, key)?;

        let condition = entry.as_ref().map_or(Condition::Absent, |entry| Condition::Revision(entry.revision));
        if !(entry.is_none() && failpoint!(AbsentNotRead)) {
            let stored_bytes = entry.as_ref().map_or(0, |entry| nominal_bytes(key, entry.size()));
            update.update_tracked(key, |tracked| {
                tracked.read = Some(condition);
                tracked.stored_bytes = stored_bytes;
            });
            update.memory.set(bytes);
        }
        Ok(entry)
    }

    fn pending_write(&self, key: &Key<'_>) -> Option<&Write> {
        self.update.pending_write(key)
    }

    fn buffer_write(&mut self, key: &Key<'_>, write: Write) -> Result<(), Error> {
        let before = self.update.write(key, write)?;
        self.replaced.push((key.borrow().into_owned(), before));
        Ok(())
    }

    fn allowance(&mut self) -> &mut Allowance {
        &mut self.allowance
    }

    fn tally(&mut self) -> &mut Tally {
        &mut self.update.tally
    }
}
