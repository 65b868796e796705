//! A worker thread's handle to a local store. It executes commands that are already authorized. Slow commands run on the
//! blocking thread pool.

use std::cell::{Cell, RefCell};
use std::ops::ControlFlow;
use std::slice;
use std::sync::Arc;
use std::time::Instant;

use kvd_engine::{Engine, Position, Scope, Worker, Writer};
use kvd_types::scratch::{self, ReplyCheck};
use kvd_types::{Command, Deferral, Error, Key, LimitExceeded, Limits, Reply, Revision};
use tokio::sync::OwnedSemaphorePermit;

use super::barrier::Barrier;
use super::lone_writer::LoneWriter;
use super::optimistic::Optimistic;
use super::storage::Storage;
use super::transactions::{Committing, Outcome, TransactionKey};
use crate::access::is_read;
use crate::blocking::{self, LONG_WORK_BYTES};
use crate::budget::CLIENTS;
use crate::budget::claims::{self, Claims, encoded_bytes};
use crate::connections::Connections;
use crate::context::{CommandRef, Context, Executed, Receipt};
use crate::error::StoreError;

/// One worker thread's handle to a [`Storage`].
pub struct Local {
    pub storage: Arc<Storage>,
    worker: RefCell<Worker>,
    barrier: Barrier,
    /// `None` if the thread never appends to the journal.
    lone_writer: Option<LoneWriter>,
    /// The transaction that this thread's scripts reuse. It is created when the first script runs.
    optimistic: Cell<Option<Box<Optimistic>>>,
}

/// The part of a request's context that a blocking thread needs.
#[derive(Clone)]
struct Call {
    transaction: Option<TransactionKey>,
    writer: Writer,
    unacknowledged: Position,
    publishes: bool,
    receipt: Receipt,
    /// The claims in which a write must reserve memory for its response before it runs, if any.
    claims: Option<Arc<Claims>>,
}

impl Local {
    /// Creates the handle for a thread. A worker of a standalone server passes its `connections`.
    pub fn new(storage: &Arc<Storage>, connections: Option<&Arc<Connections>>) -> Local {
        Local {
            storage: Arc::clone(storage),
            worker: RefCell::new(storage.engine.worker()),
            barrier: Barrier::default(),
            lone_writer: connections.filter(|_| storage.engine.is_ahead_of_journal()).map(LoneWriter::new),
            optimistic: Cell::default(),
        }
    }

    /// Records that the current connection reads keys, so that the worker does not block it for a lone writer.
    #[inline]
    pub(crate) fn note_read(&self) {
        if let Some(lone_writer) = &self.lone_writer {
            lone_writer.note_read();
        }
    }

    #[inline]
    pub fn engine(&self) -> &Engine {
        &self.storage.engine
    }

    /// Calls `work` with this thread's engine worker.
    #[inline]
    pub fn with_worker<R>(&self, work: impl FnOnce(&mut Worker) -> R) -> R {
        let mut worker = self.worker.borrow_mut();
        worker.follow_memory_policy();
        work(&mut worker)
    }

    /// Works like [`Local::with_worker`], for commands that are deferred if they need more memory than a client's turn allows.
    #[inline]
    fn briefly<R>(&self, work: impl FnOnce(&mut Worker) -> R) -> R {
        // A replica's client can be on another node. This node's budget does not show whether that node has memory for a reply.
        let reply_check = self.storage.partition.is_some().then_some(claims::covers as ReplyCheck);
        scratch::briefly_checked(CLIENTS.turn_bytes(), reply_check, || self.with_worker(work))
    }

    /// Lends this thread's optimistic transaction to `work`, which must return it.
    pub fn with_optimistic<R>(&self, work: impl FnOnce(Box<Optimistic>) -> (Box<Optimistic>, R)) -> R {
        self.note_read();
        let (transaction, result) = work(self.optimistic.take().unwrap_or_else(|| Optimistic::new(&self.storage)));
        self.optimistic.set(Some(transaction));
        result
    }

