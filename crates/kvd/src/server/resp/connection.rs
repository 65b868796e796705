//! The I/O loop of a RESP connection. It reads requests, executes them in batches, sends each batch's responses in one
//! write, and enforces per-client memory limits. Command execution is in `batch`.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use bytes::Buf as _;
use kvd_engine::{Awaited, Position};
use kvd_resp::commands::{CommandSpec, ReplyMode};
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::error::{RespError, never_fits};
use kvd_resp::parse::{LARGE_BYTES, Parser, ProtocolError};
use kvd_types::{Database, RECORD_OVERHEAD_BYTES};
use kvd_wire::rest::reads::Reads;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::time::Instant;

use super::clients::{Client, Registered};
use super::login::Login;
use super::proxy::ProxyState;
use super::pushes::{Listener, Outbox};
use super::reply_mode::Replies;
use super::routed::Written;
use super::sending::Waiting;
use super::transaction::{Queue, Watched};
use super::{Buffers, Session, permissions};
use crate::server::authorize;
use crate::server::blocking::{self, Failed};
use crate::server::body::Reserved;
use crate::server::connection_info::ConnectionInfo;
use crate::server::outbound::Account;
use crate::server::resources::Resources;
use crate::server::state::State;
use crate::server::stopping::stop_requested;
use crate::server::stream::Stream;
use crate::server::timeouts::ConnectionTimer;

/// The buffer space reserved for each socket read, in bytes.
const READ_BYTES: usize = 16 << 10;

/// The maximum number of requests in a batch. It limits how long one client can delay the others.
const REQUESTS_MAX: usize = 1_024;

/// The amount of unsent output, in bytes, at which execution pauses until the client reads its responses.
pub(super) const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The transaction state, in bytes, that a client may keep while idle. A client with more is subject to the timeout for
/// incomplete requests.
const IDLE_BYTES_MAX: usize = 64 << 10;

/// The bytes of an incomplete request that do not count against the inbound budget. They leave space for the framing
/// around a maximum-size value.
const UNCOUNTED_BYTES: usize = 4 << 10;

/// The state of a RESP connection.
pub(super) struct Connection<'s> {
    pub(super) session: &'s Session,
    /// The names in the client's TLS certificate.
    pub(super) names: Vec<String>,
    pub(super) login: Login,
    /// The client's socket. `None` while executing requests that a node has routed to this partition.
    pub(super) socket: Option<Stream>,
    pub(super) timer: &'s Rc<ConnectionTimer>,
    /// This connection's entry in the client registry.
    pub(super) client: Registered,
    pub(super) output: Output,
    /// The database chosen with SELECT.
    pub(super) database: Database,
    /// The most recent command.
    pub(super) newest: Option<&'static CommandSpec>,
    /// The commands queued by MULTI. `None` outside a transaction.
    pub(super) queue: Option<Queue<'s>>,
    /// The WATCH conditions that must hold for EXEC.
    pub(super) watched: Watched<'s>,
    /// The commit position that must be visible before the buffered responses are sent.
    pub(super) pending_position: Position,
    /// The buffered responses that must wait for a commit, if any.
    pub(super) waiting: Option<Waiting>,
    /// Whether responses must wait until a quorum confirms this member's leadership.
    pub(super) is_member: bool,
    /// Whether another member proxies this connection.
    pub(super) is_forwarded: bool,
    /// See [`ConnectionInfo::is_tls`].
    pub(super) is_tls: Option<bool>,
    /// Whether the local store is loaded and holds client data. Always false on a partitioned node.
    pub(super) has_store: bool,
    /// Whether this server is a partitioned node that is ready to route requests.
    pub(super) is_routed: bool,
    /// The read consistency level in a cluster.
    pub(super) reads: Reads,
    /// Whether this member is a follower, which must proxy requests that need the leader.
    pub(super) is_follower: bool,
    /// Whether this follower has reached a read index obtained after the current requests arrived, so that it can serve
    /// their reads locally.
    pub(super) has_read_index: bool,
    /// The leadership ID, sampled before the store is accessed.
    pub(super) leadership: Option<u64>,
    /// Whether reads currently use a consistency level weaker than linearizable. The first request that is not a read
    /// clears this flag.
    pub(super) is_relaxed: bool,
    pub(super) proxy_state: ProxyState,
    /// The state for push messages. `None` unless the connection subscribes, tracks keys or runs MONITOR.
    pub(super) listener: Option<Box<Listener<'s>>>,
    /// Messages and invalidations to deliver to other connections when the responses are sent.
    pub(super) outbox: Outbox,
    pub(super) replies: Replies,
    /// The partitions that WAIT must query.
    pub(super) written: Written,
    /// Whether requests need the slow path: for a follower, relaxed reads, a listener, MONITOR, muted replies or a
    /// stopped TTL clock. A single flag keeps the fast path to one branch.
    pub(super) needs_slow_path: bool,
    /// Whether to close the connection after sending the buffered output.
    pub(super) should_close: bool,
    /// The incomplete request's reservation in the inbound budget.
    held: Reserved<'s>,
}

