//! Connection timeouts. Each connection is in one phase at a time, and each phase has its own limit. A periodic sweep
//! on the worker closes connections that exceed it, so requests never set a timer or read a clock. Sessions report when
//! a request starts and ends, and socket activity drives the other transitions.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use kvd_rest::clients::ClientEntry;
use kvd_store::{Account, Allowance, CLIENTS, Pressure, Principal, STALLED_TIMEOUT, every};
use kvd_types::Limits;
use tokio::task::AbortHandle;
use tokio::time::{Instant, Interval};

use super::closings::{self, Reason};
use super::holders::Holder;
use super::inquiries::{Inquiry, shown};
use super::liveness;

/// How often slow work checks whether its client is still connected.
pub(crate) const DISCONNECT_CHECK_PERIOD: Duration = Duration::from_millis(500);

/// A client has stalled if it sends and reads less than this many bytes in [`STALLED_TIMEOUT`].
const PROGRESS_BYTES_MIN: usize = 8 << 10;

/// How long buffers must exceed the spare memory before paused clients are closed. A large request does so only briefly.
const EXCESS_DURATION_MIN: Duration = Duration::from_secs(10);

/// How long a client may take to authenticate, if authentication is required.
const AUTH_TIMEOUT: Duration = Duration::from_secs(10);

/// Unauthenticated clients may use at most the connection limit divided by this value.
const UNAUTHENTICATED_SHARE: usize = 4;

/// Each worker allows at least this many unauthenticated connections.
const UNAUTHENTICATED_MIN: usize = 4;

/// Each sweep checks the TCP state of one in this many connections, which spreads out the system calls.
const LIVENESS_SWEEPS: RawFd = 16;

/// The state of a connection, which determines its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waiting for the client's next request. The timeout is `keep_alive_timeout`.
    Idle,
    /// Waiting for the rest of a partially received request header. The timeout is `header_timeout`.
    Head,
    /// Waiting for the server's response. This phase has no timeout.
    Request,
    /// Waiting for a request body, which has its own timeout.
    Body,
    /// Waiting for a RESP client's next request, or for the turn of its blocking command. This phase has no timeout.
    Resting,
    /// Waiting for the client to read the data sent to it. The timeout is `body_idle_timeout`, under some [`Conditions`].
    Unread,
    /// Waiting for the rest of a partially received RESP request. The timeout is that of `Unread`.
    PartialRequest,
    /// Waiting for the next part of a streaming response. This phase has no timeout.
    Stream,
}

/// The state of the server that decides whether a paused client times out. Closing a connection is never harmless, because
/// clients then resend their commands and miss messages.
pub(crate) struct Conditions {
    /// Whether the operator has changed `body_idle_timeout`.
    pub(crate) is_timeout_set: bool,
    pub(crate) are_connections_short: bool,
    pub(crate) pressure: Pressure,
}

impl Conditions {
    /// Returns why a client must not pause, if there is a cause.
    fn cause_against_pause(&self, timer: &ConnectionTimer) -> Option<&'static str> {
        let is_exporting = timer.is_streaming() && !timer.is_endless();
        match () {
            () if self.is_timeout_set => Some("that setting differs from its default"),
            () if !timer.is_trusted() => Some("it has not authenticated"),
            () if timer.is_closing.get() => Some("it has exceeded a limit"),
            () if timer.has_discarded_input.get() => Some("it sends requests after the end of its connection"),
            () if self.are_connections_short => Some("new clients are waiting for a connection"),
            () if self.pressure.has_excess_buffers => Some("memory is short"),
            () if self.pressure.has_excess_versions && is_exporting => Some("its export keeps too many old versions"),
            () => None,
        }
    }
}

