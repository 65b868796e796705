//! An attempt on keys that other stores hold. It is given what they hold, and ends in a draft of its writes, not in a commit.

use kvd_types::{Command, Entry, Error, Key, Now, Reply};

use super::{Abort, Attempt, Scope};
use crate::command::condition;
use crate::stats::Tally;
use crate::store::{Engine, Worker};
use crate::txn::batch_transaction;
use crate::txn::overlay::{Overlay, PENDING};

pub(super) const NOT_GIVEN: &str = "a script whose keys are in several partitions may use only the keys that it declares, in \
    the database where it begins; nothing has happened: pass each key in KEYS";

/// All keys that an attempt may use.
pub struct Given {
    /// The time by which it judges.
    pub now: Now,
    /// Each key once, with what it holds.
    pub keys: Vec<(Key<'static>, Option<Entry>)>,
}

/// What an attempt on given keys has come to.
pub struct Draft {
    /// Keys that change, with what they are to hold. A duration is an [`Expiry::Elapsed`](kvd_types::Expiry::Elapsed).
    pub writes: Vec<(Key<'static>, Option<Entry>)>,
    tally: Tally,
}

impl Attempt {
    /// Begins anew, on these keys alone.
    ///
    /// # Errors
    /// The store is closed, or they are too much for this scope.
    pub fn begin_given(&mut self, scope: Scope, given: &Given) -> Result<(), Abort> {
        self.begin(scope)?;
        (self.now, self.is_given) = (given.now, true);
        if given.keys.len() > Scope::BRIEF_KEYS_MAX {
            self.check_long()?;
        }
        self.check_work(given.keys.iter().filter_map(|(_, entry)| Some(entry.as_ref()?.value.len())).sum())?;
        for (key, entry) in &given.keys {
            self.keys.add(key.clone(), entry.clone());
        }
        Ok(())
    }

    /// Whether its keys were given.
    pub fn is_given(&self) -> bool {
        self.is_given
    }

    /// As [`execute`](Attempt::execute), and a transaction too. After an inner error, discard the attempt.
    ///
    /// # Errors
    /// The attempt is over: discard it.
    pub fn execute_whole(&mut self, engine: &Engine, command: &Command<'_>) -> Result<Result<Reply, Error>, Abort> {
        let Command::Transaction(transaction) = command else { return self.execute(engine, command) };
        let (store, checks) = (engine.store(&self.worker), &transaction.checks);
        let held = checks.iter().map(|check| self.below(&check.key)).collect::<Result<Vec<_>, _>>()?;
        let conditions = checks.iter().map(|check| &check.condition);
        let failed_checks = condition::failures(conditions, held.iter().map(Option::as_ref), store.epoch);
        let replies = batch_transaction::carry_out(self, store, transaction, &failed_checks);
        let reply = replies.map(|replies| Reply::Transaction { revision: PENDING, failed_checks, replies });
        self.abort.clone().map_or(Ok(reply), Err)
    }

    /// Ends the attempt.
    ///
    /// # Errors
    /// It was over before.
    pub fn draft(&mut self) -> Result<Draft, Abort> {
        self.abort.clone().map_or(Ok(()), Err)?;
        let mut writes = Vec::new();
        for key in self.written().cloned().collect::<Vec<_>>() {
            let entry = self.look(&key)?;
            if entry.is_some() || self.below(&key)?.is_some() {
                writes.push((key, entry));
            }
        }
        let draft = Draft { writes, tally: self.tally };
        self.discard();
        Ok(draft)
    }
}

impl Worker {
    /// Counts a command on given keys that was refused.
    pub fn count_refused(&mut self, command: &Command<'_>) {
        self.counters.rejected(command);
    }
}

impl Draft {
    /// The other stores have committed it: its operations count in the store of this worker.
    pub fn count(&self, worker: &mut Worker) {
        worker.counters.tally(&self.tally);
    }
}
