//! The transactions that clients hold open from request to request: their names, who is using one, when one ends by itself, and
//! for a while what a commit came to. Locked only for requests that name a transaction, and only to look one up or put it back:
//! while a request uses one, it belongs to that request. What happens in it is the engine's.
//!
//! ```text
//!  begin --> idle --lease--> busy --commit--> ended: its outcome is kept for a minute
//!             ^ |               |
//!             | |<---put back---'
//!             | '--> left alone or open for too long, rolled back: forgotten
//! ```

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvd_engine::{Buffers, Engine, Position, Update, View, Worker};
use kvd_types::{Check, Command, Database, Error, Limit, LimitExceeded, Limits, Reply, Revision, Transaction};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::transaction::{Mode, TransactionId};
use tokio::sync::Notify;

use super::body::Counted;
use super::door::Owner;
use super::export::Exporter;

/// How long a commit that is repeated gets the answer of the first.
pub(super) const OUTCOME_KEPT: Duration = Duration::from_secs(60);

/// Most bytes of outcomes that are kept; above it the oldest go sooner. A quarter of a million commits a minute fit.
const OUTCOME_BYTES_MAX: usize = 64 << 20;

/// Of the memory limit, the part that they may take at most.
const OUTCOME_SHARE: usize = 16;

/// What an entry of a table takes beside its keys, in bytes: for the bounds.
const OVERHEAD_BYTES: usize = 256;

/// All open transactions of a server.
pub(super) struct Transactions {
    table: Mutex<Table>,
    /// The last open one has ended.
    none_open: Notify,
    bytes_max: usize,
    /// Follows the limit on memory.
    outcome_bytes_max: AtomicUsize,
    /// Where outcomes are counted. What open ones remember is counted by the engine.
    buffers: Buffers,
    idle_timeout: Duration,
    age_max: Duration,
}

/// What a transaction is found by: to any other client than the one that has opened it, it is not there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Name {
    pub(super) id: TransactionId,
    pub(super) owner: Owner,
}

#[derive(Default)]
struct Table {
    open: HashMap<Name, Slot>,
    /// What all open ones remember together.
    bytes: usize,
    outcomes: HashMap<Name, Kept>,
    /// When each outcome came about, the oldest first.
    ended: VecDeque<(Instant, Name)>,
    outcome_bytes: usize,
}

enum Slot {
    Idle {
        open: Open,
        since: Instant,
    },
    /// A request has it.
    Busy,
}

struct Open {
    kind: Kind,
    /// The only database that its requests may name; none for any.
    database: Option<Database>,
    begun: Instant,
    /// What it remembers, in bytes.
    bytes: usize,
    /// Of a partition's part in an export. That takes as long as its client reads, so it has no greatest age.
    exporter: Option<Box<Exporter>>,
}

enum Kind {
    ReadOnly(View),
    ReadWrite(Update),
}

/// A transaction that was begun.
pub(super) struct Begun {
    pub(super) name: Name,
    pub(super) revision: Revision,
    /// What the answer waits for.
    pub(super) position: Position,
}

/// What a commit came to.
pub(super) struct Outcome {
    pub(super) result: Result<Revision, Error>,
    /// What the answer waits for.
    pub(super) position: Position,
}

/// An outcome, as long as it is kept.
struct Kept {
    outcome: Arc<Outcome>,
    _counted: Counted,
}

/// A transaction that is to be committed.
pub(super) enum Committing {
    /// Not yet.
    Leased(Box<Lease>),
    /// It was, and the answer may not have arrived.
    Ended(Arc<Outcome>),
}

/// An open transaction, for one request alone. Put back when dropped.
pub(super) struct Lease {
    transactions: Arc<Transactions>,
    name: Name,
    /// None once it has ended.
    open: Option<Open>,
    /// What it remembers, in bytes, with what the request may add.
    bytes: usize,
}

fn outcome_bytes_max(memory_bytes_max: Option<usize>) -> usize {
    memory_bytes_max.map_or(OUTCOME_BYTES_MAX, |max| OUTCOME_BYTES_MAX.min(max / OUTCOME_SHARE))
}

