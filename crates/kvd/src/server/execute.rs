//! Executes authorized commands, directly or in an open transaction, and builds their responses. A response is held
//! back until the state that it reflects is visible to readers. Slow work runs on the blocking thread pool.

mod replies;
mod waiting;

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use kvd_engine::{Awaited, Engine, Found, Position, SHARED_BYTES, Worker};
use kvd_journal::COPIED_BYTES_MIN;
use kvd_resp::parse::LARGE_BYTES;
use kvd_types::{Command, Database, Error, Key, Modify, Now, Reply, Rule, Ttl};
use kvd_wire::rest::body::BeginAnswer;
use kvd_wire::rest::database::check_within;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::request::{Batch, Begin};
use kvd_wire::rest::response::{ResponseBuilder, StoreContext};
use kvd_wire::rest::transaction::TransactionId;

use self::replies::returned_bytes;
pub(super) use self::replies::{batch_bytes, is_read, stored_bytes};
use super::authorize::{Permission, Principal};
use super::blocking::{self, Failed};
use super::delete_prefix::delete_prefix;
use super::outbound::{self, Claims, encoded_bytes};
use super::partitions::Router;
use super::state::ServerState;
use super::transactions::{Committing, TransactionKey, remembered_bytes};
use super::visibility_wait::VisibilityWaiters;

/// The size from which a batch is parsed or encoded on a blocking thread. Parsing this much takes about a millisecond,
/// which would stall the worker's other connections.
pub(super) const LONG_WORK_BYTES: usize = 256 << 10;

// A value shorter than `LARGE_BYTES` may be a slice of its request. The store and the journal must copy it, or they
// would keep the whole request in memory.
const _: () = assert!(LARGE_BYTES <= SHARED_BYTES && LARGE_BYTES <= COPIED_BYTES_MIN);

/// Runs commands for one worker.
pub(super) struct Executor {
    index: usize,
    shared: Arc<ServerState>,
    /// This thread's engine worker, created when the first command runs.
    worker: RefCell<Option<Worker>>,
    answers: VisibilityWaiters,
    /// The read index state that linearizable reads wait on. Only used in a cluster.
    reads: OnceCell<kvd_cluster::Reads>,
    router: Rc<Router>,
}

/// The reason why a response cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BarrierError {
    /// The commit may or may not become visible.
    OutcomeUnknown,
    /// This member cannot confirm that its data is current.
    NoLeader,
}

impl Executor {
    pub(super) fn new(index: usize, shared: &Arc<ServerState>, router: Rc<Router>) -> Executor {
        let (shared, worker) = (Arc::clone(shared), RefCell::new(None));
        Executor { index, shared, worker, answers: VisibilityWaiters::default(), reads: OnceCell::new(), router }
    }

    /// Returns this worker's router for partitioned stores.
    pub(super) fn router(&self) -> &Rc<Router> {
        &self.router
    }

