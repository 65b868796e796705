//! Attempts: transactions that find their keys as they go, and that their caller runs again after a conflict. An attempt reads
//! without a lock and keeps its writes on top. Its commit locks every key that it knows, and checks that none has changed.
//!
//! | [`Scope`] | reads | without writes |
//! |---|---|---|
//! | brief | the newest commits: it pins nothing, and may see a mix of two states | the commit still checks what was read |
//! | long | the state at LAST, pinned | never in conflict |
//!
//! So a caller tells nothing of an attempt before its commit, not even an error.

mod given;
mod keys;
mod whole;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvd_types::{Check, Command, Database, Databases, Entry, Error, Key, Modify, Now, Reply, Revision, Rule};

pub use self::given::{Draft, Given};
use self::keys::{Keys, Known};
use crate::command::current::Current;
use crate::command::moment::Moment;
use crate::command::{condition, read};
use crate::commit::mutation::{Demand, Mutation};
use crate::commit::position::Position;
use crate::commit::protocol::Stop;
use crate::index::{At, Newest};
use crate::memory::admit;
use crate::planted::{self, Bug};
use crate::stats::{self, Tally};
use crate::store::{Engine, Store, Worker};
use crate::txn::batch_transaction;
use crate::txn::overlay::{self, Overlay, PENDING, Write};
use crate::txn::pinned::Pinned;

const NO_ROOM_TOGETHER: &str = "the scripts and transactions that run now hold more than memory.max or \
    limits.transactions_bytes_max together; nothing has happened: try again";

/// How much an attempt may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Little enough for a thread that serves others: some keys, short values, no walks.
    Brief,
    /// As much as the store's limits allow.
    Long,
}

impl Scope {
    /// Bytes that a brief attempt may read and write.
    pub const BRIEF_BYTES_MAX: usize = 256 << 10;

    /// Keys that a brief attempt may know.
    const BRIEF_KEYS_MAX: usize = 512;
}

/// Why an attempt has ended without a commit. Nothing has happened.
#[derive(Clone, Debug, PartialEq)]
pub enum Abort {
    /// Another commit has changed this key, or a database that was read whole; or the read point had to go. Run it again.
    Conflict(Option<Key<'static>>),
    /// It needs [`Scope::Long`].
    NotBrief,
    /// The store refuses it.
    Refused(Error),
}

impl From<Error> for Abort {
    fn from(error: Error) -> Abort {
        match error {
            Error::Conflict { keys } => Abort::Conflict(keys.into_iter().next()),
            Error::SnapshotTooOld { .. } => Abort::Conflict(None),
            error => Abort::Refused(error),
        }
    }
}

/// One attempt after the other, on one thread. Each goes from [`Attempt::begin`] to [`Attempt::commit`] or [`Attempt::discard`].
pub struct Attempt {
    engine: Engine,
    worker: Worker,
    /// LAST at the begin.
    begun: Position,
    /// Time stands still in an attempt.
    now: Now,
    /// The read point of a long attempt.
    pinned: Option<Arc<Pinned>>,
    keys: Keys,
    /// `keys` are of other stores, and no other key may be used.
    is_given: bool,
    /// Databases of which `keys` has every key. Any other commit there is a conflict.
    whole: Databases,
    /// Keys of each database, when the attempt first asked.
    sizes: Option<[u64; Database::COUNT]>,
    /// What the store counts of `keys`, in bytes.
    counted: usize,
    /// What the commit counts.
    tally: Tally,
    /// The same at the mark.
    marked: Tally,
    /// It can't commit any more: a command may have been carried out in part.
    abort: Option<Abort>,
}

impl Engine {
    /// A place for attempts, with a worker of its own.
    pub fn attempt(&self) -> Attempt {
        Attempt {
            engine: self.clone(),
            worker: self.worker(),
            begun: Position::NONE,
            now: Now::default(),
            pinned: None,
            keys: Keys::default(),
            is_given: false,
            whole: Databases::NONE,
            sizes: None,
            counted: 0,
            tally: Tally::default(),
            marked: Tally::default(),
            abort: None,
        }
    }
}

impl Attempt {
    /// Begins anew.
    ///
    /// # Errors
    /// The store is closed.
    pub fn begin(&mut self, scope: Scope) -> Result<(), Abort> {
        self.discard();
        self.worker.follow_memory_policy();
        let store = self.engine.parts();
        store.check_open()?;
        let sequence = &store.sequence;
        self.pinned = (scope == Scope::Long).then(|| sequence.pin_last());
        (self.begun, self.now) = match &self.pinned {
            Some(pinned) => (Position::new(pinned.reign, pinned.revision), pinned.now),
            // In this order: the time is not before that of any commit that is read.
            None => (Position::new(sequence.reign(), sequence.last()), sequence.now()),
        };
        Ok(())
    }

