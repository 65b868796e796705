//! The table of transactions opened on this node. It records each transaction's subtransactions (its "parts", one per
//! partition), and keeps commit outcomes for a while so that a commit can be retried. The partition leaders hold the
//! reads and writes.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvd_engine::Buffers;
use kvd_rest::transaction::Mode;
use kvd_two_phase::PerPartition;
use kvd_types::{Database, Error, Key, Limits, Revision};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::codec::WireId;
use crate::budget::STALLED_TIMEOUT;
use crate::error::StoreError;
use crate::local::transactions::TransactionKey;
use crate::local::transactions::outcomes::Outcomes;
use crate::util::locked;

/// The memory limit for retained commit outcomes. Above it, the oldest are discarded early.
const OUTCOME_BYTES_MAX: usize = 16 << 20;

/// The number of shares into which the memory for large transactions is divided.
const SHARES: usize = 256;

/// How often a transaction that waits for its shares is marked as used.
const WAITING_TOUCH_PERIOD: Duration = Duration::from_millis(100);

/// A key, or a prefix with a hash tag, together with its partition.
pub(crate) type PartitionedKey = (Key<'static>, u16);

/// The result of a commit.
pub(crate) type Outcome = Result<Revision, StoreError>;

/// A node's open transactions and recent commit outcomes.
pub(crate) struct Bindings {
    table: Mutex<Table>,
    /// The free shares of the memory for large transactions. See [`Bindings::admit`].
    shares: Arc<Semaphore>,
}

struct Table {
    open: HashMap<TransactionKey, Binding>,
    outcomes: Outcomes<Outcome>,
}

/// An open transaction.
#[derive(Clone)]
pub(crate) struct Binding {
    pub mode: Mode,
    /// The only database that the transaction may use, or `None` if it may use any.
    pub database: Option<Database>,
    /// The first key used and its partition. `None` until a key is used.
    pub first: Option<PartitionedKey>,
    /// The subtransaction ID on each partition's leader. Clients never see these IDs.
    pub parts: PerPartition<WireId>,
    /// Whether a cross-partition commit is collecting the subtransactions.
    is_committing: bool,
    /// The ID of the batch that is currently writing to the subtransactions, if any. A commit during that time would
    /// include only some of the batch's writes.
    batch: Option<u64>,
    shares: Option<Arc<OwnedSemaphorePermit>>,
    /// When a keepalive was last sent to all subtransactions.
    touched: Instant,
    started: Instant,
    used: Instant,
}

/// The work that remains for a commit or rollback.
pub(crate) enum Ending {
    /// The transaction has already ended with this outcome.
    Ended(Outcome),
    /// These subtransactions must be committed or rolled back.
    At(PerPartition<WireId>),
}

impl Bindings {
    pub(crate) fn new(buffers: Buffers, memory_bytes_max: Option<usize>) -> Bindings {
        let outcomes = Outcomes::new(buffers, OUTCOME_BYTES_MAX, memory_bytes_max);
        let table = Table { open: HashMap::new(), outcomes };
        Bindings { table: Mutex::new(table), shares: Arc::new(Semaphore::new(SHARES)) }
    }

    /// Applies a new memory limit to the retained outcomes.
    pub(crate) fn set_memory_bytes_max(&self, bytes: Option<usize>) {
        locked(&self.table).outcomes.memory_bytes_max = bytes;
    }

    /// Opens a transaction. Fails if the limit on open transactions is reached.
    pub(crate) fn begin(
        &self,
        name: TransactionKey,
        mode: Mode,
        database: Option<Database>,
        limits: &Limits,
    ) -> Result<(), Error> {
        let mut table = locked(&self.table);
        let now = Instant::now();
        if table.open.len() >= limits.transactions_max {
            table.open.retain(|_, binding| !binding.is_overdue(limits, now));
        }
        if table.open.len() >= limits.transactions_max {
            return Err(Error::TooManyTransactions { max: limits.transactions_max });
        }

        let (first, parts, is_committing, batch, shares) = Default::default();
        table.open.insert(
            name,
            Binding {
                mode,
                database,
                first,
                parts,
                is_committing,
                batch,
                shares,
                touched: now,
                started: now,
                used: now,
            },
        );
        Ok(())
    }

    /// Waits until the transactions of this node have `bytes` of `bytes_max` left for a transaction's first large request.
    ///
    /// The subtransactions wait for memory too. Without this earlier wait, two transactions could each hold memory on one node,
    /// and wait for it on the other until one is rolled back.
    pub(crate) async fn admit(&self, name: TransactionKey, bytes: usize, bytes_max: usize, limits: &Limits) {
        let count = (bytes / bytes_max.div_ceil(SHARES).max(1)).min(SHARES);
        let is_waiting = || locked(&self.table).used(name, limits).is_ok_and(|binding| binding.shares.is_none());
        if count == 0 {
            return;
        }

        let mut acquiring = pin!(Arc::clone(&self.shares).acquire_many_owned(count as u32));
        while is_waiting() {
            if let Ok(shares) = timeout(WAITING_TOUCH_PERIOD, &mut acquiring).await {
                if let Ok(binding) = locked(&self.table).used(name, limits) {
                    binding.shares = Some(Arc::new(shares.expect("the semaphore is never closed")));
                }
                return;
            }
        }
    }

    /// Marks a transaction as used and returns its state, or fails if it is not open. Adds the subtransaction
    /// `new_part`, unless the transaction cannot grow or already has one in that partition.
    pub(crate) fn used(
        &self,
        name: TransactionKey,
        new_part: Option<(PartitionedKey, WireId)>,
        limits: &Limits,
    ) -> Result<Binding, StoreError> {
        let mut table = locked(&self.table);
        let binding = table.used(name, limits)?;
        if let Some((located_key, id)) = new_part
            && binding.may_grow()
        {
            binding.parts.entry(located_key.1).or_insert(id);
            binding.first.get_or_insert(located_key);
        }
        Ok(binding.clone())
    }

    /// Records that a batch has started or finished writing. Fails if the transaction is not open or another batch is
    /// writing.
    pub(crate) fn set_writing(
        &self,
        name: TransactionKey,
        (batch, is_writing): (u64, bool),
        limits: &Limits,
    ) -> Result<(), StoreError> {
        let mut table = locked(&self.table);
        let binding = table.used(name, limits)?;
        if binding.batch.is_some_and(|other| other != batch) {
            return Err(StoreError::TransactionBusy);
        }
        binding.batch = is_writing.then_some(batch);
        Ok(())
    }

    /// Returns whether to send a keepalive to all subtransactions now. They need one because a request reaches only
    /// some of them.
    pub(crate) fn is_to_touch(&self, name: TransactionKey, limits: &Limits) -> bool {
        let mut table = locked(&self.table);
        let now = Instant::now();
        let is_due = |binding: &&mut Binding| {
            binding.parts.len() > 1 && now - binding.touched > limits.transaction_idle_timeout / 10
        };
        table.open.get_mut(&name).filter(is_due).map(|binding| binding.touched = now).is_some()
    }

    /// Starts a commit or rollback. A transaction that has used no key ends immediately. Fails if the transaction is
    /// not open, unless this repeats an earlier commit.
    pub(crate) fn end(&self, name: TransactionKey, commits: bool, limits: &Limits) -> Result<Ending, StoreError> {
        let mut table = locked(&self.table);
        if commits && let Some(outcome) = table.outcomes.get(name) {
            return Ok(Ending::Ended(outcome));
        }

        let binding = table.used(name, limits)?;
        if commits && binding.batch.is_some() {
            let detail = "a batch in this transaction is still running or was interrupted; wait for its response, \
                 or roll back the transaction";
            return Err(StoreError::TransactionBusy.explained(detail));
        }
        if !binding.parts.is_empty() {
            binding.is_committing = commits && binding.parts.len() > 1;
            return Ok(Ending::At(binding.parts.clone()));
        }

        let outcome = Ok(Revision(0));
        table.ended(name, commits.then(|| outcome.clone()));
        Ok(Ending::Ended(outcome))
    }

    /// Closes a transaction, and retains its commit outcome if there is one.
    pub(crate) fn ended(&self, name: TransactionKey, outcome: Option<Outcome>) {
        locked(&self.table).ended(name, outcome);
    }

    /// Removes transactions that have been idle or open for too long, and old outcomes. The partitions expire their
    /// subtransactions independently.
    pub(crate) fn sweep(&self, limits: &Limits, now: Instant) {
        let mut table = locked(&self.table);
        table.open.retain(|_, binding| !binding.is_overdue(limits, now));

        // An idle transaction must not keep others waiting. Its partitions roll it back if they need its memory.
        for binding in table.open.values_mut().filter(|binding| now.duration_since(binding.used) > STALLED_TIMEOUT) {
            binding.shares = None;
        }
        table.outcomes.remove_expired(now.into_std());
    }
}

impl Binding {
    /// Returns whether the transaction may extend to another partition. Subtransactions start at different times, so
    /// only a read-write transaction, whose commit validates all reads, can span several.
    pub(crate) fn may_grow(&self) -> bool {
        self.mode == Mode::ReadWrite || self.parts.is_empty()
    }

    fn is_overdue(&self, limits: &Limits, now: Instant) -> bool {
        now.duration_since(self.used) > limits.transaction_idle_timeout
            || now.duration_since(self.started) > limits.transaction_age_max
    }
}

impl Table {
    fn used(&mut self, name: TransactionKey, limits: &Limits) -> Result<&mut Binding, StoreError> {
        let now = Instant::now();
        let binding = self.open.get_mut(&name).filter(|binding| !binding.is_overdue(limits, now));
        let binding = binding.ok_or(StoreError::TransactionEnded)?;
        if binding.is_committing {
            return Err(StoreError::TransactionBusy);
        }
        binding.used = now;
        Ok(binding)
    }

    fn ended(&mut self, name: TransactionKey, outcome: Option<Outcome>) {
        self.open.remove(&name);
        if let Some(outcome) = outcome {
            let key_bytes = outcome.as_ref().err().map_or(0, StoreError::key_bytes);
            self.outcomes.insert(name, outcome, key_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use kvd_rest::transaction::TransactionId;

    use super::*;
    use crate::auth::authorize::Owner;
    use crate::local::transactions::OVERHEAD_BYTES;
    use crate::local::transactions::outcomes::OUTCOME_KEPT;

    #[test]
    fn commit_is_rejected_while_a_batch_writes() {
        let bindings = Bindings::new(Buffers::default(), None);
        let limits = Limits::DEFAULT;
        let name = TransactionKey { id: TransactionId(1), owner: Owner::default() };
        bindings.begin(name, Mode::ReadWrite, None, &limits).unwrap();
        bindings.set_writing(name, (7, true), &limits).unwrap();
        assert!(bindings.end(name, true, &limits).is_err() && bindings.set_writing(name, (8, false), &limits).is_err());
        bindings.set_writing(name, (7, false), &limits).unwrap();
        assert!(bindings.end(name, true, &limits).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn large_transaction_waits_until_another_ends_or_is_idle() {
        let bindings = Bindings::new(Buffers::default(), None);
        let limits = Limits::DEFAULT;
        let name = |number| TransactionKey { id: TransactionId(number), owner: Owner::default() };
        let is_admitted = async |number| {
            timeout(Duration::from_secs(1), bindings.admit(name(number), 3 << 20, 4 << 20, &limits)).await.is_ok()
        };
        for number in 1..=3 {
            bindings.begin(name(number), Mode::ReadWrite, None, &limits).unwrap();
        }

        assert!(is_admitted(1).await && is_admitted(1).await && !is_admitted(2).await);
        bindings.ended(name(1), None);
        assert!(is_admitted(2).await && !is_admitted(3).await);
        bindings.sweep(&limits, Instant::now() + STALLED_TIMEOUT);
        assert!(is_admitted(3).await);
    }

    #[test]
    fn open_transactions_and_outcomes_are_bounded_and_expire() {
        let buffers = Buffers::default();
        let bindings = Bindings::new(buffers.clone(), None);
        let limits = Limits { transactions_max: 1, ..Limits::DEFAULT };
        let name = |number| TransactionKey { id: TransactionId(number), owner: Owner::default() };
        let begin = |number| bindings.begin(name(number), Mode::ReadWrite, None, &limits);
        let commits = |number| bindings.end(name(number), true, &limits).is_ok();
        begin(0).unwrap();
        assert_eq!(begin(1), Err(Error::TooManyTransactions { max: 1 }));
        bindings.sweep(&limits, Instant::now() + 2 * limits.transaction_idle_timeout);
        assert!(!commits(0), "the idle transaction should have expired");

        let last = (OUTCOME_BYTES_MAX / OVERHEAD_BYTES + 1) as u128;
        assert!((1..=last).all(|number| begin(number).is_ok() && commits(number)));
        assert_eq!([1, 2, last].map(commits), [false, true, true], "the oldest outcome should have been evicted");
        assert_eq!(buffers.bytes(), OUTCOME_BYTES_MAX as u64);
        bindings.sweep(&limits, Instant::now() + 2 * OUTCOME_KEPT);
        assert!(!commits(last));
        assert_eq!(buffers.bytes(), 0);

        // A small store must keep most of its memory for keys.
        bindings.set_memory_bytes_max(Some(32 << 20));
        assert!((1..=last).all(|number| begin(number).is_ok() && commits(number)));
        assert_eq!(buffers.bytes(), 2 << 20);
    }
}