    /// Executes one command, directly or in an open transaction. The result has `receipt`, with the command's position.
    pub async fn execute(
        &self,
        cx: &Context<'_>,
        command: CommandRef<'_>,
        receipt: Receipt,
    ) -> Result<Executed, StoreError> {
        // A request on a replica holds latches, and a long request builds a large result. Neither may wait for response
        // memory after it has written.
        let reserves_first = self.storage.partition.is_some() || matches!(command, CommandRef::Long(_));
        let call = Call {
            transaction: cx.transaction.map(|id| TransactionKey { id, owner: cx.principal.owner() }),
            writer: Writer::of_client(cx.writer),
            unacknowledged: cx.unacknowledged,
            publishes: cx.publishes,
            receipt,
            claims: if reserves_first && cx.transaction.is_none() && !is_read(&command) {
                Claims::current()
            } else {
                None
            },
        };

        if is_read(&command) {
            self.note_read();
        }

        // An open transaction waits until it may grow. Its lease takes over the memory.
        let _reserved = match call.transaction {
            Some(key) => {
                Box::pin(self.storage.transactions.reserve(key, slice::from_ref(&command), is_read(&command))).await?
            }
            None => None,
        };

        let brief = match command {
            CommandRef::Brief(brief) => brief,
            CommandRef::Long(long) => {
                let executed = Box::pin(self.execute_long(cx, call.clone(), Arc::clone(long), None)).await;
                if deferral_of(&executed).is_none() {
                    return executed;
                }
                return Box::pin(self.execute_again(cx, call, command, None)).await;
            }
        };

        let attempt = || {
            let executed = self.briefly(|worker| execute(&self.storage, worker, &call, cx.limits, brief, Scope::Brief));
            match deferral_of(&executed) {
                Some(deferral) => Err(deferral),
                None => Ok(executed),
            }
        };
        let deferral = match attempt() {
            Ok(executed) => return executed,
            Err(deferral) => deferral,
        };

        let call = &call;
        Box::pin(async move {
            match self.retry(deferral, attempt).await {
                ControlFlow::Break(executed) => executed,
                ControlFlow::Continue(permit) => self.execute_again(cx, call.clone(), command, permit).await,
            }
        })
        .await
    }

    /// Continues a request whose `attempt` has just been deferred. Breaks with the result of a retry. Otherwise the request
    /// must run on a blocking thread, with a permit if it is going to wait there.
    async fn retry<T>(
        &self,
        mut deferral: Deferral,
        mut attempt: impl FnMut() -> Result<T, Deferral>,
    ) -> ControlFlow<T, Option<OwnedSemaphorePermit>> {
        let mut queued = self.storage.wait_queue.join();
        while deferral == Deferral::Wait {
            if let Some(permit) = queued.next_attempt().await {
                return ControlFlow::Continue(Some(permit));
            }
            deferral = match attempt() {
                Ok(result) => return ControlFlow::Break(result),
                Err(deferral) => deferral,
            };
        }
        ControlFlow::Continue(None)
    }