/// Returns the socket of a client connection. Panics if there is none.
#[inline]
pub(super) fn socket_of(socket: &mut Option<Stream>) -> &mut Stream {
    socket.as_mut().expect("routed requests do no socket I/O")
}

/// Serves a connection until either side closes it or the server stops. On shutdown, requests that have fully arrived
/// still get responses.
pub(super) async fn serve(
    session: &Session,
    socket: Stream,
    caller: ConnectionInfo,
    timer: &Rc<ConnectionTimer>,
    stopping: watch::Receiver<bool>,
) -> io::Result<()> {
    let ConnectionInfo { address, local, ref names, is_tls, is_forwarded } = caller;
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let client = Client::new(address, local, timer, waker);
    let client = Arc::clone(&session.shared).register(client);
    let now = timer.now();
    let login = session
        .shared
        .authenticator
        .read(&session.authenticator, |gate, changes| Login::new(gate, changes, &client, names, now));
    client.info().user = login.principal.name().to_owned();
    if !login.is_unauthenticated() {
        timer.set_authenticated();
    }
    let mut connection = Connection::new(session, login, timer, client);
    (connection.socket, connection.names, connection.is_forwarded) = (Some(socket), names.clone(), is_forwarded);
    connection.is_tls = is_tls;
    timer.request_begins();
    let mut parser = Parser::new(&session.shared.limits);
    let mut told_to_stop = pin!(stop_requested(&stopping));
    loop {
        // Poll the socket first, because polling the shutdown signal costs as much as a GET.
        tokio::select! {
            biased;
            ready = socket_of(&mut connection.socket).readable() => ready?,
            _ = &mut told_to_stop => return Ok(()),
            () = connection.client.wait_for_message() => {}
        }
        let mut buffers = connection.acquire_buffers();
        let mut is_amid_request = false;
        // Keep the buffers as long as they hold an incomplete request.
        loop {
            let read = async {
                match parser.large() {
                    Some(mut rest) => socket_of(&mut connection.socket).read_buf(&mut rest).await,
                    None => {
                        buffers.input.reserve(READ_BYTES);
                        socket_of(&mut connection.socket).read_buf(&mut buffers.input).await
                    }
                }
            };
            let bytes = tokio::select! {
                biased;
                read = read => Some(read?),
                _ = &mut told_to_stop => return Ok(()),
                () = connection.client.wait_for_message(), if !is_amid_request => None,
            };
            // Deliver pushes first, so that a PONG follows every message published before its PING.
            if connection.client.has_messages() {
                connection.deliver().await?;
                if connection.should_close {
                    return Ok(());
                }
            }
            let Some(bytes) = bytes else { break };
            if bytes == 0 {
                return Ok(());
            }
            session.traffic.received_bytes.add(bytes);
            timer.request_begins();
            let answered = if is_amid_request { 0 } else { connection.answer_plain_gets(&buffers.input) };
            if answered > 0 && answered == buffers.input.len() {
                buffers.input.clear();
                connection.send().await?;
            } else {
                buffers.input.advance(answered);
                connection.serve_input(&mut parser, &mut buffers).await?;
            }
            while !connection.proxy_state.is_empty() {
                // Boxed so that this future does not add to the size of every connection.
                let is_handed_on = Box::pin(async {
                    let Some(leading) = connection.connect(&caller).await? else { return Ok(false) };
                    connection.proxy(leading, &buffers.input, told_to_stop.as_mut()).await.map(|()| true)
                });
                if is_handed_on.await? {
                    return Ok(());
                }
                // This member has become the leader, so execute the requests locally.
                let rest = std::mem::take(&mut buffers.input);
                buffers.input.extend_from_slice(&connection.proxy_state.take());
                buffers.input.extend_from_slice(&rest);
                connection.serve_input(&mut parser, &mut buffers).await?;
            }
            if connection.should_close || session.shared.state() == State::Stopping {
                return Ok(());
            }
            is_amid_request = parser.is_amid_request(&buffers.input);
            if !is_amid_request {
                break;
            }
            timer.rest_is_due();
        }
        connection.release_buffers(buffers);
        if connection.transaction_bytes() > IDLE_BYTES_MAX {
            timer.rest_is_due();
        }
    }
}

