//! Optimistic transactions that discover their keys as they run, and that the caller retries after a conflict. They
//! read without locks and buffer their writes. The commit locks every key used and validates that none has changed.
//!
//! | [`Scope`] | reads | if it has no writes |
//! |---|---|---|
//! | brief | the newest commits, unpinned, so it may see an inconsistent state | the commit still validates the reads |
//! | long | a pinned snapshot of the latest revision | it never conflicts |
//!
//! The caller must therefore not reveal any result, not even an error, before the commit succeeds.

mod keys;
mod supplied;
mod whole;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvd_failpoints::failpoint;
use kvd_types::{
    Check, Command, Database, Databases, Deferral, Entry, Error, Key, Modify, Now, Reply, Revision, Rule, scratch,
};

use self::keys::{Keys, TrackedKey};
use self::supplied::{NOT_SUPPLIED, members_not_supplied};
pub use self::supplied::{SuppliedKeys, WriteSet};
use crate::command::allowance::Allowance;
use crate::command::current::Current;
use crate::command::moment::Moment;
use crate::command::{condition, read};
use crate::commit::last_attempt::{self, LastAttempt};
use crate::commit::mutation::{CapacityDemand, Mutation};
use crate::commit::position::Position;
use crate::commit::protocol::CommitAbort;
use crate::index::{At, Newest};
use crate::large_commit;
use crate::memory::admit;
use crate::stats::{self, Tally};
use crate::store::{Engine, EngineState, Worker};
use crate::txn::batch_transaction;
use crate::txn::overlay::{self, Overlay, PENDING};
use crate::txn::pinned::Pinned;
use crate::txn::write::Write;

const TOTAL_MEMORY_EXCEEDED: &str = "running scripts and transactions together exceed memory.max or \
     limits.transactions_bytes_max; nothing was changed: try again";

/// The amount of work that an optimistic transaction may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Small enough for a request thread: few keys, short values and no scans.
    Brief,
    /// Bounded only by the store's limits.
    Long,
}

impl Scope {
    /// The maximum bytes that a brief transaction may read and write.
    pub const BRIEF_BYTES_MAX: usize = 256 << 10;

    /// The maximum number of keys that a brief transaction may use.
    const BRIEF_KEYS_MAX: usize = 512;
}

/// Why an optimistic transaction was aborted. An aborted transaction has no effect.
#[derive(Clone, Debug, PartialEq)]
pub enum Abort {
    /// Another commit changed this key or a database that was read in full, or the pinned revision was discarded. Retry
    /// the transaction.
    Conflict(Option<Key<'static>>),
    /// The transaction must run again. A brief one needs [`Scope::Long`], unless the cause is [`Deferral::Wait`].
    Deferred(Deferral),
    /// The store rejected the transaction.
    Rejected(Error),
}

impl From<Error> for Abort {
    fn from(error: Error) -> Abort {
        match error {
            Error::Conflict { keys } => Abort::Conflict(keys.into_iter().next()),
            Error::Deferred(deferral) => Abort::Deferred(deferral),
            Error::SnapshotTooOld { .. } => Abort::Conflict(None),
            error => Abort::Rejected(error),
        }
    }
}

/// A reusable, single-threaded optimistic transaction. Each run lasts from [`OptimisticTxn::begin`] to
/// [`OptimisticTxn::commit`] or [`OptimisticTxn::discard`].
pub struct OptimisticTxn {
    engine: Engine,
    worker: Worker,
    /// The position of the newest commit when the transaction started.
    start_position: Position,
    /// The time used for expiry, frozen for the whole transaction.
    now: Now,
    /// Whether another worker's last attempt had frozen `now`. The expiry times that follow from it would be early.
    is_now_outdated: bool,
    /// The pinned revision of a long transaction.
    pinned: Option<Arc<Pinned>>,
    keys: Keys,
    /// Whether `keys` was supplied from other partitions, in which case no other key may be used.
    is_supplied: bool,
    /// The databases whose keys are all in `keys`. Any other commit to them is a conflict.
    whole: Databases,
    /// The databases that were listed or counted. If the transaction writes, any other commit to them is a conflict.
    scanned: Databases,
    /// The shortest TTL among the keys that were listed.
    listed_ttl_ms_min: u64,
    /// The number of keys in each database at the pinned revision.
    key_counts: [u64; Database::COUNT],
    /// The bytes of `keys` currently charged to the store.
    charged_bytes: usize,
    /// The operation counts to add to the statistics on commit.
    tally: Tally,
    /// The value of `tally` at the savepoint.
    saved_tally: Tally,
    /// Set if the transaction can no longer commit, because a command may have been partly executed.
    abort: Option<Abort>,
}

impl Engine {
    /// Creates a reusable optimistic transaction with its own worker.
    pub fn attempt(&self) -> OptimisticTxn {
        OptimisticTxn {
            engine: self.clone(),
            worker: self.worker(),
            start_position: Position::NONE,
            now: Now::default(),
            is_now_outdated: false,
            pinned: None,
            keys: Keys::new(self.parts().keyed_hasher),
            is_supplied: false,
            whole: Databases::NONE,
            scanned: Databases::NONE,
            listed_ttl_ms_min: u64::MAX,
            key_counts: [0; Database::COUNT],
            charged_bytes: 0,
            tally: Tally::default(),
            saved_tally: Tally::default(),
            abort: None,
        }
    }
}

impl OptimisticTxn {
    /// Commits as the same writer as `worker`, which a read-only store may admit.
    pub(crate) fn write_as(&mut self, worker: &Worker) {
        self.worker.writer = worker.writer.clone();
    }

