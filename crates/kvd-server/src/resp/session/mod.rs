//! A client's state and its buffered replies. A session does no I/O: a connection, an HTTP request or a forwarded batch feeds it
//! requests, and takes its output.
//!
//! | Module | Purpose |
//! |---|---|
//! | `responses`, `reply_mode` | Holding back replies until their commits are visible, and CLIENT REPLY |
//! | `login` | Authentication |
//! | `memory` | The charges in the clients' budget |
//! | `queue` | The state of MULTI and WATCH |
//! | `pushes`, `subscriptions`, `tracking` | Push messages: their order, subscriptions, and client-side caching |
//! | `blocked` | Requests that wait |

pub(crate) mod blocked;
pub(crate) mod login;
pub(crate) mod memory;
pub(crate) mod pushes;
pub(crate) mod queue;
pub(crate) mod reply_mode;
pub(crate) mod responses;
pub(crate) mod subscriptions;
pub(crate) mod tracking;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use kvd_engine::{Engine, Scope, no_touch};
use kvd_redis::CommandSpec;
use kvd_redis::Commands;
use kvd_redis::reply::ReplyFormat;
use kvd_resp::encode::Output;
use kvd_resp::error::{LOADING, NO_LEADER, RespError};
use kvd_rest::reads::Reads;
use kvd_store::{
    Access, Account, CLIENTS, Charge, CommandRef, Context, Executed, NoRoom, Published, Receipt, SMALL_BYTES, Store,
    StoreError,
};
use kvd_types::Command;
use kvd_types::{Database, Key, Revision};
use tokio::time::Instant;

use self::login::Login;
use self::memory::Memory;
use self::pushes::Listener;
use self::queue::{Queue, Watched};
use self::reply_mode::Replies;
use self::responses::Waiting;
use super::clients::Registered;
use super::long_run::LongRun;
use super::service::{IoBuffers, Service};
use crate::net::connection_info::ConnectionInfo;
use crate::pubsub::order::Turn;
use crate::state::ServerState;

/// The memory of the largest transaction that moves with its connection.
const MOVED_BYTES_MAX: usize = 1 << 20;