/// One connection's timeout state. Its socket, its session and the sweep share it on a single thread.
pub(crate) struct ConnectionTimer {
    phase: Cell<Phase>,
    since: Cell<Instant>,
    clock: Rc<Cell<Instant>>,
    /// Whether a streaming response is in progress, in which case an inactive connection is not idle.
    is_streaming: Cell<bool>,
    /// Whether only the client ends the stream, in which case a disconnect must be detected.
    is_endless: Cell<bool>,
    /// Whether the socket is too full for a response, without the knowledge of the protocol.
    has_unsent_output: Cell<bool>,
    /// Whether the client has sent input after the end of its connection.
    has_discarded_input: Cell<bool>,
    /// Wakes the stream's writer when the client has read some data.
    unblocked: Cell<Option<Waker>>,
    /// Aborts the connection's task from any thread. It is set before the task first runs.
    abort_handle: OnceCell<Arc<AbortHandle>>,
    /// The time since which the client has been unauthenticated. `None` if it has authenticated or does not need to.
    unauthenticated_since: Cell<Option<Instant>>,
    /// Whether the client may stay unauthenticated. Its connection still counts towards the share of unauthenticated clients.
    is_auth_optional: Cell<bool>,
    /// Whether only the leader, to which the connection is proxied, knows if the client has authenticated.
    is_unverified: Cell<bool>,
    /// Whether the connection has been counted as closed for a limit.
    is_closing: Cell<bool>,
    /// The TCP socket, for as long as the sweep should check that its remote host responds.
    tcp_descriptor: Cell<Option<RawFd>>,
    /// The connection's account in the clients' budget.
    pub(crate) account: Arc<Account>,
    /// The bytes that the client has sent or read since `progressed_at`.
    moved_bytes: Cell<usize>,
    /// The last sweep at which the client had made progress, or was not expected to.
    progressed_at: Cell<Instant>,
    /// The client's address, for the log.
    pub(crate) address: Cell<Option<SocketAddr>>,
    opened_at: Instant,
    /// The ID under which an HTTP client is listed, or 0 for any other connection.
    pub(crate) id: Cell<u64>,
    /// The identity with which an HTTP client has last authenticated.
    pub(crate) principal: RefCell<Option<Rc<Principal>>>,
}

/// A guard that is held for the duration of a streaming response.
pub(crate) struct Streaming(Rc<ConnectionTimer>);

impl ConnectionTimer {
    fn new(clock: Rc<Cell<Instant>>, allowance: Arc<Allowance>) -> Rc<ConnectionTimer> {
        Rc::new(ConnectionTimer {
            phase: Cell::new(Phase::Idle),
            since: Cell::new(clock.get()),
            progressed_at: Cell::new(clock.get()),
            opened_at: clock.get(),
            clock,
            is_streaming: Cell::new(false),
            is_endless: Cell::new(false),
            has_unsent_output: Cell::new(false),
            has_discarded_input: Cell::new(false),
            unblocked: Cell::new(None),
            abort_handle: OnceCell::new(),
            unauthenticated_since: Cell::new(None),
            is_auth_optional: Cell::new(false),
            is_unverified: Cell::new(false),
            is_closing: Cell::new(false),
            tcp_descriptor: Cell::new(None),
            account: Account::new(&CLIENTS, Some(allowance)),
            moved_bytes: Cell::new(0),
            address: Cell::new(None),
            id: Cell::new(0),
            principal: RefCell::new(None),
        })
    }

    /// Describes an HTTP connection for `/v1/clients`.
    fn entry(&self) -> ClientEntry {
        let millis = |since: Instant| self.now().saturating_duration_since(since).as_millis() as u64;
        let is_idle = self.phase.get() == Phase::Idle;
        let state = match () {
            () if self.is_endless() => "streaming",
            () if is_idle => "idle",
            () => "active",
        };

        let mut entry = ClientEntry::default();
        entry.id = self.id.get();
        entry.protocol = "http".to_owned();
        entry.address = shown(self.address.get());
        entry.user = self.principal.borrow().as_deref().unwrap_or(&Principal::Anyone).name().to_owned();
        entry.state = state.to_owned();
        entry.age_ms = millis(self.opened_at);
        entry.idle_ms = if is_idle { millis(self.since.get()) } else { 0 };
        entry.memory_bytes = self.account.held_bytes() as u64;
        entry
    }

