//! Optimistic transactions on keys from other partitions. The caller supplies the entries and receives a write set to
//! commit.

use kvd_types::{Command, Entry, Error, Key, Now, Reply};

use super::{Abort, OptimisticTxn, Scope};
use crate::command::condition;
use crate::stats::Tally;
use crate::store::{Engine, Worker};
use crate::txn::batch_transaction;
use crate::txn::overlay::{Overlay, PENDING};

pub(super) const NOT_SUPPLIED: &str = "a script with keys in several partitions may use only its declared keys, in the \
     database where it starts; nothing was changed: pass each key in KEYS";

/// Returns the error for a use of members, which never leave their partition.
pub(super) fn members_not_supplied() -> Error {
    let text = "CROSSSLOT a request that uses the members of a collection must have all its keys in one partition; nothing was \
        changed. Give the keys the same hash tag, as in {user1}:a and {user1}:b";
    Error::Invalid(text.into())
}

/// The keys and the time supplied to a cross-partition transaction.
pub struct SuppliedKeys {
    /// The time used for expiry.
    pub now: Now,
    /// The distinct keys that the transaction may use, with their current entries. A collection has its type, but no members.
    pub keys: Vec<(Key<'static>, Option<Entry>)>,
}

/// The writes produced by a cross-partition transaction.
pub struct WriteSet {
    /// The changed keys and their new entries, with `None` for a delete. A relative TTL is an
    /// [`Expiry::Elapsed`](kvd_types::Expiry::Elapsed). A collection other than a paged string is the key's own, and only its
    /// expiry has changed.
    pub writes: Vec<(Key<'static>, Option<Entry>)>,
    tally: Tally,
}

impl OptimisticTxn {
    /// Starts a new transaction that may use only the supplied keys. Fails if the store is closed or the keys are too
    /// large for `scope`.
    pub fn begin_supplied(&mut self, scope: Scope, supplied: &SuppliedKeys) -> Result<(), Abort> {
        self.begin(scope)?;
        self.now = supplied.now;
        self.is_supplied = true;

        if supplied.keys.len() > Scope::BRIEF_KEYS_MAX {
            self.check_long()?;
        }
        self.check_work(supplied.keys.iter().filter_map(|(_, entry)| Some(entry.as_ref()?.value.len())).sum())?;

        for (key, entry) in &supplied.keys {
            self.keys.add(key.clone(), entry.clone());
        }
        Ok(())
    }

    /// Returns whether the transaction runs on supplied keys.
    pub fn is_given(&self) -> bool {
        self.is_supplied
    }

    /// Works like [`execute`](OptimisticTxn::execute), but also accepts a transaction command. After any error, the caller
    /// must discard the transaction.
    pub fn execute_whole(&mut self, engine: &Engine, command: &Command<'_>) -> Result<Result<Reply, Error>, Abort> {
        let Command::Transaction(transaction) = command else { return self.execute(engine, command) };

        let store = engine.store(&self.worker);
        let checks = &transaction.checks;
        let entries = checks.iter().map(|check| self.read_base(&check.key)).collect::<Result<Vec<_>, _>>()?;
        let conditions = checks.iter().map(|check| &check.condition);
        let failed_checks = condition::failures(conditions, entries.iter().map(Option::as_ref), store.epoch);

        let replies = batch_transaction::execute_branch(self, store, transaction, &failed_checks);
        if let Err(Error::Deferred(deferral)) = replies {
            return Err(Abort::Deferred(deferral));
        }
        let reply = replies.map(|replies| Reply::Transaction { revision: PENDING, failed_checks, replies });
        self.abort.clone().map_or(Ok(reply), Err)
    }

    /// Finishes the transaction and returns its writes without committing them. Fails if the transaction was aborted.
    pub fn take_write_set(&mut self) -> Result<WriteSet, Abort> {
        self.abort.clone().map_or(Ok(()), Err)?;

        let mut writes = Vec::new();
        for key in self.written().cloned().collect::<Vec<_>>() {
            let entry = self.read(&key)?;
            if entry.is_some() || self.read_base(&key)?.is_some() {
                writes.push((key, entry));
            }
        }

        let write_set = WriteSet { writes, tally: self.tally };
        self.discard();
        Ok(write_set)
    }
}

impl Worker {
    /// Counts a rejected cross-partition command in the statistics.
    pub fn count_rejected(&mut self, command: &Command<'_>) {
        self.counters.rejected(command);
    }
}

impl WriteSet {
    /// Adds the operations to the statistics of this worker's store. Call it after the partitions have committed the
    /// writes.
    pub fn count(&self, worker: &mut Worker) {
        worker.counters.tally(&self.tally);
    }
}