impl<'s> Connection<'s> {
    /// Creates a connection without a socket.
    pub(super) fn new(session: &'s Session, login: Login, timer: &'s Rc<ConnectionTimer>, client: Registered) -> Self {
        Connection {
            session,
            names: Vec::new(),
            login,
            socket: None,
            timer,
            client,
            output: Output::default(),
            database: Database::ZERO,
            newest: None,
            queue: None,
            watched: Watched::new(&session.shared.inbound),
            pending_position: Position::NONE,
            waiting: None,
            is_member: false,
            is_forwarded: false,
            is_tls: None,
            has_store: false,
            is_routed: false,
            reads: session.shared.reads,
            is_follower: false,
            has_read_index: false,
            leadership: None,
            is_relaxed: false,
            proxy_state: ProxyState::default(),
            listener: None,
            outbox: Outbox::new(),
            replies: Replies::default(),
            written: Written::default(),
            needs_slow_path: false,
            should_close: false,
            held: session.shared.inbound.reserve(),
        }
    }

    /// Borrows I/O buffers from the worker's pool.
    pub(super) fn acquire_buffers(&mut self) -> Buffers {
        let mut buffers = self.session.acquire_buffers();
        let protocol = self.output.protocol();
        std::mem::swap(&mut self.output, &mut buffers.output);
        self.output.set_protocol(protocol);
        buffers
    }

    /// Returns the empty I/O buffers to the worker's pool when the connection becomes idle.
    pub(super) fn release_buffers(&mut self, mut buffers: Buffers) {
        let protocol = self.output.protocol();
        buffers.output = std::mem::replace(&mut self.output, Output::new(protocol));
        self.session.release_buffers(buffers);
    }

    /// Authorizes a request and returns the protected server state. A denial is returned as a Redis error.
    #[inline]
    pub(super) fn authorize(&self, request: &authorize::Permission<'_>) -> Result<&'s Resources, RespError> {
        let entered = self.session.shared.authorize(&self.login.principal, request);
        entered.map_err(|denied| permissions::refusal(&denied, request, self.newest.map_or("", |record| record.name)))
    }

    /// Returns the connection's account in the response budget.
    pub(super) fn account(&self) -> &'s Arc<Account> {
        self.timer.account(&self.session.shared.outbound)
    }

    /// Returns the current time from the coarse clock used for connection timeouts.
    pub(super) fn now(&self) -> Instant {
        self.timer.now()
    }

    /// Sets the protocol version for subsequent responses.
    pub(super) fn set_protocol(&mut self, protocol: Protocol) {
        self.output.set_protocol(protocol);
    }

