//! The transactions that were opened on this node: the partition that each is bound to, and for a while what its commit came to.
//! What a transaction reads and writes is kept by that partition's leader.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use kvd_types::{Database, Error, Limits, Revision};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::transaction::{Mode, TransactionId};
use tokio::time::Instant;

use super::Placed;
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
    pub(super) bound: Option<Bound>,
    begun: Instant,
    used: Instant,
}

/// Where a transaction is.
#[derive(Clone)]
pub(super) struct Bound {
    pub(super) first: Placed,
    /// Its name at the partition's leader, which no client learns.
    pub(super) id: TransactionId,
}

/// What is left to do for a commit or a rollback.
pub(super) enum Ending {
    /// Nothing.
    Ended(Outcome),
    /// The partition has to do it.
    At(Bound),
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
        table.open.insert(name, Binding { mode, database, bound: None, begun: now, used: now });
        Ok(())
    }

    /// A request uses one. `bound` becomes its place if it has none yet.
    ///
    /// # Errors
    /// It is not open.
    pub(super) fn used(&self, name: Name, bound: Option<Bound>, limits: &Limits) -> Result<Binding, Problem> {
        let mut table = self.table();
        let binding = table.used(name, limits)?;
        binding.bound = binding.bound.take().or(bound);
        Ok(binding.clone())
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
        if let Some(bound) = &table.used(name, limits)?.bound {
            return Ok(Ending::At(bound.clone()));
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
    use super::*;
    use crate::server::door::Owner;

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