/// The state of one client.
pub(crate) struct Session<'s> {
    pub(crate) service: &'s Service,
    pub(crate) server: &'s ServerState,
    /// `None` while the store is loading.
    pub(crate) store: Option<&'s Store>,
    /// `None` in the session of a forwarded batch.
    pub(crate) origin: Option<Origin<'s>>,
    pub(crate) login: Login,
    /// This session's entry in the client registry.
    pub(crate) client: Registered<'s>,
    pub(crate) output: Output,
    /// `None` in the session of a forwarded batch.
    pub(crate) memory: Option<Memory>,
    /// The amount of unsent output, in bytes, at which execution pauses until the client reads its responses.
    pub(crate) turn_bytes: usize,
    /// The database chosen with SELECT.
    pub(crate) database: Database,
    /// The most recent command.
    pub(crate) last_command: Option<&'static CommandSpec>,
    /// When the fast path of a partitioned store started the GETs that it then left to the ordinary path.
    pub(crate) gets_started: Option<std::time::Instant>,
    /// How often that fast path will be skipped.
    pub(crate) gets_to_skip: u8,
    /// The size that the next values of that fast path are unlikely to exceed.
    pub(crate) value_bytes_max: u16,
    /// The commands queued by MULTI. `None` outside a transaction.
    pub(crate) queue: Option<Queue>,
    /// The WATCH conditions that must hold for EXEC.
    pub(crate) watched: Watched,
    /// The read consistency level, and what the buffered responses must wait for.
    pub(crate) receipt: Receipt,
    /// The buffered responses that must pass the store's barrier, if any.
    waiting: Option<Waiting>,
    /// Whether a response must wait until a quorum confirms this member's leadership, unless it concerns only the connection.
    pub(crate) confirms: bool,
    /// Whether this member is a follower, which must proxy requests that need the leader.
    pub(crate) is_follower: bool,
    /// Whether the leader has a session for this connection too. Every change of a setting must then run there, so that the two
    /// sessions keep the same settings.
    pub(crate) has_upstream: bool,
    /// Whether the latest request has neither run nor got a reply, because the leadership is moving.
    pub(crate) is_withdrawn: bool,
    /// Whether this member has reached a read index obtained after the current requests arrived. On the leader of a node group,
    /// this means that a quorum has confirmed its leadership since then.
    pub(crate) has_read_index: bool,
    /// The scope with which the next job starts. It is `Long` if a first attempt at that job has already proved too long.
    pub(crate) job_scope: Cell<Scope>,
    /// Whether reads in a cluster are `local`. The first request that is not a read ends that.
    pub(crate) is_relaxed: bool,
    /// The state for push messages. `None` unless the client subscribes, tracks keys or runs MONITOR.
    pub(crate) listener: Option<Box<Listener<'s>>>,
    /// Messages and invalidations to deliver to other clients when the responses are sent.
    pub(crate) outbox: Outbox,
    pub(crate) replies: Replies,
    /// Whether CLIENT NO-TOUCH is on.
    pub(crate) is_no_touch: bool,
    /// The partitions that the client may have written to, for WAIT. `None` stands for any partition.
    pub(crate) written: BTreeSet<Option<u16>>,
    /// Whether requests must pass through `route`. A single flag keeps the fast path to one branch.
    pub(crate) needs_slow_path: bool,
    /// Whether a waiting request must reply now, because the client has finished or the server is stopping.
    pub(crate) is_ending: bool,
    /// Whether a buffered reply may report an unknown outcome. The output must then be reviewed before the next request runs.
    pub(crate) needs_review: bool,
    /// Whether to close the connection after sending the buffered output.
    pub(crate) should_close: bool,
}

/// A message or cache invalidation to deliver to other connections.
pub(crate) enum Notification {
    Message(Published),
    /// The turn of a commit with messages. On a replica, the messages precede it in the outbox. Elsewhere, the turn has them,
    /// and the number says how many of the first ones are published even if the commit fails.
    Turn(Turn, usize),
    Changed(Key<'static>, Revision),
    Cleared(Database, Revision),
}

/// Outgoing notifications, each with a flag that says whether to drop it if the pending commit fails.
pub(crate) type Outbox = Vec<(Notification, bool)>;

/// The connection of a session's client.
#[derive(Clone, Copy)]
pub(crate) struct Origin<'s> {
    pub(crate) info: &'s ConnectionInfo,
    /// The connection's account in the clients' budget.
    pub(crate) account: &'s Arc<Account>,
    /// Whether the commands have arrived in an HTTP request.
    pub(crate) is_http: bool,
}

