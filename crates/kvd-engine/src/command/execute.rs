//! The engine's entry points for executing single commands and pipelines.

use kvd_types::{Command, Database, Error, Reply};

use crate::command::{
    clear, history, long, operation, pipeline, read, read_your_writes, rollback, single, sorted, unsorted, write,
};
use crate::commit::position::Position;
use crate::index::Hashed;
use crate::request_thread;
use crate::store::{Engine, EngineState, Worker};
use crate::txn::batch_transaction;

impl Engine {
    /// Executes one command. A command that fails has no effect.
    pub fn execute(&self, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
        match self.execute_brief(worker, command) {
            Err(Error::Deferred(_)) if !request_thread::is_current() => {
                long::execute(self, worker, command, |worker| self.execute_brief(worker, command))
            }
            result => result,
        }
    }

    /// Like [`execute`](Engine::execute), but fails with [`Error::Deferred`] instead of visiting many members of a collection.
    /// Use it on a thread that serves other clients. There, that error also replaces every [wait](request_thread).
    pub fn execute_brief(&self, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
        let result = run_counted(self.store(worker), worker, command);
        worker.trash.submit_if_full();
        result
    }

    /// Executes a command that the server built from stored data. The limits on client requests do not apply.
    pub fn execute_internal(&self, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
        let store = self.store(worker);
        worker.position = Position::NONE;

        worker.allowance.is_unlimited = true;
        let result = store.check_open().and_then(|()| run_other(store, worker, command));
        worker.allowance.is_unlimited = false;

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
    ///
    /// If a command [is postponed](Error::is_postponed), the later commands are not executed and get no result.
    pub fn execute_batch(
        &self,
        worker: &mut Worker,
        commands: &[Command<'_>],
        mut unanswered: Position,
        mut answer: impl FnMut(usize, Result<Reply, Error>, Position),
    ) {
        let store = self.store(worker);
        let mut next = 0;

        'all: for chunk in commands.chunks(read::BATCH_KEYS) {
            let hashed = &mut [Hashed::NONE; read::BATCH_KEYS][..chunk.len()];
            match chunk {
                [command] => {
                    if let Some(key) = command.single_key().or_else(|| single::key_of(command)) {
                        hashed[0] = store.hash(key);
                    }
                }
                _ => read::prefetch(store, worker, chunk, hashed),
            }

            let mut at = 0;
            while let Some(command) = chunk.get(at) {
                let reads_own_writes = read_your_writes::needed(self, unanswered, command);
                let mut answer = |result, position| {
                    unanswered = unanswered.and(position);
                    answer(next, result, position);
                    next += 1;
                };

                let result = if single::key_of(command).is_some() {
                    let answer = |reply, position| answer(Ok(reply), position);
                    match run_writes(store, worker, &chunk[at..], &hashed[at..], answer) {
                        Ok(count) => {
                            at += count;
                            worker.trash.submit_if_large();
                            continue;
                        }
                        Err(error) => Err(error),
                    }
                } else if reads_own_writes {
                    read_your_writes::read(command, |transaction| run_counted(store, worker, transaction))
                } else {
                    run_counted(store, worker, command)
                };

                worker.trash.submit_if_large();
                let is_postponed = result.as_ref().is_err_and(Error::is_postponed);
                answer(result, worker.position);
                if is_postponed {
                    break 'all;
                }
                at += 1;
            }
        }

        worker.trash.submit_if_full();
        worker.position = unanswered;
    }
}

#[inline]
fn run_counted(store: &EngineState, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
    counted(worker, command, |worker| run(store, worker, command))
}

/// Runs a client's command with `run`, and counts it if it is rejected.
#[inline]
fn counted<T>(
    worker: &mut Worker,
    command: &Command<'_>,
    run: impl FnOnce(&mut Worker) -> Result<T, Error>,
) -> Result<T, Error> {
    worker.position = Position::NONE;
    let result = run(worker);
    if result.as_ref().is_err_and(|error| !error.is_postponed()) {
        worker.counters.rejected(command);
    }
    result
}

/// Runs the single-key write with which `commands` start, and those that can join its pass. Returns their number, or the error of
/// the first one.
#[inline]
fn run_writes(
    store: &EngineState,
    worker: &mut Worker,
    commands: &[Command<'_>],
    hashed: &[Hashed<'_>],
    answer: impl FnMut(Reply, Position),
) -> Result<usize, Error> {
    counted(worker, &commands[0], |worker| {
        store.limits.check(&commands[0])?;
        store.check_open()?;
        pipeline::execute(store, worker, commands, hashed, answer)
    })
}

fn run(store: &EngineState, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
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
fn run_other(store: &EngineState, worker: &mut Worker, command: &Command<'_>) -> Result<Reply, Error> {
    match command {
        Command::Get { key } => Ok(read::get(store, worker, key)),
        Command::Peek { key } => Ok(read::peek(store, worker, key)),
        Command::MultiGet { keys, require_all } => read::multi_get(store, worker, keys, *require_all),
        Command::List(list) => unsorted::list(store, worker, list),
        Command::ListSorted(list) => sorted::list(store, worker, list),
        Command::Set(set) => pipeline::execute_one(store, worker, command, &set.key),
        Command::MultiSet { sets } => write::multi_set(store, worker, sets),
        Command::Delete(delete) => pipeline::execute_one(store, worker, command, &delete.key),
        Command::MultiDelete { deletes, require_all } => write::multi_delete(store, worker, deletes, *require_all),
        Command::DeleteList(keys) => write::delete_list(store, worker, keys),
        Command::Modify(modify) => pipeline::execute_one(store, worker, command, &modify.key),
        Command::Transfer(_) => batch_transaction::single_command(store, worker, command.clone()),
        Command::Operation(operation) => match single::key_of(command) {
            Some(key) => pipeline::execute_one(store, worker, command, key),
            None => operation::execute(store, worker, operation),
        },
        Command::Transaction(transaction) => match single::key_of(command) {
            Some(key) => pipeline::execute_one(store, worker, command, key),
            None => batch_transaction::transaction(store, worker, transaction),
        },
        Command::Clear => clear::clear(store, worker, Database::ZERO.into()),
        Command::ClearDatabases(databases) => clear::clear(store, worker, *databases),
        Command::GetAt { key, revision } => history::get_at(store, worker, key, *revision),
        Command::History { key } => history::history(store, worker, key),
        Command::Rollback(rollback) => rollback::rollback(store, worker, rollback),
    }
}