    /// Runs `work` on this thread, unless it `is_long` or fails with [`Error::Deferred`].
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        is_long: bool,
        mut work: impl FnMut(&Engine, &mut Worker) -> Result<T, Error> + Send + 'static,
    ) -> Result<Result<T, Error>, StoreError> {
        let mut permit = None;
        if !is_long {
            let mut attempt = || match self.with_worker(|worker| work(self.engine(), worker)) {
                Err(Error::Deferred(deferral)) => Err(deferral),
                result => Ok(result),
            };
            let deferral = match attempt() {
                Ok(result) => return Ok(result),
                Err(deferral) => deferral,
            };
            permit = match self.retry(deferral, attempt).await {
                ControlFlow::Break(result) => return Ok(result),
                ControlFlow::Continue(permit) => permit,
            };
        }

        let storage = Arc::clone(&self.storage);
        let running = blocking::run(move |_| {
            let _permit = permit;
            let _ticking = storage.clock.keep_ticking();
            work(&storage.engine, &mut storage.engine.worker())
        });
        running.await
    }

    /// Executes a command on a blocking thread, after it has failed with [`Error::Deferred`].
    async fn execute_again(
        &self,
        cx: &Context<'_>,
        call: Call,
        command: CommandRef<'_>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Executed, StoreError> {
        // A long read uses the visible data, so the client's earlier writes must become visible first.
        if !self.engine().is_visible(call.unacknowledged) {
            self.wait_reached(call.unacknowledged).await?;
        }
        if let (Some(hook), CommandRef::Brief(command), None) = (cx.before_long_run, command, &permit) {
            hook.prepare(command).await;
        }

        // The first attempt has already reserved the memory for the response.
        let call = Call { unacknowledged: Position::NONE, claims: None, ..call };
        self.execute_long(cx, call, command.to_shared(), permit).await
    }

    /// Executes a command on a blocking thread.
    async fn execute_long(
        &self,
        cx: &Context<'_>,
        call: Call,
        command: Arc<Command<'static>>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Executed, StoreError> {
        let storage = Arc::clone(&self.storage);
        let request_bytes = cx.request_bytes;
        let limits = cx.limits.clone();
        let work = blocking::run_metered(move |awaited| {
            let _permit = permit;
            let _ticking = storage.clock.keep_ticking();
            let mut worker = storage.engine.worker();
            worker.set_request_bytes(request_bytes);
            worker.scan_while(awaited);
            execute(&storage, &mut worker, &call, &limits, &command, Scope::Long)
        });
        work.await?
    }

    /// Executes a client's pipelined commands in order, each as a separate operation. Passes each result to `each`, with the
    /// position that must be reached before the result is sent. Stops after a command that [is postponed](Error::is_postponed).
    #[inline]
    pub fn execute_each(
        &self,
        commands: &[Command<'_>],
        unacknowledged: Position,
        mut each: impl FnMut(Result<Reply, Error>, Position),
    ) {
        self.storage.tick_for(commands);
        self.briefly(|worker| {
            self.engine().execute_batch(worker, commands, unacknowledged, |index, result, position| {
                if is_read(&commands[index]) {
                    self.note_read();
                }
                each(result, response_position(self.engine(), &commands[index], position));
            });
        });
    }

    /// Commits an open transaction, or repeats the outcome if it was already committed.
    pub async fn commit(&self, key: TransactionKey) -> Result<Arc<Outcome>, StoreError> {
        Ok(match self.storage.transactions.commit(key)? {
            Committing::Ended(outcome) => outcome,
            Committing::Leased(lease) => {
                let is_long = lease.bytes() >= LONG_WORK_BYTES;
                let storage = Arc::clone(&self.storage);
                let mut commit = lease.into_commit();
                let attempt = move |engine: &Engine, worker: &mut Worker| {
                    // TTLs set in the transaction count from the commit.
                    storage.tick();
                    commit(engine, worker)
                };
                self.run(is_long, attempt).await??
            }
        })
    }

    /// Fails unless the store has reached the minimum revision of a read.
    pub(crate) fn check_revision(&self, revision: Revision) -> Result<(), StoreError> {
        let newest = self.engine().revision();
        if revision <= newest { Ok(()) } else { Err(Error::FutureRevision { revision, newest }.into()) }
    }

    /// Waits until a response that depends on `position` may be sent. Fails if it never may be.
    pub async fn wait_reached(&self, position: Position) -> Result<(), StoreError> {
        let Storage { engine, clock, .. } = &*self.storage;
        if engine.is_reached(position) {
            return Ok(());
        }

        if let Some(_may_block) = self.lone_writer.as_ref().and_then(|lone_writer| lone_writer.note_wait(Instant::now))
        {
            engine.try_append(clock.elapsed_ms());
        }
        self.barrier.wait(engine, position).await.map_err(|_| StoreError::OUTCOME_UNKNOWN)
    }
}