    /// Discards any previous state and starts a new transaction. Fails if the store is closed.
    pub fn begin(&mut self, scope: Scope) -> Result<(), Abort> {
        self.discard();
        self.worker.follow_memory_policy();
        let store = self.engine.parts();
        store.check_open()?;

        let sequencer = &store.sequencer;
        self.is_now_outdated = sequencer.clocks.is_frozen() && sequencer.enter().excludes(self.worker.number);
        self.pinned = (scope == Scope::Long).then(|| sequencer.pin_last(&mut self.key_counts));
        (self.start_position, self.now) = match &self.pinned {
            Some(pinned) => (Position::new(pinned.leadership_epoch, pinned.revision), pinned.now),
            // Load the revision before the time, so that the time is not earlier than any commit that is read.
            None => (Position::new(sequencer.leadership_epoch(), sequencer.last()), sequencer.now()),
        };
        Ok(())
    }

    /// Makes the following runs a last attempt, until the result is dropped. Waits for earlier last attempts. Returns `None` on a
    /// follower.
    pub fn begin_last_attempt(&self) -> Option<LastAttempt> {
        LastAttempt::begin(&self.worker)
    }

    /// Aborts the transaction and discards its reads and writes.
    pub fn discard(&mut self) {
        self.release();
        self.keys.clear();
        self.is_supplied = false;
        self.whole = Databases::NONE;
        self.scanned = Databases::NONE;
        self.listed_ttl_ms_min = u64::MAX;
        self.tally = Tally::default();
        self.abort = None;
    }

    /// Releases the pinned revision and the memory charged to the store.
    fn release(&mut self) {
        if let Some(pinned) = self.pinned.take() {
            self.engine.parts().sequencer.unpin(&pinned);
            self.count(0);
        }
    }

    /// Starts loading a key's bucket into the CPU cache, for a key that the transaction is likely to use soon.
    pub fn prefetch(&mut self, database: Database, key: &[u8]) {
        let index = self.engine.parts().index_of(database);
        index.prefetch_buckets(&[index.hash(key)], &self.worker.reader.pin());
    }

    /// Returns the newest revision when the transaction started. Its commit has no lower revision.
    pub fn start_revision(&self) -> Revision {
        self.start_position.revision()
    }

    /// Returns the time that the transaction uses for expiry.
    pub fn now(&self) -> Now {
        self.now
    }

    /// Returns whether another worker's last attempt had frozen the transaction's time. It then cannot commit any write.
    pub fn is_now_outdated(&self) -> bool {
        self.is_now_outdated
    }

    /// Fails with [`Deferral::Work`] if processing `bytes` bytes is too much for a brief transaction.
    pub fn check_work(&self, bytes: usize) -> Result<(), Abort> {
        if bytes > Scope::BRIEF_BYTES_MAX { self.check_long() } else { Ok(()) }
    }

    /// Fails with [`Deferral::Work`] unless the transaction has long scope.
    pub fn check_long(&self) -> Result<(), Abort> {
        if self.pinned.is_some() { Ok(()) } else { Err(Abort::Deferred(Deferral::Work)) }
    }