    /// Runs one command, inside `transaction` if one is given.
    ///
    /// # Errors
    /// Fails if the engine rejects the command, a read precondition does not hold, the transaction is unavailable, the
    /// store is still loading, or the disk has failed.
    pub(super) async fn run(
        &self,
        principal: &Principal,
        command: Command<'_>,
        answer: ResponseBuilder,
        transaction: Option<TransactionId>,
    ) -> Result<Response<Bytes>, Problem> {
        if matches!(command, Command::ListSorted(_)) {
            // A sorted listing scans every key, so it runs on a blocking thread.
            let reads = answer.reads(self.shared.reads);
            let (command, principal) = (command.into_owned(), principal.clone());
            let run = move |shared: &ServerState, thread| {
                run_here(shared, &principal, thread, transaction, &command, &answer, 0)
            };
            return self.run_blocking(reads, run).await;
        }
        let reads = answer.reads(self.shared.reads);
        self.wait_for_revision(reads).await?;
        if self.is_clock_paused() && uses_ttl(&command, self.shared.default_ttl_ms.is_some()) {
            self.wait_for_clock().await;
        }
        let since = self.leadership();
        let engine = enter(&self.shared, principal, &command, &answer)?;
        // On a replica, this request holds locks while it runs. It must therefore reserve memory for its response
        // before the write, instead of waiting for memory afterwards.
        if self.shared.partition.is_some() && transaction.is_none() && !is_read(&command) {
            let bytes = self.with_worker(engine, |worker| returned_bytes(engine, worker, &command));
            if !outbound::admit(encoded_bytes(bytes)) {
                return Err(Problem::busy());
            }
        }
        let name = transaction.map(|id| TransactionKey { id, owner: principal.owner() });
        let (result, position) = self.with_worker(engine, |worker| {
            let result = execute(engine, &self.shared, worker, name, &command, &answer);
            (result, worker.position())
        });
        let result = result?;
        self.wait_visible(position, reads, since).await?;
        let reply = result.map_err(|error| answer.command_error(&command, error))?;
        let store = store(engine, &self.shared, &command);
        let bytes = batch_bytes(&reply);
        if bytes < LONG_WORK_BYTES {
            return answer.respond(store, &command, reply);
        }
        let reserved = match is_read(&command) {
            true if outbound::claim(encoded_bytes(bytes)) => None,
            true => return Err(Problem::busy()),
            false if self.shared.partition.is_some() => None,
            false => Box::pin(outbound::wait_for(encoded_bytes(bytes))).await,
        };
        let command = command.into_owned();
        let response = blocking::run(move |_| answer.respond(store, &command, reply)).await??;
        Ok(match reserved {
            Some(reserved) => response.map(|body| reserved.attach(body)),
            None => response,
        })
    }

    /// Parses and runs a batch request.
    pub(super) async fn run_batch(
        &self,
        principal: &Principal,
        batch: Batch,
        body: Bytes,
        mut answer: ResponseBuilder,
        transaction: Option<TransactionId>,
    ) -> Result<Response<Bytes>, Problem> {
        if body.len() < LONG_WORK_BYTES {
            let command = read_batch(&batch, &body, &mut answer, transaction)?;
            return self.run(principal, command, answer, transaction).await;
        }
        self.wait_for_clock().await;
        let (principal, reads) = (principal.clone(), answer.reads(self.shared.reads));
        self.run_blocking(reads, move |shared, thread| {
            let command = read_batch(&batch, &body, &mut answer, transaction)?;
            run_here(shared, &principal, thread, transaction, &command, &answer, body.len())
        })
        .await
    }

    /// Deletes all keys that start with `prefix`. After a failure some keys may already be deleted, and the error says
    /// how many.
    pub(super) async fn delete_prefix(
        &self,
        principal: &Principal,
        prefix: Key<'_>,
        answer: ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        let since = self.leadership();
        let inside = self.shared.authorize(principal, &Permission::DeletePrefix(&prefix))?;
        let engine = inside.engine()?;
        let (on_thread, prefix, refusing) = (engine.clone(), prefix.into_owned(), answer.clone());
        // Like every write, the deletion continues if the client disconnects.
        let deletion = blocking::run(move |_| delete_prefix(&on_thread, &prefix, &refusing)).await?;
        self.wait_visible(deletion.position, Reads::Linearizable, since).await?;
        match deletion.failure {
            Some(problem) => Err(problem),
            None => Ok(answer.deleted_all(deletion.revision, deletion.deleted)),
        }
    }

