//! The table of interactive transactions, which stay open across requests. It tracks their IDs, owners and timeouts,
//! and briefly retains commit outcomes. The table is only locked to take a transaction out or put it back, and a
//! request has exclusive use of it in between.
//!
//! ```text
//!  begin --> idle --lease--> busy --commit--> ended: its outcome is kept for a minute
//!             ^ |               |
//!             | |<---put back---'
//!             | '--> timed out or rolled back: removed
//! ```

pub(crate) mod outcomes;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kvd_engine::{Buffers, Engine, Position, Update, View, Worker};
use kvd_rest::database;
use kvd_rest::transaction::{Mode, TransactionId};
use kvd_types::{Check, Command, Database, Error, Limit, LimitExceeded, Limits, Reply, Revision, Transaction};
use tokio::sync::Notify;
use tracing::warn;

use self::outcomes::Outcomes;
use super::export::Exporter;
use crate::auth::authorize::Owner;
use crate::budget::STALLED_TIMEOUT;
use crate::budget::account::{Account, Charge};
use crate::budget::{CLIENTS, TRANSACTIONS};
use crate::error::StoreError;
use crate::util::locked;

/// The memory limit for retained outcomes, beyond which the oldest are dropped early. It fits about 250,000 commits per
/// minute.
const OUTCOME_BYTES_MAX: usize = 64 << 20;

/// The estimated overhead of a table entry, excluding its keys.
pub(crate) const OVERHEAD_BYTES: usize = 256;

/// All open transactions of a server.
pub struct Transactions {
    table: Mutex<Table>,
    /// Notified when the last open transaction ends.
    none_open: Notify,
    bytes_max: usize,
    idle_timeout: Duration,
    age_max: Duration,
}

/// The key of a transaction. It includes the owner, so that other clients cannot find the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TransactionKey {
    pub id: TransactionId,
    pub owner: Owner,
}

struct Table {
    open: HashMap<TransactionKey, Slot>,
    /// The total memory used by open transactions.
    bytes: usize,
    outcomes: Outcomes<Arc<Outcome>>,
}

#[expect(clippy::large_enum_variant, reason = "a slot is idle most of the time, so boxing would save nothing")]
enum Slot {
    Idle {
        open: Open,
        since: Instant,
    },
    /// A request is using the transaction.
    Busy,
}

struct Open {
    kind: Kind,
    /// The only database that the transaction may access. `None` allows all.
    database: Option<Database>,
    started: Instant,
    /// The transaction's memory usage.
    bytes: usize,
    /// The charge for `bytes`.
    charge: Charge,
    /// Each [`Reservation`] holds a clone of this value.
    reservations: Arc<()>,
    /// Each [`Arrival`] holds a clone of this value.
    arrivals: Arc<()>,
    /// Set if the transaction exports a partition. An export lasts as long as its client reads, so the maximum age does
    /// not apply.
    exporter: Option<Box<Exporter>>,
}

enum Kind {
    ReadOnly(View),
    ReadWrite(Update),
}

/// A newly opened transaction.
pub struct Begun {
    pub name: TransactionKey,
    pub revision: Revision,
    /// The position that must be reached before the response is sent.
    pub position: Position,
}

/// The outcome of a commit.
pub struct Outcome {
    pub result: Result<Revision, Error>,
    /// The position that must be reached before the response is sent.
    pub position: Position,
}

/// The state of a transaction that a client asks to commit.
pub enum Committing {
    /// The transaction is still open.
    Leased(Box<Lease>),
    /// The transaction was already committed, but the client may have missed the response.
    Ended(Arc<Outcome>),
}

/// A request whose body may still wait for memory. While it exists, the idle timeout does not end its transaction. The
/// transaction can still be rolled back for its memory, because the requests that delay the body may need that memory.
pub struct Arrival {
    _counted: Arc<()>,
}

/// The memory by which a request may grow its transaction. While it exists, the transaction does not count as idle.
pub struct Reservation {
    charge: Charge,
    _counted: Arc<()>,
}

impl Reservation {
    /// Returns the transaction's account.
    pub fn account(&self) -> &Arc<Account> {
        self.charge.account()
    }
}

/// A request's exclusive use of an open transaction. Dropping the lease puts the transaction back.
pub struct Lease {
    transactions: Arc<Transactions>,
    name: TransactionKey,
    open: Option<Open>,
    /// The transaction's memory usage, including the reservation for this request.
    bytes: usize,
}

pub(crate) fn random_transaction_id() -> TransactionId {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the random source worked at startup");
    TransactionId(u128::from_be_bytes(bytes))
}