    /// Executes a clear or a command on named keys. An inner error means that only the command failed, without effect.
    /// After an outer error, the caller must discard the transaction.
    pub fn execute(&mut self, engine: &Engine, command: &Command<'_>) -> Result<Result<Reply, Error>, Abort> {
        let store = engine.store(&self.worker);
        match command {
            Command::Clear => return self.clear(Database::ZERO.into()).map(Ok),
            Command::ClearDatabases(databases) => return self.clear(*databases).map(Ok),
            Command::Modify(Modify { key, rule: Rule::SetRange { offset, .. }, .. })
                if *offset > Scope::BRIEF_BYTES_MAX =>
            {
                let pages = self.base(key)?.and_then(|entry| entry.collection);
                self.check_work(offset.saturating_sub(pages.map_or(0, |pages| pages.len())))?;
            }
            _ => {}
        }

        let checked = store.limits.check(command).map_err(Error::from);
        let result = checked.and_then(|()| overlay::execute(self, store, command));
        match result {
            Ok(_) => batch_transaction::note_reads(store, &mut self.worker, command),
            Err(Error::Deferred(deferral)) => return Err(Abort::Deferred(deferral)),
            Err(_) => self.tally.rejected += stats::keys_written(command),
        }
        self.abort.clone().map_or(Ok(result), Err)
    }

    /// Evaluates a condition against the stored key, and adds the key to the read set. After an error, the caller must
    /// discard the transaction.
    pub fn holds(&mut self, check: &Check<'_>) -> Result<bool, Abort> {
        let base = self.base(&check.key)?;
        Ok(condition::holds(&check.condition, base.as_ref(), self.engine.epoch()))
    }

    /// Sets a savepoint, replacing any previous one.
    pub fn savepoint(&mut self) {
        self.keys.savepoint();
        self.saved_tally = self.tally;
    }

    /// Undoes the writes since the savepoint. Reads made since then are still validated.
    pub fn rollback_to_savepoint(&mut self) {
        self.keys.rollback_to_savepoint();
        self.tally = Tally { hits: self.tally.hits, misses: self.tally.misses, ..self.saved_tally };
    }

    /// Returns the keys that the transaction has read or written.
    pub fn used(&self) -> impl Iterator<Item = &Key<'static>> {
        self.keys.all().iter().map(|tracked| &tracked.key)
    }