    /// Opens a transaction. Fails if too many are open or the body is invalid.
    pub(super) async fn begin(
        &self,
        principal: &Principal,
        begin: Begin,
        body: Bytes,
        answer: ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        let since = self.leadership();
        let inside = self.shared.authorize(principal, &Permission::Transaction)?;
        let engine = inside.engine()?;
        let (database, is_short) = (begin.database, body.len() < LONG_WORK_BYTES);
        let mode = if is_short { begin.mode(&body) } else { blocking::run(move |_| begin.mode(&body)).await? }?;
        let begun = inside.transactions.begin(engine, mode, database, principal.owner());
        let begun = begun.map_err(|error| answer.request_error(error))?;
        // The transaction reads the newest commits, which a power failure could still undo. Wait until they are
        // visible.
        self.wait_visible(begun.position, Reads::Linearizable, since).await?;
        let idle_timeout_ms = self.shared.limits.transaction_idle_timeout.as_millis() as u64;
        Ok(answer.begun(&BeginAnswer {
            id: begun.name.id.to_string(),
            mode,
            revision: begun.revision,
            idle_timeout_ms,
        }))
    }

    /// Commits a transaction, or repeats the outcome if it was already committed. Fails with a conflict if a key that
    /// the transaction read has changed.
    pub(super) async fn commit(
        &self,
        principal: &Principal,
        id: TransactionId,
        answer: ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        self.wait_for_clock().await;
        let since = self.leadership();
        let inside = self.shared.authorize(principal, &Permission::Transaction)?;
        let engine = inside.engine()?;
        // TTLs set in the transaction count from the commit.
        inside.opened().clock.tick_for_ttl(engine);
        let outcome = match inside.transactions.commit(TransactionKey { id, owner: principal.owner() })? {
            Committing::Ended(outcome) => outcome,
            Committing::Leased(lease) if lease.bytes() < LONG_WORK_BYTES => {
                self.with_worker(engine, |worker| lease.commit(engine, worker))
            }
            Committing::Leased(lease) => {
                let on_thread = engine.clone();
                blocking::run(move |_| lease.commit(&on_thread, &mut on_thread.worker())).await?
            }
        };
        self.wait_visible(outcome.position, Reads::Linearizable, since).await?;
        match &outcome.result {
            Ok(revision) => Ok(answer.committed(*revision)),
            Err(error) => Err(answer.request_error(error.clone())),
        }
    }

    pub(super) fn roll_back(
        &self,
        principal: &Principal,
        id: TransactionId,
        answer: &ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        let inside = self.shared.authorize(principal, &Permission::Transaction)?;
        inside.transactions.roll_back(TransactionKey { id, owner: principal.owner() })?;
        Ok(answer.done())
    }

    /// Runs an entire request on a blocking thread.
    async fn run_blocking(
        &self,
        reads: Reads,
        work: impl FnOnce(&ServerState, OnThread) -> Result<Done, Problem> + Send + 'static,
    ) -> Result<Response<Bytes>, Problem> {
        self.wait_for_revision(reads).await?;
        let (shared, since, claims) = (Arc::clone(&self.shared), self.leadership(), Claims::current());
        let Done { answer, position } = blocking::run(move |awaited| work(&shared, (awaited, claims))).await??;
        self.wait_visible(position, reads, since).await?;
        answer
    }