    fn enter(&self, phase: Phase) {
        self.phase.set(phase);
        self.since.set(self.clock.get());
    }

    /// Returns the phase whose limits apply. A client that leaves a response unread is paused, even if its protocol is unaware.
    fn limiting_phase(&self) -> Phase {
        match self.phase.get() {
            Phase::Idle | Phase::Resting | Phase::Stream | Phase::Request if self.has_unsent_output.get() => {
                Phase::Unread
            }
            phase => phase,
        }
    }

    /// Records whether the socket is too full for a response, without the knowledge of the protocol.
    pub(crate) fn set_unsent_output(&self, has_unsent_output: bool) {
        self.has_unsent_output.set(has_unsent_output);
    }

    /// Records that the client has sent input after the end of its connection. It must then read its last responses in time.
    pub(crate) fn note_discarded_input(&self) {
        self.has_discarded_input.set(true);
    }

    /// Records that a complete request header has arrived.
    pub(crate) fn request_begins(&self) {
        self.enter(Phase::Request);
    }

    /// Records that the response is ready and only has to be written.
    pub(crate) fn request_ends(&self) {
        self.enter(self.at_rest());
    }

    /// Starts a streaming response, which has no time limit. An endless stream lasts until the client disconnects.
    pub(crate) fn stream_begins(self: &Rc<Self>, is_endless: bool) -> Streaming {
        self.is_streaming.set(true);
        self.is_endless.set(is_endless);
        Streaming(Rc::clone(self))
    }

    pub(crate) fn is_streaming(&self) -> bool {
        self.is_streaming.get()
    }

    /// Returns whether a stream is in progress that only the client ends.
    pub(crate) fn is_endless(&self) -> bool {
        self.is_endless.get()
    }

    /// Returns the phase to use when there is nothing to read or write.
    fn at_rest(&self) -> Phase {
        if self.is_streaming.get() { Phase::Stream } else { Phase::Idle }
    }

    /// Records that a request is partially received.
    pub(crate) fn rest_is_due(&self) {
        self.enter(Phase::PartialRequest);
    }

    /// Records that the server waits for the rest of a request's header.
    pub(crate) fn head_is_due(&self) {
        self.enter(Phase::Head);
    }

    /// Records that the server waits for a request's body.
    pub(crate) fn body_is_due(&self) {
        self.enter(Phase::Body);
    }

    /// Records that the connection may be silent for any time.
    pub(crate) fn rests(&self) {
        self.enter(Phase::Resting);
    }

    /// Records that the client has sent or read this many bytes.
    #[inline]
    pub(crate) fn has_moved(&self, bytes: usize) {
        self.moved_bytes.set(self.moved_bytes.get().wrapping_add(bytes));
    }

    /// Records progress that restarts the current phase's timeout, such as further requests from a client that does not read.
    pub(crate) fn has_progressed(&self, bytes: usize) {
        self.has_moved(bytes);
        self.since.set(self.clock.get());
    }

    /// Returns whether the client makes no progress while it holds memory that others need. Call this at every sweep.
    fn has_stalled(&self, now: Instant) -> bool {
        let phase = self.limiting_phase();
        let holds_nothing = phase == Phase::Resting && self.account.held_bytes() == 0;
        let is_excused = holds_nothing || matches!(phase, Phase::Request | Phase::Stream | Phase::Idle);
        // Each short request completes, however slowly they follow each other.
        let progress_bytes_min = if phase == Phase::Resting { 1 } else { PROGRESS_BYTES_MIN };
        if is_excused || self.moved_bytes.get() >= progress_bytes_min {
            self.moved_bytes.set(0);
            self.progressed_at.set(now);
        }

        now.saturating_duration_since(self.progressed_at.get()) > STALLED_TIMEOUT
            && if phase == Phase::Resting {
                self.account.blocks_others_while_idle()
            } else {
                self.account.blocks_others()
            }
    }

