//! The engine's entry points for executing single commands and pipelines.

use kvd_types::{Command, Database, Error, Reply};

use crate::command::{clear, history, read, read_your_writes, rollback, sorted, unsorted, write};
use crate::commit::pipeline;
use crate::commit::position::Position;
use crate::index::Hashed;
use crate::large_commit;
use crate::store::{Engine, Store, Worker};
use crate::txn::batch_transaction;

impl Engine {
    /// Executes one command. A command that fails has no effect.
    pub fn execute(&self, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
        let store = self.store(worker);
        worker.position = Position::NONE;
        let result = run(store, worker, command);
        if result.is_err() {
            worker.counters.rejected(command);
        }
        worker.trash.submit_if_full();
        result
    }

    /// Executes a command that the server built from stored data. The limits on client requests do not apply.
    pub fn execute_internal(&self, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
        let store = self.store(worker);
        worker.position = Position::NONE;
        let result = store.check_open().and_then(|()| run_other(store, worker, command));
        if result.is_err() {
            worker.counters.rejected(command);
        }
        worker.trash.submit_if_full();
        result
    }

    /// Executes a client's pipelined commands in order, each independently, and passes each result and its position to
    /// `answer`. This is faster than executing short commands one by one, because it prefetches their keys and commits
    /// consecutive writes together.
    ///
    /// `unanswered` is the position of the client's earlier responses that have not been sent yet. While that position
    /// is not visible, gets, peeks and multi-gets read the newest commit, so the client reads its own writes. Listings
    /// do not.
    pub fn execute_batch(
        &self,
        worker: &mut Worker,
        commands: &[Command<'_>],
        mut unanswered: Position,
        mut answer: impl FnMut(usize, Result<Reply, Error>, Position),
    ) {
        let (store, mut next) = (self.store(worker), 0);
        for some in commands.chunks(read::BATCH_KEYS) {
            let hashed = &mut [Hashed::NONE; read::BATCH_KEYS][..some.len()];
            read::prefetch(store, worker, some, hashed);
            let mut at = 0;
            while let Some(command) = some.get(at) {
                let is_own_read = read_your_writes::needed(self, unanswered, command);
                let mut answer = |result, position| {
                    unanswered = unanswered.and(position);
                    answer(next, result, position);
                    next += 1;
                };
                let committed = match pipeline::key_of(command) {
                    Some(_) => pipeline::commit(store, worker, &some[at..], &hashed[at..], &mut answer),
                    None => 0,
                };
                if committed == 0 {
                    let result = match is_own_read {
                        false => self.execute(worker, command),
                        true => read_your_writes::read(command, |transaction| self.execute(worker, transaction)),
                    };
                    answer(result, worker.position);
                }
                at += committed.max(1);
            }
        }
        worker.position = unanswered;
    }
}

fn run(store: &Store, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
    store.limits.check(command)?;
    store.check_open()?;
    match command {
        Command::Get { key } => Ok(read::get(store, worker, key)),
        _ => run_other(store, worker, command),
    }
}

/// Executes any command. It is not inlined, so that the machine code of the get fast path contains no `lock`-prefixed
/// instruction. `tests/assembly.rs` checks this.
#[inline(never)]
fn run_other(store: &Store, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
    match command {
        Command::Get { key } => Ok(read::get(store, worker, key)),
        Command::Peek { key } => Ok(read::peek(store, worker, key)),
        Command::MultiGet { keys, require_all } => read::multi_get(store, worker, keys, *require_all),
        Command::List(list) => unsorted::list(store, worker, list),
        Command::ListSorted(list) => sorted::list(store, worker, list),
        Command::Set(set) => write::set(store, worker, set),
        Command::MultiSet { sets } => {
            large_commit::run(worker, command, |worker| write::multi_set(store, worker, sets))
        }
        Command::Delete(delete) => write::delete(store, worker, delete),
        Command::MultiDelete { deletes, require_all } => {
            large_commit::run(worker, command, |worker| write::multi_delete(store, worker, deletes, *require_all))
        }
        Command::Modify(modify) => write::modify(store, worker, modify),
        Command::Transfer(transfer) => batch_transaction::transfer(store, worker, transfer),
        Command::Transaction(transaction) => {
            large_commit::run(worker, command, |worker| batch_transaction::transaction(store, worker, transaction))
        }
        Command::Clear => clear::clear(store, worker, Database::ZERO.into()),
        Command::ClearDatabases(databases) => clear::clear(store, worker, *databases),
        Command::GetAt { key, revision } => history::get_at(store, worker, key, *revision),
        Command::History { key } => history::history(store, worker, key),
        Command::Rollback(rollback) => rollback::rollback(store, worker, rollback),
    }
}