impl Transactions {
    pub fn new(limits: &Limits, memory_bytes_max: Option<usize>, buffers: Buffers) -> Transactions {
        let outcomes = Outcomes::new(buffers, OUTCOME_BYTES_MAX, memory_bytes_max);
        Transactions {
            table: Mutex::new(Table { open: HashMap::new(), bytes: 0, outcomes }),
            none_open: Notify::new(),
            bytes_max: limits.transactions_bytes_max,
            idle_timeout: limits.transaction_idle_timeout,
            age_max: limits.transaction_age_max,
        }
    }

    /// Applies a new memory limit to the retained outcomes.
    pub fn set_memory_bytes_max(&self, bytes: Option<usize>) {
        locked(&self.table).outcomes.memory_bytes_max = bytes;
    }

    pub fn open(&self) -> usize {
        locked(&self.table).open.len()
    }

    /// Opens a transaction. Fails if too many are open or the store is closed.
    pub fn begin(&self, engine: &Engine, mode: Mode, database: Option<Database>, owner: Owner) -> Result<Begun, Error> {
        let name = TransactionKey { id: random_transaction_id(), owner };
        let begin = || match mode {
            Mode::ReadOnly => engine.view().map(|view| (view.revision(), Position::NONE, Kind::ReadOnly(view))),
            Mode::ReadWrite => {
                engine.update().map(|update| (update.revision(), update.position(), Kind::ReadWrite(update)))
            }
        };
        let started = begin().or_else(|error| match error {
            Error::TooManyTransactions { .. } => {
                // Some transactions may have timed out since the last sweep.
                self.sweep(Instant::now());
                begin()
            }
            other => Err(other),
        });
        let (revision, position, kind) = started?;

        let now = Instant::now();
        let open = Open {
            kind,
            database,
            started: now,
            bytes: OVERHEAD_BYTES,
            charge: Account::new(&TRANSACTIONS, None).charge(),
            reservations: Arc::default(),
            arrivals: Arc::default(),
            exporter: None,
        };

        let mut table = locked(&self.table);
        table.bytes += open.bytes;
        table.open.insert(name, Slot::Idle { open, since: now });
        Ok(Begun { name, revision, position })
    }

    /// Notes that a request has begun to arrive. Returns `None` if the transaction is busy, has timed out or has ended.
    pub(crate) fn note_arrival(&self, name: TransactionKey) -> Option<Arrival> {
        match locked(&self.table).open.get(&name) {
            Some(Slot::Idle { open, since }) if !self.is_overdue(open, *since, Instant::now()) => {
                Some(Arrival { _counted: Arc::clone(&open.arrivals) })
            }
            _ => None,
        }
    }

    /// Returns an empty reservation, unless the transaction is read-only, busy or has ended.
    pub(crate) fn attend(&self, name: TransactionKey) -> Option<Reservation> {
        match locked(&self.table).open.get(&name) {
            Some(Slot::Idle { open: open @ Open { kind: Kind::ReadWrite(_), .. }, .. }) => Some(Reservation {
                charge: open.charge.account().charge_for_work(),
                _counted: Arc::clone(&open.reservations),
            }),
            _ => None,
        }
    }