impl<'s> Session<'s> {
    pub(crate) fn new(
        service: &'s Service,
        origin: Option<Origin<'s>>,
        login: Login,
        client: Registered<'s>,
    ) -> Session<'s> {
        let server = &*service.worker.server;
        Session {
            service,
            server,
            store: None,
            origin,
            login,
            client,
            output: Output::default(),
            memory: origin.map(|origin| Memory::new(origin.account)),
            turn_bytes: CLIENTS.turn_bytes(),
            database: Database::ZERO,
            last_command: None,
            gets_started: None,
            gets_to_skip: 0,
            value_bytes_max: SMALL_BYTES as u16,
            queue: None,
            watched: Watched::default(),
            receipt: Receipt::new(None, server.reads),
            waiting: None,
            confirms: false,
            is_follower: false,
            has_upstream: false,
            is_withdrawn: false,
            has_read_index: false,
            job_scope: Cell::new(Scope::Brief),
            is_relaxed: false,
            listener: None,
            outbox: Outbox::new(),
            replies: Replies::default(),
            is_no_touch: false,
            written: BTreeSet::new(),
            needs_slow_path: false,
            is_ending: false,
            needs_review: false,
            should_close: false,
        }
    }

    /// Returns the store, or the error for a server that is still loading.
    #[inline]
    pub(crate) fn store(&self) -> Result<&'s Store, RespError> {
        self.store.ok_or(RespError::Borrowed(LOADING))
    }

    /// Returns the context for a request to the store.
    pub(crate) fn context(&self) -> Context<'_> {
        let cx = Context::new(&self.login.principal, &self.server.config.resp_limits);
        Context { reads: self.receipt.reads, unacknowledged: self.receipt.position, needs_revisions: false, ..cx }
    }

    /// Executes one command, which sees this client's earlier writes. The caller must pass the result's position to
    /// [`Session::begin_response`].
    pub(crate) async fn execute(
        &self,
        command: CommandRef<'_>,
        needs_values: &dyn Fn(usize) -> bool,
        long_run: &LongRun<'_>,
    ) -> Result<Executed, RespError> {
        let cx =
            Context { needs_values, publishes: long_run.publishes, before_long_run: Some(long_run), ..self.context() };
        self.store()?.execute(&cx, command).await.map_err(|error| self.error(error))
    }

    /// Returns the [`LongRun`] for one command. `publishes` says whether messages will follow the command's commit.
    pub(crate) fn long_run(&self, publishes: bool) -> LongRun<'s> {
        LongRun::new(&self.service.shared, self.store, publishes)
    }

    /// Authorizes a command that the server executes without the store.
    pub(crate) fn authorize(&self, access: &Access<'_>) -> Result<(), RespError> {
        self.login.principal.authorize(access).map_err(|denied| self.error(denied))
    }

    /// Authorizes a command that reads the engine directly, and returns the engine.
    pub(crate) fn engine(&self, access: &Access<'_>) -> Result<&'s Engine, RespError> {
        self.store()?.engine(&self.login.principal, access).map_err(|denied| self.error(denied))
    }

    /// Adds the key's access frequency to the format of OBJECT FREQ, if the store tracks it. Other formats stay as they are.
    #[inline]
    pub(crate) fn with_frequency(&self, commands: &Commands<'_>, format: ReplyFormat) -> ReplyFormat {
        match (format, commands) {
            (ReplyFormat::Frequency, Commands::One(command @ Command::Peek { key }))
                if self.store.is_some_and(Store::has_keys) =>
            {
                let engine = self.engine(&Access::Commands(std::slice::from_ref(command)));
                // A denied command fails when it runs.
                engine.ok().and_then(|engine| engine.frequency(key)).map_or(format, ReplyFormat::KnownFrequency)
            }
            _ => format,
        }
    }

    /// Converts a store error of the current command.
    pub(crate) fn error(&self, error: impl Into<StoreError>) -> RespError {
        error.into().to_resp(self.last_command.map_or("", |spec| spec.name))
    }

    /// Withdraws the current request if `error` says that it must run on the next leader, and returns whether it does.
    pub(crate) fn withdraw_after(&mut self, error: &RespError) -> bool {
        self.is_withdrawn = error == NO_LEADER && self.store.is_some_and(Store::confirms_reads);
        self.is_withdrawn
    }

    /// Returns the client's account. A forwarded batch has none, because it runs with the claims of its sender.
    pub(crate) fn account(&self) -> Option<&'s Arc<Account>> {
        Some(self.origin?.account)
    }

    /// Returns whether another member proxies the client's connection.
    pub(crate) fn is_proxied(&self) -> bool {
        self.origin.is_some_and(|origin| origin.info.is_forwarded)
    }

    /// Returns the current time from the worker's coarse clock.
    #[inline]
    pub(crate) fn now(&self) -> Instant {
        self.service.worker.clock.get()
    }

    /// Records the latest command and its time for CLIENT LIST.
    pub(crate) fn record_activity(&mut self) {
        let now = self.now();
        let mut info = self.client.info();
        info.command = self.last_command;
        info.active = now;
    }

    pub(crate) fn select(&mut self, database: Database) {
        if std::mem::replace(&mut self.database, database) != database {
            self.client.info().database = database;
        }
    }

    /// Applies CLIENT NO-TOUCH. Only a connection's own task may turn it on.
    pub(crate) fn set_no_touch(&mut self, is_on: bool) {
        self.is_no_touch = is_on;
        self.client.info().is_no_touch = is_on;
        no_touch::set(is_on);
        self.update_slow_path();
    }

    /// Borrows I/O buffers from the worker's pool.
    pub(crate) fn acquire_buffers(&mut self, read_bytes: usize) -> IoBuffers {
        let mut buffers = self.service.acquire_buffers(read_bytes);
        let protocol = self.output.protocol();
        std::mem::swap(&mut self.output, &mut buffers.output);
        self.output.set_protocol(protocol);
        buffers
    }

    /// Returns the empty I/O buffers to the worker's pool.
    pub(crate) fn release_buffers(&mut self, mut buffers: IoBuffers) {
        let protocol = self.output.protocol();
        buffers.output = std::mem::replace(&mut self.output, Output::new(protocol));
        self.service.release_buffers(buffers);
        self.set_input_bytes(0);
        self.settle();
    }

    /// Awaits `work`, and then refreshes the client's identity, because its token may have been revoked meanwhile. Every wait
    /// after which the session authorizes a command must use this method.
    #[inline]
    pub(crate) async fn wait<T>(&mut self, work: impl AsyncFnOnce(&mut Self) -> T) -> T {
        let output = work(self).await;
        self.refresh_auth();
        output
    }

    /// Refreshes the client's identity after a wait of the session's owner, such as a connection that has waited for its socket.
    #[inline]
    pub(crate) fn resume(&mut self) {
        self.refresh_auth();
    }

    /// Refreshes the session's view of the store: whether it has loaded, whether this member leads, and what responses must
    /// wait for.
    #[inline]
    pub(crate) fn refresh_store(&mut self) {
        if self.store.is_none() {
            self.store = self.service.worker.store().filter(|store| store.is_ready());
        }
        if let Some(store) = self.store.filter(|store| store.confirms_reads()) {
            let reads = self.receipt.reads;
            self.receipt = Receipt { position: self.receipt.position, ..store.receipt(reads) };
            self.is_follower = self.receipt.leadership.is_none() || store.is_follower();
            self.is_relaxed = reads.is_local();
            self.confirms = !self.is_follower && !reads.is_local();
            self.should_close |=
                self.watched.is_unconfirmed() && self.watched.unconfirmed_in != self.receipt.leadership;
        }
        self.update_slow_path();
    }

    #[inline]
    pub(crate) fn update_slow_path(&mut self) {
        self.needs_slow_path = self.is_follower
            || self.is_relaxed
            || self.is_no_touch
            || self.store.is_some_and(|store| !store.has_keys() || self.confirms && store.is_clock_paused())
            || self.has_unusual_state();
    }

    /// Returns whether the client subscribes, tracks keys, has muted its replies, or is monitored.
    #[inline]
    pub(crate) fn has_unusual_state(&self) -> bool {
        !self.has_plain_replies() || self.service.shared.monitors.any()
    }

    /// Returns whether the client gets one reply for each request, and nothing else.
    #[inline]
    pub(crate) fn has_plain_replies(&self) -> bool {
        self.listener.is_none() && !self.replies.is_restricted()
    }

    /// Changes the read consistency level, after confirming earlier responses under the old level.
    pub(crate) async fn read_from_now_on(&mut self, reads: Reads) {
        self.wait_visible().await;
        self.receipt.reads = reads;
        self.refresh_store();
    }

    /// Returns whether the client has sent MULTI or watches keys.
    #[inline]
    pub(crate) fn is_in_transaction(&self) -> bool {
        self.queue.is_some() || self.watched.kept_bytes() > 0
    }

    /// Returns whether the transaction is small enough to be copied to another member.
    pub(crate) fn has_small_transaction(&self) -> bool {
        self.transaction_bytes() <= MOVED_BYTES_MAX
    }

    /// Marks the open transaction as failed, so that EXEC aborts.
    pub(crate) fn fail_queue(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.has_failed = true;
        }
    }

    /// Ends the transaction, clears the watched keys, and returns the queue.
    pub(crate) fn end_transaction(&mut self) -> Option<Queue> {
        self.client.info().queued = None;
        self.watched.take();
        self.queue.take()
    }
}