    /// Ends without a commit.
    pub fn discard(&mut self) {
        self.release();
        self.keys.clear();
        (self.sizes, self.is_given) = (None, false);
        (self.whole, self.tally, self.abort) = (Databases::NONE, Tally::default(), None);
    }

    /// Gives up the read point, and the memory that the store counts.
    fn release(&mut self) {
        if let Some(pinned) = self.pinned.take() {
            self.engine.parts().sequence.unpin(&pinned);
            self.count(0);
        }
    }

    /// The time by which it judges.
    pub fn now(&self) -> Now {
        self.now
    }

    /// For a caller that is about to do work on so many bytes.
    ///
    /// # Errors
    /// [`Abort::NotBrief`].
    pub fn check_work(&self, bytes: usize) -> Result<(), Abort> {
        if bytes > Scope::BRIEF_BYTES_MAX { self.check_long() } else { Ok(()) }
    }

    /// For a caller that is about to do long work.
    ///
    /// # Errors
    /// [`Abort::NotBrief`].
    pub fn check_long(&self) -> Result<(), Abort> {
        if self.pinned.is_some() { Ok(()) } else { Err(Abort::NotBrief) }
    }

    /// Carries out a command that names its keys, or a clear. The inner error is the command's own, which has changed nothing.
    ///
    /// # Errors
    /// The attempt is over: discard it.
    pub fn execute(&mut self, engine: &Engine, command: &Command<'_>) -> Result<Result<Reply, Error>, Abort> {
        let store = engine.store(&self.worker);
        match command {
            Command::Clear => return self.clear(Database::ZERO.into()).map(Ok),
            Command::ClearDatabases(databases) => return self.clear(*databases).map(Ok),
            Command::Modify(Modify { rule: Rule::SetRange { offset, .. }, .. }) => self.check_work(*offset)?,
            _ => {}
        }
        let checked = store.limits.check(command).map_err(Error::from);
        let result = checked.and_then(|()| overlay::execute(self, store, command));
        match result {
            Ok(_) => batch_transaction::note_reads(store, &mut self.worker, command),
            Err(_) => self.tally.rejected += stats::keys_written(command),
        }
        self.abort.clone().map_or(Ok(result), Err)
    }

    /// Whether a condition is true of what the store has. The commit checks that it stays so.
    ///
    /// # Errors
    /// The attempt is over: discard it.
    pub fn holds(&mut self, check: &Check<'_>) -> Result<bool, Abort> {
        let at = self.know(&check.key)?;
        Ok(condition::holds(&check.condition, self.keys.all()[at].below.as_ref(), self.engine.epoch()))
    }

    /// Notes how far the writes have come. There is one mark at a time.
    pub fn mark(&mut self) {
        self.keys.mark();
        self.marked = self.tally;
    }

    /// Takes back the writes since the mark. What was read since is still checked.
    pub fn back_to_mark(&mut self) {
        self.keys.back_to_mark();
        self.tally = Tally { hits: self.tally.hits, misses: self.tally.misses, ..self.marked };
    }

    /// The keys that it is to write.
    pub fn written(&self) -> impl Iterator<Item = &Key<'static>> {
        self.keys.all().iter().filter(|known| known.write.is_some()).map(|known| &known.key)
    }