    /// Waits until a read-write transaction may grow by a request's commands. Keep the result until the request's lease has
    /// ended.
    ///
    /// `may_wait_again` is for a read that claims its response afterwards, and keeps its read set while it waits. Such read sets
    /// must leave room for the responses, or only the borrower could finish.
    pub(crate) async fn reserve(
        &self,
        name: TransactionKey,
        commands: &[Command<'_>],
        may_wait_again: bool,
    ) -> Result<Option<Reservation>, StoreError> {
        let Some(mut reservation) = self.attend(name) else { return Ok(None) };
        let held_bytes = reservation.account().held_bytes();
        if may_wait_again {
            reservation.charge = reservation.account().charge_for_data();
        }

        // Many small requests add up, so the whole transaction decides whether this one is small.
        let bytes: usize = commands.iter().map(remembered_bytes).sum();
        let is_small = held_bytes + bytes <= TRANSACTIONS.turn_bytes();
        if !is_small {
            reservation.charge.reserve(bytes.max(TRANSACTIONS.turn_bytes() + 1)).await?;
        }
        Ok(Some(reservation))
    }

    /// Leases a transaction to a request, and reserves memory for the request's commands. Fails if the transaction does not
    /// exist or is busy, if open transactions use too much memory, or if a command uses the wrong database.
    pub fn lease(self: &Arc<Self>, name: TransactionKey, commands: &[Command<'_>]) -> Result<Lease, StoreError> {
        let bytes = commands.iter().map(remembered_bytes).sum();
        let lease = self.lease_from(&mut locked(&self.table), name, bytes)?;

        let mut used = commands.iter().flat_map(|command| database::of_command(command).iter());
        if let Some(bound) = lease.open.as_ref().and_then(|open| open.database)
            && let Some(other) = used.find(|database| *database != bound)
        {
            return Err(StoreError::OtherDatabase(bound, other));
        }
        Ok(lease)
    }

    fn lease_from(
        self: &Arc<Self>,
        table: &mut Table,
        name: TransactionKey,
        bytes: usize,
    ) -> Result<Lease, StoreError> {
        let mut open = self.take(table, name)?;
        if matches!(open.kind, Kind::ReadWrite(_)) {
            // Always allow a request that needs no memory, because a commit frees memory.
            if bytes > 0 && table.bytes + bytes > self.bytes_max {
                let actual = Some((table.bytes + bytes) as u64);
                table.open.insert(name, Slot::Idle { open, since: Instant::now() });
                let limit = Limit::TransactionsBytes;
                let max = self.bytes_max as u64;
                return Err(StoreError::TransactionsFull(LimitExceeded { limit, max, actual, item: None }));
            }
            table.bytes += bytes;
            open.bytes += bytes;
        }

        let bytes = open.bytes;
        Ok(Lease { transactions: Arc::clone(self), name, open: Some(open), bytes })
    }

    /// Leases a transaction for committing, or returns the outcome of its earlier commit.
    pub fn commit(self: &Arc<Self>, name: TransactionKey) -> Result<Committing, StoreError> {
        let mut table = locked(&self.table);
        match table.outcomes.get(name) {
            Some(outcome) => Ok(Committing::Ended(outcome)),
            None => self.lease_from(&mut table, name, 0).map(Box::new).map(Committing::Leased),
        }
    }

    pub fn roll_back(self: &Arc<Self>, name: TransactionKey) -> Result<(), StoreError> {
        self.lease(name, &[]).map(Lease::end)
    }

    /// Resets a transaction's idle timeout.
    pub(crate) fn touch(&self, name: TransactionKey) {
        if let Some(Slot::Idle { since, .. }) = locked(&self.table).open.get_mut(&name) {
            *since = Instant::now();
        }
    }

    /// Rolls back transactions that are idle, too old or hold memory that others need, and drops expired outcomes.
    pub fn sweep(&self, now: Instant) {
        let mut table = locked(&self.table);
        let overdue = table.open.extract_if(|_, slot| match slot {
            Slot::Idle { open, since } => self.is_overdue(open, *since, now) || open.is_stalled(*since, now),
            Slot::Busy => false,
        });
        // Drop these after unlocking, because each one releases its read snapshot in the engine.
        let overdue: Vec<Slot> = overdue.map(|(_, slot)| slot).collect();
        table.bytes -= overdue.iter().map(Slot::bytes).sum::<usize>();
        table.outcomes.remove_expired(now);

        self.notify_if_empty(&table);
        drop(table);
        drop(overdue);
    }

    /// Waits until no transaction is open.
    pub(crate) async fn wait_until_none_open(&self) {
        let none_open = self.none_open.notified();
        if self.open() > 0 {
            none_open.await;
        }
    }

    fn notify_if_empty(&self, table: &Table) {
        if table.open.is_empty() {
            self.none_open.notify_waiters();
        }
    }

    /// Takes a transaction out of the table and marks its slot as busy.
    fn take(&self, table: &mut Table, name: TransactionKey) -> Result<Open, StoreError> {
        let slot = table.open.get_mut(&name).ok_or(StoreError::TransactionEnded)?;
        match std::mem::replace(slot, Slot::Busy) {
            Slot::Busy => Err(StoreError::TransactionBusy),
            Slot::Idle { open, since } if self.is_overdue(&open, since, Instant::now()) => {
                table.open.remove(&name);
                table.bytes -= open.bytes;
                Err(StoreError::TransactionEnded)
            }
            Slot::Idle { open, .. } => Ok(open),
        }
    }

    fn is_overdue(&self, open: &Open, since: Instant, now: Instant) -> bool {
        let has_request = open.is_awaited() || Arc::strong_count(&open.arrivals) > 1;
        now.duration_since(since) > self.idle_timeout && !has_request
            || open.exporter.is_none() && now.duration_since(open.started) > self.age_max
    }
}

impl Open {
    /// Returns whether a request for this transaction is waiting for memory, or is about to run.
    fn is_awaited(&self) -> bool {
        Arc::strong_count(&self.reservations) > 1
    }

    /// Returns whether the transaction must be rolled back for the sake of others, and logs that.
    fn is_stalled(&self, since: Instant, now: Instant) -> bool {
        let is_idle = now.duration_since(since) > STALLED_TIMEOUT && !self.is_awaited();
        let is_stalled = is_idle && self.charge.bytes() > 0 && self.charge.account().blocks_others();
        if is_stalled {
            warn!(bytes = self.bytes, "rolled back an idle transaction, because others are waiting for its memory");
            CLIENTS.count_closed_client();
        }
        is_stalled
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
    fn key_bytes(&self) -> usize {
        match &self.result {
            Err(Error::Conflict { keys }) => keys.iter().map(|key| key.len() + size_of_val(key)).sum(),
            _ => 0,
        }
    }
}

impl Lease {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn exporter(&mut self) -> &mut Option<Box<Exporter>> {
        &mut self.open.as_mut().expect("the lease is still active").exporter
    }

    /// Executes one command. If it fails, it has no effect and the transaction stays open.
    pub fn execute(&mut self, engine: &Engine, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
        let open = self.open.as_mut().expect("the lease is still active");
        let Command::Transaction(Transaction { commands, .. }) = command else {
            return open.kind.execute(engine, worker, command);
        };

        // This is a write followed by a read for its response. The pair is atomic, because the lease is exclusive and
        // the read changes nothing.
        let mut replies = Vec::with_capacity(commands.len());
        for (index, command) in commands.iter().enumerate() {
            let reply = open.kind.execute(engine, worker, command);
            replies.push(Ok(reply.map_err(|error| match error {
                Error::Deferred(_) if index == 0 => error,
                error => Error::OperationFailed { index, error: Box::new(error) },
            })?));
        }
        Ok(Reply::Transaction { revision: open.kind.revision(), failed_checks: Vec::new(), replies })
    }

    /// Returns a function that commits the transaction, and retains the outcome for a client that retries. The function fails
    /// only with [`Error::Deferred`], and can then be called again.
    pub fn into_commit(mut self) -> impl FnMut(&Engine, &mut Worker) -> Result<Arc<Outcome>, Error> + Send {
        let Open { kind, charge, .. } = self.open.take().expect("the lease is still active");
        let revision = kind.revision();
        let update = match kind {
            Kind::ReadOnly(_) => None,
            Kind::ReadWrite(update) => Some(update.finish()),
        };

        move |engine, worker| {
            let _charge = &charge;
            let outcome = match update.as_ref().map(|update| update.commit(engine, worker)) {
                None => Outcome { result: Ok(revision), position: Position::NONE },
                Some(Err(error @ Error::Deferred(_))) => return Err(error),
                Some(result) => Outcome { result, position: worker.position() },
            };
            Ok(self.remember(outcome))
        }
    }

    /// Stores the outcome before the lease is dropped, so that a concurrent retry finds either a busy transaction or the outcome.
    fn remember(&self, outcome: Outcome) -> Arc<Outcome> {
        let outcome = Arc::new(outcome);
        locked(&self.transactions.table).outcomes.insert(self.name, Arc::clone(&outcome), outcome.key_bytes());
        outcome
    }

    /// Ends the transaction and returns the checks and writes of its commit. Fails if its snapshot was discarded.
    pub fn into_parts(mut self) -> Result<(Vec<Check<'static>>, Vec<Command<'static>>), Error> {
        match self.open.take().expect("the lease is still active").kind {
            Kind::ReadOnly(_) => Ok(Default::default()),
            Kind::ReadWrite(update) => update.into_parts(),
        }
    }

    /// Rolls the transaction back.
    pub fn end(mut self) {
        // Release the read snapshot without holding the table's lock.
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

    /// Returns the transaction's memory usage.
    fn bytes(&self) -> usize {
        match self {
            Kind::ReadOnly(_) => OVERHEAD_BYTES,
            Kind::ReadWrite(update) => OVERHEAD_BYTES + update.bytes() + update.keys() * OVERHEAD_BYTES,
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut table = locked(&self.transactions.table);
        match self.open.take() {
            Some(mut open) => {
                // Replace the reservation with the actual usage, which may be larger or smaller.
                let bytes = open.kind.bytes();
                open.charge.set(bytes);
                table.bytes = table.bytes - self.bytes + bytes;
                table.open.insert(self.name, Slot::Idle { open: Open { bytes, ..open }, since: Instant::now() });
            }
            None => {
                table.open.remove(&self.name);
                table.bytes -= self.bytes;
                self.transactions.notify_if_empty(&table);
            }
        }
    }
}

/// Estimates the memory that a command adds to its transaction: its keys and the values that it writes.
fn remembered_bytes(command: &Command<'_>) -> usize {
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