    /// Runs a client's pipelined commands in order, each as a separate operation, and passes each result and its
    /// position to `answer`. Reads see the client's earlier writes up to `unanswered`, even if those are not
    /// acknowledged yet.
    pub(super) fn run_many(
        &self,
        engine: &Engine,
        commands: &[Command<'_>],
        unanswered: Position,
        mut answer: impl FnMut(Result<Reply, Error>, Position),
    ) {
        let has_default = self.shared.default_ttl_ms.is_some();
        if commands.iter().any(|command| uses_ttl(command, has_default)) {
            self.shared.resources.opened().clock.tick_for_ttl(engine);
        }
        self.with_worker(engine, |worker| {
            engine.execute_batch(worker, commands, unanswered, |_, result, position| answer(result, position));
        });
    }

    /// Looks up each key independently in the visible state, and passes the result to `take`.
    pub(super) fn get_many(
        &self,
        engine: &Engine,
        database: Database,
        keys: &[&[u8]],
        mut take: impl FnMut(Option<Found<'_>>),
    ) {
        self.with_worker(engine, |worker| engine.get_many_in(worker, database, keys, |_, found| take(found)));
    }

    /// Runs one slow command on a blocking thread.
    pub(super) async fn run_long(
        &self,
        engine: &Engine,
        command: Command<'static>,
        unanswered: Position,
    ) -> Result<(Result<Reply, Error>, Position), Failed> {
        if uses_ttl(&command, self.shared.default_ttl_ms.is_some()) {
            self.shared.resources.opened().clock.tick_for_ttl(engine);
        }
        let engine = engine.clone();
        let answered = blocking::run(move |_| {
            let mut answered = None;
            engine.execute_batch(&mut engine.worker(), &[command], unanswered, |_, result, position| {
                answered = Some((result, position));
            });
            answered.expect("every command produces a result")
        });
        answered.await
    }

    /// Calls `work` with this thread's engine worker.
    pub(super) fn with_worker<R>(&self, engine: &Engine, work: impl FnOnce(&mut Worker) -> R) -> R {
        let mut worker = self.worker.borrow_mut();
        let worker = worker.get_or_insert_with(|| engine.worker());
        worker.follow_memory_policy();
        work(worker)
    }

    /// Returns whether the store is loaded and this server is standalone or the leader.
    #[inline]
    pub(super) fn is_leader_or_standalone(&self) -> bool {
        self.shared.resources.loaded().is_some_and(|engine| !engine.is_follower())
    }

    /// Returns whether this server can serve plain GETs from its own store. A follower can if local reads are enabled.
    /// A partitioned node cannot, because its own store has no keys.
    #[inline]
    pub(super) fn serves_gets(&self) -> bool {
        // The order matters: `node()` is only set once the store is loaded.
        (self.is_leader_or_standalone() || self.shared.reads.is_local() && self.is_loaded())
            && self.shared.node().is_none()
    }

    #[inline]
    pub(super) fn is_loaded(&self) -> bool {
        self.shared.resources.loaded().is_some()
    }

    /// Returns the maximum memory that a single write may use, in bytes.
    pub(super) fn write_bytes_max(&self) -> u64 {
        self.shared.resources.loaded().map_or(u64::MAX, Engine::write_bytes_max)
    }

    /// Returns the store's current time, for responses that include expiry times.
    pub(super) fn now(&self) -> Now {
        self.shared.resources.opened().now()
    }

    /// Returns whether a response that reflects `position` can be sent without waiting.
    #[inline]
    pub(super) fn can_respond(&self, position: Position) -> bool {
        self.is_visible(position) && self.shared.member().is_none()
    }

    /// Returns whether `position` is visible to readers.
    #[inline]
    pub(super) fn is_visible(&self, position: Position) -> bool {
        self.shared.resources.loaded().is_some_and(|engine| engine.is_visible(position))
    }
}

/// Parses a batch. Values are copied for an open transaction, because it retains them and would otherwise keep the
/// whole body in memory.
fn read_batch<'b>(
    batch: &Batch,
    body: &'b Bytes,
    answer: &mut ResponseBuilder,
    transaction: Option<TransactionId>,
) -> Result<Command<'b>, Problem> {
    if transaction.is_some() { batch.command(body, answer) } else { batch.command_in(body, answer) }
}

fn enter<'s>(
    shared: &'s ServerState,
    principal: &Principal,
    command: &Command<'_>,
    answer: &ResponseBuilder,
) -> Result<&'s Engine, Problem> {
    match shared.authorize(principal, &Permission::Run(slice::from_ref(command))) {
        Ok(inside) => inside.engine(),
        Err(denied) => Err(answer.forbid(command, denied.part(), denied.detail())),
    }
}

/// The request state passed to a blocking thread: the cancellation signal, and the request's claims on the response
/// memory budget.
type OnThread = (Awaited, Option<Arc<Claims>>);

/// A request's result, and the position that must be visible before it is sent.
struct Done {
    answer: Result<Response<Bytes>, Problem>,
    position: Position,
}