    /// As [`Attempt::commit`], but even a long attempt without writes checks that what it has read is still the newest.
    ///
    /// # Errors
    /// Nothing has happened.
    pub fn commit_checked(&mut self) -> Result<Position, Abort> {
        self.release();
        self.commit()
    }

    /// Commits, and ends the attempt. Returns what its answer must wait for.
    ///
    /// # Errors
    /// Nothing has happened.
    pub fn commit(&mut self) -> Result<Position, Abort> {
        let committed = self.abort.take().map_or_else(|| self.try_commit(), Err);
        if committed.is_ok() {
            self.worker.counters.tally(&self.tally);
        }
        self.discard();
        self.worker.trash.tidy();
        committed
    }

    fn try_commit(&mut self) -> Result<Position, Abort> {
        let is_pinned = self.pinned.is_some();
        self.release();
        let known = self.keys.all();
        if known.is_empty() || is_pinned && known.iter().all(|known| known.write.is_none()) {
            return Ok(self.begun);
        }
        let (store, worker, reign) = (self.engine.parts(), &mut self.worker, self.begun.reign());
        let demand = known.iter().fold(Demand::NONE, |demand, known| match &known.write {
            Some(Write::Put { value, content_type, .. }) => demand.put(&known.key, value.len(), content_type.as_ref()),
            Some(Write::Delete) => demand.delete(&known.key),
            None => demand,
        });
        let is_whole_checked = self.whole != Databases::NONE && !planted::is(Bug::WholeNotChecked);
        worker.unchanged = is_whole_checked.then_some((self.whole, self.begun.revision()));
        let committed = match known {
            [known] => admit::one(store, worker, &known.key, demand, |current, moment, _| {
                decide(store, reign, known, current, moment)
            }),
            _ => to_lock(store, worker, known).and_then(|known| {
                let names: Vec<&Key<'_>> = known.iter().map(|known| &known.key).collect();
                admit::many(store, worker, &names, demand, |current, moment, _| {
                    let mut mutations = Vec::new();
                    for (at, (known, current)) in known.iter().zip(current).enumerate() {
                        mutations.extend(decide(store, reign, known, current, moment)?.map(|mutation| (at, mutation)));
                    }
                    Ok(mutations)
                })
            }),
        };
        committed?;
        Ok(worker.position)
    }

    /// The place of a key in `keys`. The store is asked again only for a value that was dropped by a delete that was undone.
    fn know(&mut self, key: &Key<'_>) -> Result<usize, Abort> {
        let found_at = self.keys.find(key);
        let is_complete = |known: &Known| !known.lacks_value || known.write.is_some();
        if let Some(at) = found_at.filter(|at| is_complete(&self.keys.all()[*at])) {
            return Ok(at);
        }
        if self.is_given {
            return Err(Error::NotInTransaction { what: given::NOT_GIVEN }.into());
        }
        let store = self.engine.parts();
        let guard = self.worker.reader.pin();
        let found = match &self.pinned {
            Some(pinned) => read::get_at(store, key, At(pinned.revision), self.now, &guard),
            None => read::get_at(store, key, Newest, self.now, &guard),
        };
        let entry = found.map(|found| found.entry());
        drop(guard);
        // After the read: a version that had to go meanwhile must not look like a key that is missing.
        self.pinned.iter().try_for_each(|pinned| pinned.check())?;
        // It may be of a later time than the attempt: a rate limiter would see time run backwards.
        if entry.as_ref().is_some_and(|entry| entry.revision > self.begun.revision()) {
            return Err(Abort::Conflict(Some(key.borrow().into_owned())));
        }
        self.check_work(entry.as_ref().map_or(0, |entry| entry.value.len()))?;
        let at = match found_at {
            Some(at) => {
                self.keys.restore_value(at, entry);
                at
            }
            None => self.keys.add_named(key.borrow().into_owned(), entry),
        };
        self.check_size().map(|()| at)
    }