    /// Returns the keys with pending writes.
    pub fn written(&self) -> impl Iterator<Item = &Key<'static>> {
        self.keys.all().iter().filter(|tracked| tracked.is_written()).map(|tracked| &tracked.key)
    }

    /// Commits like [`OptimisticTxn::commit`], but validates the reads even of a long transaction without writes.
    pub fn commit_checked(&mut self) -> Result<Position, Abort> {
        self.release();
        self.commit()
    }

    /// Commits the transaction, and returns the position that its response must wait for. On error, nothing was
    /// changed.
    pub fn commit(&mut self) -> Result<Position, Abort> {
        let committed = self.abort.take().map_or_else(|| self.try_commit(), Err);
        if committed.is_ok() {
            self.worker.counters.tally(&self.tally);
        }
        self.discard();
        self.worker.trash.submit_if_full();
        committed
    }

    fn try_commit(&mut self) -> Result<Position, Abort> {
        let is_pinned = self.pinned.is_some();
        self.release();
        self.keys.shrink_for_commit();
        let keys = &self.keys;
        let tracked_keys = keys.all();
        let has_writes = tracked_keys.iter().any(TrackedKey::is_written);
        if tracked_keys.is_empty() || is_pinned && !has_writes {
            return Ok(self.start_position);
        }

        large_commit::reserve(tracked_keys.len())?;

        let store = self.engine.parts();
        let worker = &mut self.worker;
        if self.is_now_outdated && has_writes {
            last_attempt::wait_unless_owner(store, worker)?;
            return Err(Abort::Conflict(None));
        }

        let leadership_epoch = self.start_position.leadership_epoch();
        let demand = tracked_keys.iter().fold(CapacityDemand::NONE, |demand, tracked| {
            keys.write_of(tracked).map_or(demand, |write| write.add_demand(demand, &tracked.key))
        });
        let validated = if has_writes { self.scanned.iter().fold(self.whole, Databases::with) } else { self.whole };
        let validates_databases = validated != Databases::NONE && !failpoint!(WholeNotChecked);
        worker.unchanged = validates_databases.then_some((validated, self.start_position.revision()));
        worker.replaced = self.whole;

        let committed = match tracked_keys {
            [tracked] => admit::one(store, worker, &tracked.key, demand, &mut |current, moment, _| {
                decide(store, leadership_epoch, keys, tracked, current, at_commit(store, moment))
            }),
            _ => to_lock(store, worker, tracked_keys).and_then(|locked_keys| {
                let names: Vec<&Key<'_>> = locked_keys.iter().map(|tracked| &tracked.key).collect();
                admit::many(store, worker, &names, demand, |current, moment, _| {
                    let moment = at_commit(store, moment);
                    let mut mutations = Vec::with_capacity(names.len());
                    for (at, (tracked, current)) in locked_keys.iter().zip(current).enumerate() {
                        if let Some(mutation) = decide(store, leadership_epoch, keys, tracked, current, moment)? {
                            mutations.push((at, mutation));
                        }
                    }
                    large_commit::reserve_installation(store, &names, &mutations)?;
                    Ok(mutations)
                })
            }),
        };
        match committed {
            Ok(_) => Ok(worker.position),
            // A long run needs no locks for its reads, so it need not wait.
            Err(Error::Deferred(Deferral::Wait)) if !has_writes => Err(Abort::Deferred(Deferral::Work)),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the index of `key` in `keys`, reading it from the store on first use.
    fn track(&mut self, key: &Key<'_>) -> Result<usize, Abort> {
        match self.keys.find(key) {
            Some(at) => Ok(at),
            None => self.base(key).map(|_| self.keys.all().len() - 1),
        }
    }

    /// Returns a key's entry before the transaction's writes, and adds the key to the read set. A long transaction keeps no copy
    /// of the entry, because it can read the key again at its pinned revision.
    fn base(&mut self, key: &Key<'_>) -> Result<Option<Entry>, Abort> {
        let tracked = self.keys.find(key).map(|at| &self.keys.all()[at]);
        if let Some(tracked) = tracked
            && let kept = self.keys.entry_of(tracked)
            && (kept.is_some() || tracked.revision.is_none())
        {
            return Ok(kept.cloned());
        }
        if self.is_supplied {
            return Err(Error::NotInTransaction { what: NOT_SUPPLIED }.into());
        }

        let store = self.engine.parts();
        let guard = self.worker.reader.pin();
        let found = match &self.pinned {
            Some(pinned) => read::get_at(store, key, At(pinned.revision), self.now, &guard),
            None => read::get_at(store, key, Newest, self.now, &guard),
        };
        let entry = found.map(|found| found.entry());
        drop(guard);

        // Check that the pinned revision is still valid after reading, so that a discarded version is not reported as a
        // missing key.
        if let Some(pinned) = &self.pinned {
            pinned.check()?;
        }
        // Treat a version committed after the transaction started as a conflict. It may have been written later than
        // the transaction's frozen time, so a rate limiter would see time run backwards.
        if entry.as_ref().is_some_and(|entry| entry.revision > self.start_position.revision()) {
            return Err(Abort::Conflict(Some(key.borrow().into_owned())));
        }
        self.check_work(entry.as_ref().map_or(0, |entry| entry.value.len()))?;

        if tracked.is_none() {
            self.keys.add_named(key.borrow().into_owned(), entry.as_ref(), self.pinned.is_none());
            self.check_size()?;
        }
        Ok(entry)
    }

    /// Checks the transaction's keys and bytes against the batch limits and the memory limit.
    fn check_size(&mut self) -> Result<(), Abort> {
        let limits = &self.engine.parts().limits;
        let bytes = self.keys.bytes();
        if self.pinned.is_none() {
            // Only a long transaction may report a limit error, because only it sees a consistent state.
            let fits = self.keys.named() <= limits.batch_items_max.min(Scope::BRIEF_KEYS_MAX)
                && bytes <= limits.batch_bytes_max.min(Scope::BRIEF_BYTES_MAX);
            return if fits { Ok(()) } else { Err(Abort::Deferred(Deferral::Work)) };
        }

        limits.check_batch_items(self.keys.named()).and(limits.check_batch_bytes(bytes)).map_err(Error::from)?;
        scratch::reserve(0)?;
        let needed = bytes as u64;
        let most = self.engine.write_bytes_max();
        if needed > most {
            return Err(Error::NeverFits { needed, most }.into());
        }

        let all_max = most.min(limits.transactions_bytes_max as u64);
        if self.count(bytes) > all_max {
            Err(Error::NotInTransaction { what: TOTAL_MEMORY_EXCEEDED }.into())
        } else {
            Ok(())
        }
    }

    /// Sets the bytes charged to the store for this transaction, and returns the total for all optimistic transactions.
    fn count(&mut self, bytes: usize) -> u64 {
        let change = (bytes as u64).wrapping_sub(std::mem::replace(&mut self.charged_bytes, bytes) as u64);
        // Relaxed: the counter publishes no other data.
        self.engine.parts().attempts_bytes.fetch_add(change, Ordering::Relaxed).wrapping_add(change)
    }

    /// Aborts the transaction from inside a command. The returned error only unwinds the command, and `execute` reports
    /// the real reason.
    fn give_up(&mut self, abort: Abort) -> Error {
        self.abort = Some(abort);
        Error::Abandoned
    }
}

impl Drop for OptimisticTxn {
    fn drop(&mut self) {
        self.release();
    }
}

/// Returns the time from which a commit's TTLs count. A last attempt has frozen `moment` at its start.
#[inline]
fn at_commit(store: &EngineState, mut moment: Moment) -> Moment {
    if store.sequencer.clocks.is_frozen()
        && let Some(delayed) = store.sequencer.enter().clock_state().delayed
    {
        moment.now.elapsed_ms = delayed.elapsed_ms;
    }
    moment
}

/// Returns the keys that the commit locks: all of them, unless a bug is injected.
fn to_lock<'k>(store: &EngineState, worker: &mut Worker, keys: &'k [TrackedKey]) -> Result<Vec<&'k TrackedKey>, Error> {
    let is_locked = |tracked: &&TrackedKey| tracked.is_written() || !failpoint!(ReadSetUnlocked);
    for tracked in keys.iter().filter(|tracked| !is_locked(tracked)) {
        if read::read_unlocked(store, worker, &tracked.key).map(|entry| entry.revision) != tracked.revision {
            return Err(Error::Conflict { keys: Vec::new() });
        }
    }
    Ok(keys.iter().filter(is_locked).collect())
}