impl Transactions {
    /// `memory_bytes_max`: the store's limit, if it has one.
    pub(super) fn new(limits: &Limits, memory_bytes_max: Option<usize>, buffers: Buffers) -> Transactions {
        Transactions {
            table: Mutex::default(),
            none_open: Notify::new(),
            bytes_max: limits.transactions_bytes_max,
            outcome_bytes_max: AtomicUsize::new(outcome_bytes_max(memory_bytes_max)),
            buffers,
            idle_timeout: limits.transaction_idle_timeout,
            age_max: limits.transaction_age_max,
        }
    }

    /// The store has another limit from now on.
    pub(super) fn set_memory_bytes_max(&self, bytes: Option<usize>) {
        self.outcome_bytes_max.store(outcome_bytes_max(bytes), Ordering::Relaxed); // no partner: it stands for itself alone
    }

    /// How many are open.
    pub(super) fn open(&self) -> usize {
        self.table().open.len()
    }

    /// Opens one.
    ///
    /// # Errors
    /// As many are open as there may be; the store is closed.
    pub(super) fn begin(
        &self,
        engine: &Engine,
        mode: Mode,
        database: Option<Database>,
        owner: Owner,
    ) -> Result<Begun, Error> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("the system gave random numbers when the server started");
        let name = Name { id: TransactionId(u128::from_be_bytes(bytes)), owner };
        let begin = || match mode {
            Mode::ReadOnly => engine.view().map(|view| (view.revision(), Position::NONE, Kind::ReadOnly(view))),
            Mode::ReadWrite => {
                engine.update().map(|update| (update.revision(), update.position(), Kind::ReadWrite(update)))
            }
        };
        let begun = begin().or_else(|error| match error {
            Error::TooManyTransactions { .. } => {
                // Some may have ended that nobody has looked at since.
                self.sweep(Instant::now());
                begin()
            }
            other => Err(other),
        });
        let (revision, position, kind) = begun?;
        let now = Instant::now();
        let open = Open { kind, database, begun: now, bytes: OVERHEAD_BYTES, exporter: None };
        let mut table = self.table();
        table.bytes += open.bytes;
        table.open.insert(name, Slot::Idle { open, since: now });
        Ok(Begun { name, revision, position })
    }

    /// Takes one for a request, which may add `bytes` to what it remembers.
    ///
    /// # Errors
    /// 410 when there is no such one, 409 when another request has it, 429 when all together remember too much.
    pub(super) fn lease(self: &Arc<Self>, name: Name, bytes: usize) -> Result<Lease, Problem> {
        self.lease_from(&mut self.table(), name, bytes)
    }

    fn lease_from(self: &Arc<Self>, table: &mut Table, name: Name, bytes: usize) -> Result<Lease, Problem> {
        let mut open = self.take(table, name)?;
        if matches!(open.kind, Kind::ReadWrite(_)) {
            // What asks for nothing is always let through: a commit gives memory back.
            if bytes > 0 && table.bytes + bytes > self.bytes_max {
                let actual = Some((table.bytes + bytes) as u64);
                table.open.insert(name, Slot::Idle { open, since: Instant::now() });
                let (limit, max) = (Limit::TransactionsBytes, self.bytes_max as u64);
                return Err(Problem::transactions_full(LimitExceeded { limit, max, actual, item: None }));
            }
            table.bytes += bytes;
            open.bytes += bytes;
        }
        let bytes = open.bytes;
        Ok(Lease { transactions: Arc::clone(self), name, open: Some(open), bytes })
    }

    /// Takes one to be committed, or tells what its commit came to.
    ///
    /// # Errors
    /// As `lease`.
    pub(super) fn commit(self: &Arc<Self>, name: Name) -> Result<Committing, Problem> {
        let mut table = self.table();
        match table.outcomes.get(&name) {
            Some(kept) => Ok(Committing::Ended(Arc::clone(&kept.outcome))),
            None => self.lease_from(&mut table, name, 0).map(Box::new).map(Committing::Leased),
        }
    }

    /// Gives one up.
    ///
    /// # Errors
    /// As `lease`.
    pub(super) fn roll_back(self: &Arc<Self>, name: Name) -> Result<(), Problem> {
        self.lease(name, 0).map(Lease::end)
    }

    /// It is not left alone, although no request uses it.
    pub(super) fn touch(&self, name: Name) {
        if let Some(Slot::Idle { since, .. }) = self.table().open.get_mut(&name) {
            *since = Instant::now();
        }
    }

    /// Ends those that were left alone or open for too long, and forgets old outcomes.
    pub(super) fn sweep(&self, now: Instant) {
        let mut table = self.table();
        let overdue = table.open.extract_if(|_, slot| match slot {
            Slot::Idle { open, since } => self.is_overdue(open, *since, now),
            Slot::Busy => false,
        });
        // Dropped without the lock: each gives its read point up.
        let overdue: Vec<Slot> = overdue.map(|(_, slot)| slot).collect();
        table.bytes -= overdue.iter().map(Slot::bytes).sum::<usize>();
        while table.ended.front().is_some_and(|(ended, _)| now.duration_since(*ended) > OUTCOME_KEPT) {
            table.forget_oldest();
        }
        self.tell_if_none(&table);
        drop(table);
        drop(overdue);
    }

    /// Waits until none is open.
    pub(super) async fn are_ended(&self) {
        let none_open = self.none_open.notified();
        if self.open() > 0 {
            none_open.await;
        }
    }

    fn tell_if_none(&self, table: &Table) {
        if table.open.is_empty() {
            self.none_open.notify_waiters();
        }
    }

    /// Takes one out of the table for as long as a request needs it.
    fn take(&self, table: &mut Table, name: Name) -> Result<Open, Problem> {
        let slot = table.open.get_mut(&name).ok_or_else(Problem::transaction_ended)?;
        match std::mem::replace(slot, Slot::Busy) {
            Slot::Busy => Err(Problem::transaction_busy()),
            Slot::Idle { open, since } if self.is_overdue(&open, since, Instant::now()) => {
                table.open.remove(&name);
                table.bytes -= open.bytes;
                Err(Problem::transaction_ended())
            }
            Slot::Idle { open, .. } => Ok(open),
        }
    }

    fn is_overdue(&self, open: &Open, since: Instant, now: Instant) -> bool {
        now.duration_since(since) > self.idle_timeout
            || open.exporter.is_none() && now.duration_since(open.begun) > self.age_max
    }

    /// Keeps an outcome for a client that asks again; the newest always.
    fn remember(&self, name: Name, outcome: Arc<Outcome>) {
        let bytes_max = self.outcome_bytes_max.load(Ordering::Relaxed); // no partner, as above
        let mut table = self.table();
        table.outcome_bytes += outcome.bytes();
        let counted = Counted::new(&self.buffers, outcome.bytes());
        table.outcomes.insert(name, Kept { outcome, _counted: counted });
        table.ended.push_back((Instant::now(), name));
        while table.outcome_bytes > bytes_max && table.ended.len() > 1 {
            table.forget_oldest();
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // What is guarded is whole between any two statements.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn forget_oldest(&mut self) {
        let oldest = self.ended.pop_front().and_then(|(_, name)| self.outcomes.remove(&name));
        self.outcome_bytes -= oldest.map_or(0, |kept| kept.outcome.bytes());
    }
}

