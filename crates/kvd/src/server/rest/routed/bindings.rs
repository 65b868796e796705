//! The transactions that were opened on this node: the parts of each, and for a while what its commit came to.
//! What a transaction reads and writes is kept by their leaders.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use kvd_atomic::Parts;
use kvd_types::{Database, Error, Limits, Revision};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::transaction::Mode;
use tokio::time::Instant;

use super::Placed;
use super::sent::SentId;
use crate::server::transactions::{Name, OUTCOME_KEPT};

/// Most bytes of outcomes that are kept; above it the oldest go sooner.
const OUTCOME_BYTES_MAX: usize = 16 << 20;

/// What an outcome takes beside its keys, in bytes.
const OVERHEAD_BYTES: usize = 256;

/// What a commit came to.
pub(super) type Outcome = Result<Revision, Problem>;

/// All of a node.
#[derive(Default)]
pub(in crate::server) struct Bindings(Mutex<Table>);

#[derive(Default)]
struct Table {
    open: HashMap<Name, Binding>,
    outcomes: HashMap<Name, Outcome>,
    /// When each outcome came about, the oldest first.
    ended: VecDeque<(Instant, Name)>,
    outcome_bytes: usize,
}

/// An open transaction.
#[derive(Clone)]
pub(super) struct Binding {
    pub(super) mode: Mode,
    /// The only one that its requests may name; none for any.
    pub(super) database: Option<Database>,
    /// None before its first key.
    pub(super) first: Option<Placed>,
    /// Its name at each partition's leader, which no client learns.
    pub(super) parts: Parts<SentId>,
    /// Its parts are being taken for a commit.
    is_committing: bool,
    /// The batch that is writing to its parts. A commit now would take only some of those writes.
    batch: Option<u64>,
    /// When all its parts were last told that it is in use.
    touched: Instant,
    begun: Instant,
    used: Instant,
}

/// What is left to do for a commit or a rollback.
pub(super) enum Ending {
    /// Nothing.
    Ended(Outcome),
    /// These parts have to do it.
    At(Parts<SentId>),
}

impl Bindings {
    /// Opens one.
    ///
    /// # Errors
    /// As many are open as there may be.
    pub(super) fn begin(
        &self,
        name: Name,
        mode: Mode,
        database: Option<Database>,
        limits: &Limits,
    ) -> Result<(), Error> {
        let (mut table, now) = (self.table(), Instant::now());
        if table.open.len() >= limits.transactions_max {
            table.open.retain(|_, binding| !binding.is_overdue(limits, now));
        }
        if table.open.len() >= limits.transactions_max {
            return Err(Error::TooManyTransactions { max: limits.transactions_max });
        }
        let (first, parts, is_committing, batch) = Default::default();
        table.open.insert(
            name,
            Binding { mode, database, first, parts, is_committing, batch, touched: now, begun: now, used: now },
        );
        Ok(())
    }

    /// A request uses one. A part that was `begun` becomes its own if it may have one there, and has none.
    ///
    /// # Errors
    /// It is not open.
    pub(super) fn used(
        &self,
        name: Name,
        begun: Option<(Placed, SentId)>,
        limits: &Limits,
    ) -> Result<Binding, Problem> {
        let mut table = self.table();
        let binding = table.used(name, limits)?;
        if let Some((placed, id)) = begun.filter(|_| binding.may_grow()) {
            binding.parts.entry(placed.1).or_insert(id);
            binding.first.get_or_insert(placed);
        }
        Ok(binding.clone())
    }

    /// The batch with this number begins to write, or has written to all parts.
    ///
    /// # Errors
    /// It is not open, or another batch is writing.
    pub(super) fn set_writing(
        &self,
        name: Name,
        (batch, is_writing): (u64, bool),
        limits: &Limits,
    ) -> Result<(), Problem> {
        let mut table = self.table();
        let binding = table.used(name, limits)?;
        if binding.batch.is_some_and(|other| other != batch) {
            return Err(Problem::transaction_busy());
        }
        binding.batch = is_writing.then_some(batch);
        Ok(())
    }

    /// Whether its parts must be told now that it is in use. A request reaches only some of them.
    pub(super) fn is_to_touch(&self, name: Name, limits: &Limits) -> bool {
        let (mut table, now) = (self.table(), Instant::now());
        let is_due =
            |one: &&mut Binding| one.parts.len() > 1 && now - one.touched > limits.transaction_idle_timeout / 10;
        table.open.get_mut(&name).filter(is_due).map(|binding| binding.touched = now).is_some()
    }