    /// Executes all complete requests in the input buffer.
    async fn serve_input(&mut self, parser: &mut Parser, buffers: &mut Buffers) -> io::Result<()> {
        self.has_read_index = false;
        for number in 1_u32.. {
            self.refresh_auth();
            self.refresh_cluster_state();
            // Parse one request at a time before authentication, because AUTH changes the limits for the requests
            // pipelined after it.
            let requests_max = if self.login.is_unauthenticated() {
                parser.distrust();
                1
            } else {
                parser.trust(&self.session.shared.limits);
                // A follower parses one request at a time, so that the remaining input can be proxied unchanged.
                if self.is_follower { 1 } else { REQUESTS_MAX }
            };
            let parsed = parser.parse(&buffers.input, requests_max);
            parser.take(&mut buffers.input, &mut buffers.requests);
            if !buffers.requests.is_empty() {
                // The request is complete. From here on, a large value counts as store memory instead.
                self.held.resize(0);
            }
            if self.is_routed {
                // Boxed so that this future does not add to the size of every connection.
                Box::pin(self.run_routed(&buffers.requests)).await?;
            } else {
                self.run(&buffers.requests).await?;
            }
            buffers.requests.clear();
            if self.replies.is_restricted() {
                // Apply the CLIENT REPLY mode now. An error about the next, still incomplete request counts as that
                // request's reply, so it may have to be muted.
                Box::pin(self.set_muted(self.replies.mode != ReplyMode::On)).await?;
            }
            if !self.proxy_state.is_empty() {
                // Reset the parser. Any incomplete request is still entirely in the input buffer and will be parsed
                // again.
                *parser = Parser::new(&self.session.shared.limits);
                return self.send().await;
            }
            match &parsed {
                _ if self.should_close => {}
                Ok(true) => self.reserve_partial_request(parser, &buffers.input),
                Ok(false) => {}
                Err(error) => {
                    if let ProtocolError::Malformed(_) = error {
                        self.write_error(&error.to_string());
                    }
                    self.should_close = true;
                }
            }
            // A follower parses requests one at a time, but still batches their responses.
            if self.is_follower && parsed == Ok(false) && number % 16 != 0 && !self.should_close {
                continue;
            }
            if self.listener.is_some() {
                self.deliver().await?;
            } else {
                self.send().await?;
            }
            if self.should_close || parsed == Ok(true) {
                return Ok(());
            }
            // Let other connections run.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Refreshes the connection's view of the cluster: whether this member leads, and what responses must wait for.
    pub(super) fn refresh_cluster_state(&mut self) {
        // The order matters: a store that finishes loading between the two checks may belong to a partitioned node.
        let (is_loaded, is_node) = (self.session.executor.is_loaded(), self.session.shared.node().is_some());
        self.has_store = is_loaded && !is_node;
        self.is_routed = is_node && self.session.shared.state() != State::Loading;
        let is_member = self.has_store && self.session.shared.member().is_some();
        self.leadership = if is_member { self.session.executor.leadership() } else { None };
        self.is_follower = is_member && (self.leadership.is_none() || !self.session.executor.is_leader_or_standalone());
        self.is_relaxed = is_member && self.reads != Reads::Linearizable;
        self.is_member = is_member && !self.is_follower && !self.reads.is_local();
        self.update_slow_path();
    }

    pub(super) fn update_slow_path(&mut self) {
        self.needs_slow_path = self.is_follower
            || self.is_relaxed
            || self.is_member && self.session.executor.is_clock_paused()
            || self.listener.is_some()
            || self.replies.is_restricted()
            || self.session.shared.clients.monitors.any();
    }

    /// Counts the incomplete request against the inbound budget. A request that can never fit is rejected and skipped.
    fn reserve_partial_request(&mut self, parser: &mut Parser, input: &[u8]) {
        if !parser.is_amid_request(input) {
            self.held.resize(0);
            return;
        }
        let mut bytes = (input.len() + parser.kept_bytes()).saturating_sub(UNCOUNTED_BYTES);
        if let Some((announced, value)) = parser.announced().filter(|(announced, _)| *announced >= LARGE_BYTES) {
            let is_over = self.session.shared.inbound.never_fits(bytes as u64);
            let most = if is_over { 0 } else { self.request_bytes_max().saturating_sub(announced - value) };
            if value > most || is_over {
                self.fail_queue();
                self.write_error(&never_fits(value, most));
                self.replies.end_skip();
                parser.skip();
                bytes = 0;
            }
        }
        if !self.held.resize(bytes) {
            self.write_error(
                "ERR the requests of all clients together exceed limits.inbound_bytes_max or the memory left under \
                 memory.max. This connection will be closed; reconnect and try again",
            );
            self.should_close = true;
        }
    }

    /// Returns the size in bytes of the largest request that would fit on an empty, idle server.
    fn request_bytes_max(&self) -> usize {
        let Session { shared, executor, .. } = self.session;
        let stored = executor.write_bytes_max().saturating_sub(RECORD_OVERHEAD_BYTES);
        let inbound = shared.inbound.bytes_max().saturating_add(UNCOUNTED_BYTES / 2);
        usize::try_from(stored).unwrap_or(usize::MAX).min(inbound)
    }

    /// Runs long work on a blocking thread. The work should stop early once it is no longer awaited, which happens when
    /// the client disconnects or the shutdown timeout expires.
    ///
    /// The outer error means that the client disconnected, and the inner error means that the work panicked.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(Awaited) -> T + Send + 'static,
    ) -> io::Result<Result<T, Failed>> {
        let Some(socket) = &self.socket else { return Ok(blocking::run(work).await) };
        tokio::select! {
            biased;
            done = blocking::run(work) => Ok(done),
            // Wait for an error rather than EOF, because a client that closed only its write side still reads
            // responses.
            failed = socket.failed() => {
                failed?;
                Err(io::ErrorKind::ConnectionReset.into())
            }
        }
    }
}