    /// What an attempt remembers is bounded as a batch is.
    fn check_size(&mut self) -> Result<(), Abort> {
        let (limits, bytes) = (&self.engine.parts().limits, self.keys.bytes());
        if self.pinned.is_none() {
            // A refusal is left to a long attempt, which sees one state.
            let fits = self.keys.named() <= limits.batch_items_max.min(Scope::BRIEF_KEYS_MAX)
                && bytes <= limits.batch_bytes_max.min(Scope::BRIEF_BYTES_MAX);
            return if fits { Ok(()) } else { Err(Abort::NotBrief) };
        }
        limits.check_batch_items(self.keys.named()).and(limits.check_batch_bytes(bytes)).map_err(Error::from)?;
        let (needed, most) = (bytes as u64, self.engine.write_bytes_max());
        if needed > most {
            return Err(Error::NeverFits { needed, most }.into());
        }
        let all_max = most.min(limits.transactions_bytes_max as u64);
        if self.count(bytes) > all_max {
            Err(Error::NotInTransaction { what: NO_ROOM_TOGETHER }.into())
        } else {
            Ok(())
        }
    }

    /// Returns what all attempts remember then, in bytes.
    fn count(&mut self, bytes: usize) -> u64 {
        let change = (bytes as u64).wrapping_sub(std::mem::replace(&mut self.counted, bytes) as u64);
        // Relaxed: a count that stands for nothing else.
        self.engine.parts().attempts_bytes.fetch_add(change, Ordering::Relaxed).wrapping_add(change)
    }

    /// Ends the attempt inside a command. The error only ends that command: `execute` tells the reason.
    fn give_up(&mut self, abort: Abort) -> Error {
        self.abort = Some(abort);
        Error::Abandoned
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.release();
    }
}

/// The keys that a commit locks: all of them, unless a mistake is planted.
fn to_lock<'k>(store: &Store, worker: &mut Worker, known: &'k [Known]) -> Result<Vec<&'k Known>, Error> {
    let is_locked = |known: &&Known| known.write.is_some() || !planted::is(Bug::ReadSetUnlocked);
    for known in known.iter().filter(|known| !is_locked(known)) {
        if read::too_early(store, worker, &known.key) != known.below {
            return Err(Error::Conflict { keys: Vec::new() });
        }
    }
    Ok(known.iter().filter(is_locked).collect())
}

/// What the commit does to one key, under the lock of its home.
fn decide(
    store: &Store,
    reign: u64,
    known: &Known,
    current: &Current<'_>,
    moment: Moment,
) -> Result<Option<Mutation<'static>>, Stop> {
    let read = known.below.as_ref().map(|entry| entry.revision);
    let is_checked = !planted::is(if read.is_some() { Bug::ReadNotChecked } else { Bug::AbsentNotRead });
    // A later reign gives the same revisions to other commits.
    if is_checked && read != current.alive.map(|version| version.revision) || reign != store.sequence.reign() {
        return Err(Error::Conflict { keys: vec![known.key.clone()] }.into());
    }
    Ok(known.write.as_ref().and_then(|write| write.mutation(current.alive, moment)))
}

impl Overlay for Attempt {
    fn moment(&self) -> Moment {
        self.engine.parts().moment(self.now)
    }

    fn revision(&self) -> Revision {
        PENDING
    }

    fn below(&mut self, key: &Key<'_>) -> Result<Option<Entry>, Error> {
        let at = self.know(key).map_err(|abort| self.give_up(abort))?;
        Ok(self.keys.all()[at].below.clone())
    }

    fn own(&self, key: &Key<'_>) -> Option<&Write> {
        self.keys.all()[self.keys.find(key)?].write.as_ref()
    }

    fn put_on_top(&mut self, key: &Key<'_>, write: Write) -> Result<(), Error> {
        let at = self.know(key).map_err(|abort| self.give_up(abort))?;
        // The pinned state still has the value, in case the delete is undone.
        if matches!(write, Write::Delete) && self.pinned.is_some() && !self.is_given {
            self.keys.drop_value(at);
        }
        self.keys.write(at, write);
        self.check_size().map_err(|abort| self.give_up(abort))
    }

    fn tally(&mut self) -> &mut Tally {
        &mut self.tally
    }
}