    /// Begins to end one. One without a key ends here.
    ///
    /// # Errors
    /// It is not open, nor is this a commit that is repeated.
    pub(super) fn end(&self, name: Name, commits: bool, limits: &Limits) -> Result<Ending, Problem> {
        let mut table = self.table();
        if let Some(outcome) = table.outcomes.get(&name).filter(|_| commits) {
            return Ok(Ending::Ended(outcome.clone()));
        }
        let binding = table.used(name, limits)?;
        if commits && binding.batch.is_some() {
            let detail = "a batch of this transaction is under way, or was broken off; wait for its answer, or give the \
                          transaction up";
            return Err(Problem::transaction_busy().with_detail(detail));
        }
        if !binding.parts.is_empty() {
            binding.is_committing = commits && binding.parts.len() > 1;
            return Ok(Ending::At(binding.parts.clone()));
        }
        let outcome = Ok(Revision(0));
        table.ended(name, commits.then(|| outcome.clone()));
        Ok(Ending::Ended(outcome))
    }

    /// One has ended in its partition, by a commit with this outcome or otherwise.
    pub(super) fn ended(&self, name: Name, outcome: Option<Outcome>) {
        self.table().ended(name, outcome);
    }

    /// Forgets those that were left alone or open for too long, and old outcomes. Their partitions do the same.
    pub(in crate::server) fn sweep(&self, limits: &Limits, now: Instant) {
        let mut table = self.table();
        table.open.retain(|_, binding| !binding.is_overdue(limits, now));
        while table.ended.front().is_some_and(|(ended, _)| now.duration_since(*ended) > OUTCOME_KEPT) {
            table.forget_oldest();
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // What is guarded is whole between any two statements.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Binding {
    /// Parts begin at different moments. Only a commit that checks all reads makes one moment of them.
    pub(super) fn may_grow(&self) -> bool {
        self.mode == Mode::ReadWrite || self.parts.is_empty()
    }

    fn is_overdue(&self, limits: &Limits, now: Instant) -> bool {
        now.duration_since(self.used) > limits.transaction_idle_timeout
            || now.duration_since(self.begun) > limits.transaction_age_max
    }
}

impl Table {
    fn used(&mut self, name: Name, limits: &Limits) -> Result<&mut Binding, Problem> {
        let now = Instant::now();
        let binding = self.open.get_mut(&name).filter(|binding| !binding.is_overdue(limits, now));
        let binding = binding.ok_or_else(Problem::transaction_ended)?;
        if binding.is_committing {
            return Err(Problem::transaction_busy());
        }
        binding.used = now;
        Ok(binding)
    }

    fn ended(&mut self, name: Name, outcome: Option<Outcome>) {
        self.open.remove(&name);
        let Some(outcome) = outcome.filter(|_| !self.outcomes.contains_key(&name)) else { return };
        self.outcome_bytes += bytes_of(&outcome);
        self.outcomes.insert(name, outcome);
        self.ended.push_back((Instant::now(), name));
        while self.outcome_bytes > OUTCOME_BYTES_MAX && self.ended.len() > 1 {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let oldest = self.ended.pop_front().and_then(|(_, name)| self.outcomes.remove(&name));
        self.outcome_bytes -= oldest.as_ref().map_or(0, bytes_of);
    }
}

fn bytes_of(outcome: &Outcome) -> usize {
    let errors = outcome.as_ref().err().map_or(&[][..], Problem::errors);
    OVERHEAD_BYTES
        + errors.iter().map(|item| size_of_val(item) + item.key.as_ref().map_or(0, |key| key.len())).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use kvd_wire::rest::transaction::TransactionId;

    use super::*;
    use crate::server::door::Owner;

    #[test]
    fn no_commit_comes_between_the_writes_of_a_batch() {
        let (bindings, limits) = (Bindings::default(), Limits::DEFAULT);
        let name = Name { id: TransactionId(1), owner: Owner::default() };
        bindings.begin(name, Mode::ReadWrite, None, &limits).unwrap();
        bindings.set_writing(name, (7, true), &limits).unwrap();
        assert!(bindings.end(name, true, &limits).is_err() && bindings.set_writing(name, (8, false), &limits).is_err());
        bindings.set_writing(name, (7, false), &limits).unwrap();
        assert!(bindings.end(name, true, &limits).is_ok());
    }

    #[test]
    fn open_transactions_and_outcomes_are_bounded_and_forgotten() {
        let (bindings, limits) = (Bindings::default(), Limits { transactions_max: 1, ..Limits::DEFAULT });
        let name = |number| Name { id: TransactionId(number), owner: Owner::default() };
        let begin = |number| bindings.begin(name(number), Mode::ReadWrite, None, &limits);
        let commits = |number| bindings.end(name(number), true, &limits).is_ok();
        begin(0).unwrap();
        assert_eq!(begin(1), Err(Error::TooManyTransactions { max: 1 }));
        bindings.sweep(&limits, Instant::now() + 2 * limits.transaction_idle_timeout);
        assert!(!commits(0), "it was left alone");

        let last = (OUTCOME_BYTES_MAX / OVERHEAD_BYTES + 1) as u128;
        assert!((1..=last).all(|number| begin(number).is_ok() && commits(number)));
        assert_eq!([1, 2, last].map(commits), [false, true, true], "the oldest outcome has made room");
        bindings.sweep(&limits, Instant::now() + 2 * OUTCOME_KEPT);
        assert!(!commits(last));
    }
}