impl Slot {
    fn bytes(&self) -> usize {
        match self {
            Slot::Idle { open, .. } => open.bytes,
            Slot::Busy => 0,
        }
    }
}

impl Outcome {
    fn bytes(&self) -> usize {
        let keys = match &self.result {
            Err(Error::Conflict { keys }) => keys.iter().map(|key| key.len() + size_of_val(key)).sum(),
            _ => 0,
        };
        OVERHEAD_BYTES + keys
    }
}

impl Lease {
    /// What the transaction remembers, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The database that the transaction was opened for, if any.
    pub(super) fn database(&self) -> Option<Database> {
        self.open.as_ref().and_then(|open| open.database)
    }

    /// The export that the transaction was opened for, if any.
    pub(super) fn exporter(&mut self) -> &mut Option<Box<Exporter>> {
        &mut self.open.as_mut().expect("a lease that was not ended").exporter
    }

    /// Carries out one command.
    ///
    /// # Errors
    /// The engine's refusal; nothing of the command has happened, and the transaction goes on.
    pub(super) fn execute(
        &mut self,
        engine: &Engine,
        worker: &mut Worker,
        command: &Command<'_>,
    ) -> Result<Reply, Error> {
        let open = self.open.as_mut().expect("a lease that was not ended");
        let Command::Transaction(Transaction { commands, .. }) = command else {
            return open.kind.execute(engine, worker, command);
        };
        // A write and the read that its answer shows: nobody comes between, and the read changes nothing.
        let mut replies = Vec::with_capacity(commands.len());
        for (index, command) in commands.iter().enumerate() {
            let reply = open.kind.execute(engine, worker, command);
            replies.push(Ok(reply.map_err(|error| Error::OperationFailed { index, error: Box::new(error) })?));
        }
        Ok(Reply::Transaction { revision: open.kind.revision(), failed_checks: Vec::new(), replies })
    }