    /// Records that the client has not read the data sent to it.
    pub(crate) fn reading_is_due(&self) {
        if self.phase.get() != Phase::Unread {
            self.enter(Phase::Unread);
        }
    }

    /// Records that the client has authenticated.
    pub(crate) fn set_authenticated(&self) {
        self.unauthenticated_since.set(None);
        self.is_unverified.set(false);
    }

    /// Leaves the client's authentication to the leader. `is_verified` says whether this member knows the client too.
    pub(crate) fn delegate_authentication(&self, is_verified: bool) {
        self.set_authenticated();
        self.is_unverified.set(!is_verified);
    }

    /// Returns whether the client has authenticated, or does not need to.
    pub(crate) fn is_trusted(&self) -> bool {
        self.unauthenticated_since.get().is_none() && !self.is_unverified.get()
    }

    /// Returns whether the connection may serve another proxied client, after its previous one has left. Nobody must still be
    /// able to abort it on behalf of that client. An unauthenticated client's connection closes, so that such clients stay in
    /// their share.
    pub(crate) fn is_reusable(&self) -> bool {
        let is_abortable = self.abort_handle.get().is_some_and(|handle| Arc::strong_count(handle) > 1);
        let has_misbehaved = self.is_closing.get() || self.has_discarded_input.get();
        self.is_trusted() && !is_abortable && !has_misbehaved && !self.is_streaming()
    }

    /// Gives the next client of a reused connection the timeouts of a new connection.
    pub(crate) fn restart(&self, requires_auth: bool) {
        self.unauthenticated_since.set(requires_auth.then(|| self.now()));
        self.principal.take();
        self.enter(Phase::Idle);
    }

    /// Lifts the authentication deadline.
    pub(crate) fn allow_unauthenticated(&self) {
        self.is_auth_optional.set(true);
    }

    /// Sets the socket whose remote host must respond. A connection that outlives the descriptor must clear it.
    pub(crate) fn set_tcp_descriptor(&self, descriptor: Option<RawFd>) {
        self.tcp_descriptor.set(descriptor);
    }

    /// Returns a handle that aborts the connection.
    pub(crate) fn abort_handle(&self) -> Option<Arc<AbortHandle>> {
        self.abort_handle.get().cloned()
    }

    /// Counts and logs that the connection is being closed for a limit. `cause` completes "closed a connection that".
    pub(crate) fn note_closing(&self, reason: Reason, cause: &str) {
        if !self.is_closing.replace(true) {
            closings::record(reason, self.address.get(), &format!("closed a connection that {cause}"));
        }
    }

    /// Aborts the connection.
    pub(crate) fn abort(&self) {
        if let Some(task) = self.abort_handle.get() {
            task.abort();
        }
    }

    /// Returns the time of the last sweep.
    pub(crate) fn now(&self) -> Instant {
        self.clock.get()
    }

    /// Records that the client has sent data or closed its side.
    pub(crate) fn has_read(&self) {
        if self.phase.get() == Phase::Idle {
            self.enter(Phase::Head);
        }
    }

    /// Records that the socket has accepted some data.
    pub(crate) fn has_written(&self, bytes: usize) {
        self.has_moved(bytes);
        if self.phase.get() == Phase::Unread {
            self.enter(self.at_rest());
            if let Some(waker) = self.unblocked.take() {
                waker.wake();
            }
        }
    }

    /// Records that the socket's send buffer is full.
    pub(crate) fn cannot_write(&self) {
        if matches!(self.phase.get(), Phase::Idle | Phase::Head | Phase::Stream) {
            self.enter(Phase::Unread);
        }
    }
}

impl Streaming {
    /// Returns whether output is waiting for the client to read. If so, the task is woken when the client does.
    pub(crate) fn is_blocked(&self, context: &Context<'_>) -> bool {
        let is_blocked = self.0.phase.get() == Phase::Unread;
        if is_blocked {
            self.0.unblocked.set(Some(context.waker().clone()));
        }
        is_blocked
    }