/// Executes a command with a new engine worker and builds the response. `request_bytes` is the request's share of the
/// body budget.
fn run_here(
    shared: &ServerState,
    principal: &Principal,
    (awaited, claims): OnThread,
    transaction: Option<TransactionId>,
    command: &Command<'_>,
    answer: &ResponseBuilder,
    request_bytes: usize,
) -> Result<Done, Problem> {
    let engine = enter(shared, principal, command, answer)?;
    let transaction = transaction.map(|id| TransactionKey { id, owner: principal.owner() });
    let mut worker = engine.worker();
    worker.set_request_bytes(request_bytes);
    worker.scan_while(awaited);
    if let Some(claims) = claims.as_ref().filter(|_| transaction.is_none() && !is_read(command))
        && !claims.admit(encoded_bytes(returned_bytes(engine, &mut worker, command)))
    {
        return Err(Problem::busy());
    }
    let result = execute(engine, shared, &mut worker, transaction, command, answer)?;
    let result = result.map_err(|error| answer.command_error(command, error));
    let bytes = encoded_bytes(result.as_ref().map_or(0, batch_bytes));
    if is_read(command) && claims.is_some_and(|claims| !claims.claim(bytes)) {
        return Err(Problem::busy());
    }
    let answer = result.and_then(|reply| answer.respond(store(engine, shared, command), command, reply));
    Ok(Done { answer, position: worker.position() })
}

/// Executes a command, directly or in an open transaction. The inner error comes from the store.
fn execute(
    engine: &Engine,
    shared: &ServerState,
    worker: &mut Worker,
    transaction: Option<TransactionKey>,
    command: &Command<'_>,
    answer: &ResponseBuilder,
) -> Result<Result<Reply, Error>, Problem> {
    // Check the transaction's total size against the REST limits. The parser only checks each array separately, and the
    // engine enforces the higher RESP limits.
    if matches!(command, Command::Transaction(_))
        && let Err(over) = shared.limits.check(command)
    {
        worker.count_rejected(command);
        return Err(answer.command_error(command, over.into()));
    }
    if uses_ttl(command, shared.default_ttl_ms.is_some()) {
        shared.resources.opened().clock.tick_for_ttl(engine);
    }
    match transaction {
        None => Ok(engine.execute(worker, command)),
        Some(name) => {
            let mut lease = shared.resources.transactions.lease(name, remembered_bytes(command))?;
            if let Some(database) = lease.database() {
                check_within(database, command)?;
            }
            Ok(lease.execute(engine, worker, command))
        }
    }
}

/// Returns whether a command sets an expiry. `has_default` says whether a default TTL is configured.
///
/// The store's time advances in steps, so it must be updated before such a command. Otherwise a TTL would be shortened,
/// and a time that has just passed would appear to be in the future.
pub(super) fn uses_ttl(command: &Command<'_>, has_default: bool) -> bool {
    let counts = |ttl: &Ttl| matches!(ttl, Ttl::Ms(_) | Ttl::At(_)) || has_default && *ttl == Ttl::Default;
    match command {
        Command::Set(set) => counts(&set.ttl),
        Command::MultiSet { sets } => sets.iter().any(|set| counts(&set.ttl)),
        Command::Modify(Modify { rule: Rule::Expire { ttl, .. }, .. }) => counts(ttl),
        Command::Modify(_) => has_default,
        Command::Transaction(transaction) => {
            let mut all = transaction.commands.iter().chain(transaction.otherwise.iter().flatten());
            all.any(|command| uses_ttl(command, has_default))
        }
        _ => false,
    }
}

fn store(engine: &Engine, shared: &ServerState, command: &Command<'_>) -> StoreContext {
    // Report a TTL that was just set exactly as given, without subtracting the time since the write.
    let is_given = uses_ttl(command, shared.default_ttl_ms.is_some());
    let now = if is_given { engine.now() } else { shared.resources.opened().now() };
    StoreContext { epoch: engine.epoch(), now }
}