    /// Commits, and keeps the outcome for a client that asks again.
    pub(super) fn commit(mut self, engine: &Engine, worker: &mut Worker) -> Arc<Outcome> {
        let open = self.open.take().expect("a lease that was not ended");
        let (result, position) = match open.kind {
            Kind::ReadOnly(view) => (Ok(view.revision()), Position::NONE),
            Kind::ReadWrite(update) => {
                let result = update.commit(engine, worker);
                (result, worker.position())
            }
        };
        let outcome = Arc::new(Outcome { result, position });
        // Before the lease is dropped: who asks meanwhile finds the transaction busy, or this.
        self.transactions.remember(self.name, Arc::clone(&outcome));
        outcome
    }

    /// Ends it. Returns what its commit would check and write.
    ///
    /// # Errors
    /// Its state is no longer kept.
    pub(super) fn into_parts(mut self) -> Result<(Vec<Check<'static>>, Vec<Command<'static>>), Error> {
        match self.open.take().expect("a lease that was not ended").kind {
            Kind::ReadOnly(_) => Ok(Default::default()),
            Kind::ReadWrite(update) => update.into_parts(),
        }
    }

    /// Ends it; nothing of it happens.
    pub(super) fn end(mut self) {
        // Its read point is given up without the lock.
        drop(self.open.take());
    }
}

impl Kind {
    fn execute(&mut self, engine: &Engine, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
        match self {
            Kind::ReadOnly(view) => view.execute(engine, worker, command),
            Kind::ReadWrite(update) => update.execute(engine, worker, command),
        }
    }

    fn revision(&self) -> Revision {
        match self {
            Kind::ReadOnly(view) => view.revision(),
            Kind::ReadWrite(update) => update.revision(),
        }
    }

    /// What it remembers, in bytes.
    fn bytes(&self) -> usize {
        match self {
            Kind::ReadOnly(_) => OVERHEAD_BYTES,
            Kind::ReadWrite(update) => OVERHEAD_BYTES + update.bytes() + update.keys() * OVERHEAD_BYTES,
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut table = self.transactions.table();
        match self.open.take() {
            Some(open) => {
                // What was made room for may be more or less than is remembered in the end.
                let bytes = open.kind.bytes();
                table.bytes = table.bytes - self.bytes + bytes;
                table.open.insert(self.name, Slot::Idle { open: Open { bytes, ..open }, since: Instant::now() });
            }
            None => {
                table.open.remove(&self.name);
                table.bytes -= self.bytes;
                self.transactions.tell_if_none(&table);
            }
        }
    }
}

/// What a command may add to what its transaction remembers, in bytes: its keys, and the values it brings.
pub(super) fn remembered_bytes(command: &Command<'_>) -> usize {
    match command {
        Command::MultiGet { keys, .. } => keys.iter().map(|key| key.len() + OVERHEAD_BYTES).sum(),
        Command::Set(set) => set.key.len() + set.value.len() + OVERHEAD_BYTES,
        Command::MultiSet { sets } => sets.iter().map(|set| set.key.len() + set.value.len() + OVERHEAD_BYTES).sum(),
        Command::MultiDelete { deletes, .. } => deletes.iter().map(|delete| delete.key.len() + OVERHEAD_BYTES).sum(),
        Command::Transaction(Transaction { commands, .. }) => commands.iter().map(remembered_bytes).sum(),
        other => other.single_key().map_or(0, |key| key.len() + OVERHEAD_BYTES),
    }
}

#[cfg(test)]
mod tests;