    /// Returns the time of the last sweep.
    pub(crate) fn now(&self) -> Instant {
        self.0.clock.get()
    }
}

impl Drop for Streaming {
    fn drop(&mut self) {
        self.0.is_streaming.set(false);
        self.0.is_endless.set(false);
        if self.0.phase.get() == Phase::Stream {
            self.0.enter(Phase::Idle);
        }
    }
}

/// One worker's connections and the time limit of each phase.
pub(crate) struct Timeouts {
    idle: Duration,
    head: Duration,
    unread: Duration,
    ticks: Interval,
    /// The time of the last tick, used as a coarse clock for `since`.
    clock: Rc<Cell<Instant>>,
    allowance: Arc<Allowance>,
    connections: Vec<Weak<ConnectionTimer>>,
    /// The unauthenticated connections, oldest first.
    unauthenticated: VecDeque<Weak<ConnectionTimer>>,
    unauthenticated_max: usize,
    /// Selects the descriptors whose TCP state the current sweep checks. It is below [`LIVENESS_SWEEPS`].
    liveness_round: RawFd,
    /// Since when every sweep has found excess buffers.
    excess_since: Option<Instant>,
}

impl Timeouts {
    /// Creates the timeouts for one of `workers` workers, which share the connection limit. Each sweep advances `clock`.
    pub(crate) fn new(
        limits: &Limits,
        workers: usize,
        clock: Rc<Cell<Instant>>,
        allowance: &Arc<Allowance>,
    ) -> Timeouts {
        let idle = limits.keep_alive_timeout;
        let head = limits.header_timeout;
        let unread = limits.body_idle_timeout;

        // Tick often enough for the shortest limit, but never in a busy loop.
        let tick = (idle.min(head).min(unread) / 4).clamp(Duration::from_millis(10), Duration::from_secs(1));
        let ticks = every(tick);

        Timeouts {
            // `since` can be up to one tick early, so add one tick to each limit.
            idle: idle + tick,
            head: head + tick,
            unread: unread + tick,
            ticks,
            clock,
            allowance: Arc::clone(allowance),
            connections: Vec::new(),
            unauthenticated: VecDeque::new(),
            unauthenticated_max: (limits.connections_max / UNAUTHENTICATED_SHARE / workers).max(UNAUTHENTICATED_MIN),
            liveness_round: 0,
            excess_since: None,
        }
    }

    /// Creates the timer for a new connection.
    pub(crate) fn begin(&self) -> Rc<ConnectionTimer> {
        ConnectionTimer::new(Rc::clone(&self.clock), Arc::clone(&self.allowance))
    }

    /// Starts a connection's authentication deadline. If too many connections are unauthenticated, closes the oldest so
    /// that new clients can connect.
    pub(crate) fn require_auth(&mut self, timer: &Rc<ConnectionTimer>) {
        timer.unauthenticated_since.set(Some(self.clock.get()));
        if self.unauthenticated.len() >= self.unauthenticated_max {
            let is_unauthenticated = |timer: Rc<ConnectionTimer>| timer.unauthenticated_since.get().is_some();
            self.unauthenticated.retain(|timer| timer.upgrade().is_some_and(is_unauthenticated));
        }
        if self.unauthenticated.len() >= self.unauthenticated_max
            && let Some(oldest) = self.unauthenticated.pop_front().and_then(|oldest| oldest.upgrade())
        {
            oldest.note_closing(Reason::Authentication, "was the oldest of too many unauthenticated connections");
            oldest.abort();
        }
        self.unauthenticated.push_back(Rc::downgrade(timer));
    }

    /// Registers a connection with the sweep, along with the handle that aborts it.
    pub(crate) fn register(&mut self, timer: &Rc<ConnectionTimer>, connection: AbortHandle) {
        timer.abort_handle.get_or_init(|| Arc::new(connection));
        self.connections.push(Rc::downgrade(timer));
    }