/// Validates one key under its bucket lock, and returns its mutation if it was written.
fn decide(
    store: &EngineState,
    leadership_epoch: u64,
    keys: &Keys,
    tracked: &TrackedKey,
    current: &Current<'_>,
    moment: Moment,
) -> Result<Option<Mutation<'static>>, CommitAbort> {
    let read = tracked.revision;
    let is_checked = if read.is_some() { !failpoint!(ReadNotChecked) } else { !failpoint!(AbsentNotRead) };
    // A leader change is also a conflict, because revisions may then be reused for different commits.
    if is_checked && read != current.alive.map(|version| version.revision)
        || leadership_epoch != store.sequencer.leadership_epoch()
    {
        return Err(Error::Conflict { keys: vec![tracked.key.clone()] }.into());
    }
    Ok(keys.write_of(tracked).and_then(|write| write.mutation(store, current.alive, moment)))
}

impl Overlay for OptimisticTxn {
    fn moment(&self) -> Moment {
        self.engine.parts().moment(self.now)
    }

    fn revision(&self) -> Revision {
        PENDING
    }

    fn read_base(&mut self, key: &Key<'_>) -> Result<Option<Entry>, Error> {
        self.base(key).map_err(|abort| self.give_up(abort))
    }

    fn pending_write(&self, key: &Key<'_>) -> Option<&Write> {
        self.keys.write_of(&self.keys.all()[self.keys.find(key)?])
    }

    fn disposable_write(&mut self, key: &Key<'_>) -> Option<&mut Write> {
        self.keys.write_since_savepoint(self.keys.find(key)?)
    }

    fn release_string(&mut self, key: &Key<'_>) {
        if let Some(at) = self.keys.find(key) {
            self.keys.release_string(at);
        }
    }

    fn buffer_write(&mut self, key: &Key<'_>, write: Write) -> Result<(), Error> {
        let at = self.track(key).map_err(|abort| self.give_up(abort))?;
        self.keys.write(at, write);
        self.check_size().map_err(|abort| self.give_up(abort))
    }

    fn check_members(&mut self) -> Result<(), Error> {
        if self.is_supplied { Err(self.give_up(members_not_supplied().into())) } else { Ok(()) }
    }

    fn allowance(&mut self) -> &mut Allowance {
        self.worker.allowance.is_unlimited = self.pinned.is_some();
        &mut self.worker.allowance
    }

    fn can_read_any_key(&self) -> bool {
        true
    }

    fn tally(&mut self) -> &mut Tally {
        &mut self.tally
    }
}
