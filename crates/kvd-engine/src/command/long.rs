//! Executes a command that visits many members of a collection.
//!
//! Such a command must not hold bucket locks, because writers of other keys in those buckets would wait. It runs as an optimistic
//! transaction instead. Only if its keys keep changing does it lock them, so that it cannot starve.
//!
//! A SORT that reads keys which it does not name cannot lock them. The server therefore runs it like a script, with a time limit.

use kvd_types::{Command, Error, Reply, scratch};

use crate::store::{Engine, Worker};
use crate::txn::batch_transaction::fill_in_revision;
use crate::txn::optimistic::{Abort, Scope};

/// The number of conflicts after which a command locks its keys.
const CONFLICTS_MAX: usize = 2;

/// `locked` executes the command in the usual way, with its keys locked.
#[cold]
pub(super) fn execute(
    engine: &Engine,
    worker: &mut Worker,
    command: &Command<'_>,
    locked: impl Fn(&mut Worker) -> Result<Reply, Error>,
) -> Result<Reply, Error> {
    // A transaction cannot contain these commands.
    let attempts = if matches!(command, Command::Rollback(_) | Command::DeleteList(_)) { 0 } else { CONFLICTS_MAX };
    for _ in 0..attempts {
        // A command that has found no memory must return to its caller.
        scratch::confirm()?;
        match optimistically(engine, worker, command) {
            Ok(result) => return result,
            Err(Abort::Rejected(error)) => return Err(error),
            Err(Abort::Conflict(_) | Abort::Deferred(_)) => worker.check_awaited()?,
        }
    }

    worker.allowance.is_unlimited = true;
    let result = locked(worker);
    worker.allowance.is_unlimited = false;
    result
}

fn optimistically(engine: &Engine, worker: &mut Worker, command: &Command<'_>) -> Result<Result<Reply, Error>, Abort> {
    let mut transaction = engine.attempt();
    transaction.write_as(worker);
    transaction.begin(Scope::Long)?;

    worker.position = engine.newest_position();
    let mut result = transaction.execute_whole(engine, command)?;
    if result.is_ok() {
        worker.position = transaction.commit()?;
    }

    let committed = worker.position.revision();
    match &mut result {
        Ok(Reply::Transaction { revision, replies, .. }) => {
            *revision = committed;
            for reply in replies {
                fill_in_revision(reply, committed);
            }
        }
        result => fill_in_revision(result, committed),
    }
    Ok(result)
}