    /// Returns the memory of each connection.
    pub(crate) fn holders(&self) -> impl Iterator<Item = Holder> {
        let holder =
            |timer: Rc<ConnectionTimer>| Holder { address: timer.address.get(), bytes: timer.account.held_bytes() };
        self.connections.iter().filter_map(Weak::upgrade).map(holder)
    }

    /// Answers a question about this worker's HTTP connections.
    pub(crate) fn answer(&self, inquiry: Inquiry) {
        let mut listed = self.connections.iter().filter_map(Weak::upgrade).filter(|timer| timer.id.get() != 0);

        // Sending fails only if the client that asked has left.
        match inquiry {
            Inquiry::List(answer) => drop(answer.send(listed.map(|timer| timer.entry()).collect())),
            Inquiry::Close(id, answer) => {
                let found = listed.find(|timer| timer.id.get() == id).inspect(|timer| timer.abort());
                let _ = answer.send(found.is_some());
            }
        }
    }

    /// Waits for the next tick, closes the connections that have timed out, and returns the tick's time.
    pub(crate) async fn sweep(&mut self, conditions: impl FnOnce() -> Conditions) -> Instant {
        let now = self.ticks.tick().await;
        self.clock.set(now);
        self.liveness_round = (self.liveness_round + 1) % LIVENESS_SWEEPS;

        let mut conditions = conditions();
        self.excess_since = conditions.pressure.has_excess_buffers.then(|| self.excess_since.unwrap_or(now));
        conditions.pressure.has_excess_buffers =
            self.excess_since.is_some_and(|since| now - since >= EXCESS_DURATION_MIN);

        let mut connections = std::mem::take(&mut self.connections);
        connections.retain(|timer| {
            let Some(timer) = timer.upgrade() else { return false };
            let Some((reason, cause)) = self.exceeded_limit(&timer, &conditions, now) else { return true };

            if reason == Reason::Memory {
                CLIENTS.count_closed_client();
            }
            timer.note_closing(reason, &cause);
            timer.abort();
            false
        });
        self.connections = connections;
        now
    }

    /// Returns the arguments of [`ConnectionTimer::note_closing`], if a connection must be closed.
    fn exceeded_limit(
        &self,
        timer: &ConnectionTimer,
        conditions: &Conditions,
        now: Instant,
    ) -> Option<(Reason, String)> {
        let is_late = |since| now.saturating_duration_since(since) > AUTH_TIMEOUT;
        if timer.unauthenticated_since.get().is_some_and(is_late) && !timer.is_auth_optional.get() {
            return Some((Reason::Authentication, format!("did not authenticate within {AUTH_TIMEOUT:?}")));
        }

        let checked =
            timer.tcp_descriptor.get().filter(|descriptor| descriptor % LIVENESS_SWEEPS == self.liveness_round);
        if checked.is_some_and(liveness::has_vanished) {
            return Some((Reason::Unreachable, "gets no response from its remote host".to_owned()));
        }

        let phase = timer.limiting_phase();
        let pause = match phase {
            Phase::Unread => "does not read its responses",
            Phase::Resting => "is idle",
            _ => "does not send the rest of its request",
        };
        if timer.has_stalled(now) {
            let bytes = timer.account.held_bytes();
            return Some((Reason::Memory, format!("{pause}, because other clients need its memory ({bytes} bytes)")));
        }

        let waited = now.saturating_duration_since(timer.since.get());
        match phase {
            Phase::Idle if waited > self.idle => {
                Some((Reason::Idle, "was idle for limits.keep_alive_timeout".to_owned()))
            }
            Phase::Head if waited > self.head => {
                Some((Reason::Timeout, format!("{pause} within limits.header_timeout")))
            }
            Phase::Unread | Phase::PartialRequest if waited > self.unread => {
                let cause = conditions.cause_against_pause(timer)?;
                Some((Reason::Timeout, format!("{pause} within limits.body_idle_timeout, because {cause}")))
            }
            _ => None,
        }
    }
}