/// Charges the session's memory to its client's account.
impl Session<'_> {
    /// Returns the memory of the queue of MULTI and of the watched keys.
    #[inline]
    pub(crate) fn transaction_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.kept_bytes) + self.watched.kept_bytes()
    }

    /// Charges what the session holds. Call this before the session waits, because other clients can then run.
    #[inline]
    pub(crate) fn settle(&mut self) {
        let other_bytes = self.output.held_bytes() + self.transaction_bytes();
        if let Some(memory) = &mut self.memory {
            memory.buffers.set(memory.input_bytes + other_bytes);
            memory.claims = None;
        }
    }

    /// Records the memory of the input, which the next [`Session::settle`] charges.
    #[inline]
    pub(crate) fn set_input_bytes(&mut self, bytes: usize) {
        if let Some(memory) = &mut self.memory {
            memory.input_bytes = bytes;
        }
    }

    /// Records the memory of the input and of its large arguments, and charges both.
    pub(crate) fn charge_input(&mut self, input_bytes: usize, value_bytes: usize) {
        if let Some(memory) = &mut self.memory {
            memory.values.set(value_bytes);
            memory.input_bytes = input_bytes;
        }
        self.settle();
    }

    /// Raises the charge for large arguments to `bytes`, and waits if the budget is exhausted.
    pub(crate) async fn reserve_values(&mut self, bytes: usize) -> Result<(), NoRoom> {
        self.wait(async |session| match &mut session.memory {
            Some(memory) => memory.values.reserve(bytes).await,
            None => Ok(()),
        })
        .await
    }

    /// Charges a queue that EXEC has taken from the session. Its values are about to become stored data.
    pub(crate) fn charge_queue(&self, queue: &Queue) -> Option<Charge> {
        let mut charge = self.account().filter(|_| queue.kept_bytes > SMALL_BYTES)?.charge_for_data();
        charge.set(queue.kept_bytes);
        Some(charge)
    }

    /// Adopts the budget's current limit on what the session may allocate without waiting.
    #[inline]
    pub(crate) fn refresh_turn(&mut self) {
        self.turn_bytes = CLIENTS.turn_bytes();
    }

    /// Returns whether the budget is exhausted, so that the session must send each reply before it runs the next request.
    #[inline]
    pub(crate) fn is_frugal(&self) -> bool {
        self.turn_bytes == SMALL_BYTES
    }

    /// Returns whether the output must be sent before further requests run.
    #[inline]
    pub(crate) fn is_output_full(&self) -> bool {
        self.output.len() >= self.turn_bytes
    }

    /// Runs `attempt` with claims on the client's budget, and again after a wait if they are refused. The claims last until the
    /// next [`Session::settle`]. A forwarded batch already has the claims of its sender, who also repeats it.
    pub(crate) async fn bounded<T>(&mut self, mut attempt: impl AsyncFnMut(&mut Self) -> T) -> Result<T, NoRoom> {
        let Some(account) = self.account() else { return Ok(attempt(self).await) };
        self.settle();

        let mut has_waited = false;
        let attempt = async || {
            if std::mem::replace(&mut has_waited, true) {
                // The client's permissions may have changed meanwhile.
                self.refresh_auth();
            }
            attempt(self).await
        };
        let (result, claims) = account.bounded(attempt).await?;

        if let Some(memory) = &mut self.memory {
            memory.claims = Some(claims);
        }
        Ok(result)
    }
}