/// Returns the position for which the response to `command` must wait, if the command has seen `position`. A read does not wait
/// for the disk where a GET would not.
#[inline]
fn response_position(engine: &Engine, command: &Command<'_>, position: Position) -> Position {
    if is_read(command) && engine.is_ahead_of_journal() { Position::NONE } else { position }
}

fn deferral_of(executed: &Result<Executed, StoreError>) -> Option<Deferral> {
    match executed {
        Ok(Executed { result: Err(Error::Deferred(deferral)), .. }) => Some(*deferral),
        _ => None,
    }
}

/// Checks the limits of a whole transaction. The REST parser only checks each of its arrays separately, and the engine enforces
/// the higher limits of the Redis protocol.
#[inline]
pub(crate) fn check_transaction(limits: &Limits, command: &Command<'_>) -> Result<(), LimitExceeded> {
    if matches!(command, Command::Transaction(_)) { limits.check(command) } else { Ok(()) }
}

fn execute(
    storage: &Storage,
    worker: &mut Worker,
    call: &Call,
    limits: &Limits,
    command: &Command<'_>,
    scope: Scope,
) -> Result<Executed, StoreError> {
    if let Err(exceeded) = check_transaction(limits, command) {
        worker.count_rejected(command);
        return Err(exceeded.into());
    }

    // A write that waits for a lock must not find out only when it commits.
    let engine = &storage.engine;
    if engine.refuses_commits() && !is_read(command) {
        return Err(StoreError::NoLeader);
    }
    if call.claims.as_ref().is_some_and(|claims| !claims.admit(encoded_bytes(returned_bytes(engine, worker, command))))
    {
        return Err(StoreError::NoResponseMemory);
    }

    storage.tick_for(slice::from_ref(command));
    let result = worker.as_writer(call.writer.clone(), |worker| {
        Ok::<_, StoreError>(match call.transaction {
            None if call.unacknowledged == Position::NONE => match scope {
                Scope::Brief => engine.execute_brief(worker, command),
                Scope::Long => engine.execute(worker, command),
            },
            None => {
                let mut only = None;
                engine.execute_batch(worker, slice::from_ref(command), call.unacknowledged, |_, result, _| {
                    only = Some(result)
                });
                only.expect("every command has a result")
            }
            Some(key) => storage.transactions.lease(key, slice::from_ref(command))?.execute(engine, worker, command),
        })
    })?;

    if matches!(result, Err(Error::NotLeader)) {
        return Err(StoreError::NoLeader);
    }

    let position =
        if call.publishes { worker.position() } else { response_position(engine, command, worker.position()) };
    let receipt = Receipt { position, ..call.receipt };
    Ok(Executed { result, receipt, partitions: None })
}

/// Returns the size of a key's value. The lookup does not count as an access to the key.
pub(crate) fn stored_bytes(engine: &Engine, worker: &mut Worker, key: &Key<'_>) -> usize {
    match engine.execute(worker, &Command::Peek { key: key.borrow() }) {
        Ok(Reply::Got { entry: Some(entry), .. }) => entry.string_len().unwrap_or(0),
        _ => 0,
    }
}

/// Estimates the size of the values that a write transaction will return, from the values that are currently stored.
fn returned_bytes(engine: &Engine, worker: &mut Worker, command: &Command<'_>) -> usize {
    let Command::Transaction(transaction) = command else { return 0 };
    // The engine admits the exact size of an encoder's output.
    if transaction.encoder.is_some() {
        return 0;
    }

    let mut branch_bytes = |commands: &[Command<'_>]| -> usize {
        let keys =
            commands.iter().filter(|command| matches!(command, Command::Get { .. })).filter_map(Command::single_key);
        keys.map(|key| stored_bytes(engine, worker, key)).sum()
    };
    branch_bytes(transaction.branch(true)).max(branch_bytes(transaction.branch(false)))
}
