//! One RESP connection: bytes in, requests run as they arrived together, answers out in one write. Owns the order of these, what
//! is held in memory for the client, and when it has had enough; what a request does is `batch`'s.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use bytes::Buf as _;
use kvd_engine::{Awaited, Position};
use kvd_types::{Database, RECORD_OVERHEAD_BYTES};
use kvd_wire::resp::commands::{Record, ReplyMode};
use kvd_wire::resp::encode::{Output, Protocol};
use kvd_wire::resp::error::{Refusal, never_fits};
use kvd_wire::resp::parse::{LARGE_BYTES, Parser, ProtocolError};
use kvd_wire::rest::reads::Reads;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::time::Instant;

use super::clients::{Client, Registered};
use super::hand_on::Left;
use super::login::Login;
use super::pushes::{Listener, Outbox};
use super::reply_mode::Replies;
use super::routed::Written;
use super::sending::Waiting;
use super::transaction::{Queue, Watched};
use super::{Buffers, Session, rights};
use crate::server::blocking::{self, Failed};
use crate::server::body::Reserved;
use crate::server::caller::Caller;
use crate::server::door;
use crate::server::inside::Inside;
use crate::server::outbound::Account;
use crate::server::shared::State;
use crate::server::stopping::told_to_stop;
use crate::server::stream::Stream;
use crate::server::timeouts::ConnectionTimer;

/// Bytes asked for in one read.
const READ_BYTES: usize = 16 << 10;

/// Requests that are run before their answers are sent: what one client sends doesn't keep others waiting for longer.
const REQUESTS_MAX: usize = 1_024;

/// Answers that wait to be sent, in bytes, before more requests are run: a client that does not read is not served either.
pub(super) const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// What an idle client may have waiting for EXEC, in bytes. Who has more is to go on, as one amid a request.
const IDLE_BYTES_MAX: usize = 64 << 10;

/// What a request under way may have in memory without being counted: what stands around a value that is as large as all may be.
const UNCOUNTED_BYTES: usize = 4 << 10;

/// What a connection is and remembers.
pub(super) struct Connection<'s> {
    pub(super) session: &'s Session,
    /// Of the client's certificate.
    pub(super) names: Vec<String>,
    /// Who the client is.
    pub(super) login: Login,
    /// None while it runs work for a client of a node.
    pub(super) socket: Option<Stream>,
    pub(super) timer: &'s Rc<ConnectionTimer>,
    /// As others see it.
    pub(super) client: Registered,
    pub(super) output: Output,
    /// What SELECT has chosen.
    pub(super) database: Database,
    /// The newest command.
    pub(super) newest: Option<&'static Record>,
    /// Between MULTI and EXEC.
    pub(super) queue: Option<Queue<'s>>,
    /// What must be true for EXEC.
    pub(super) watched: Watched<'s>,
    /// What the answers wait for that were not sent.
    pub(super) unanswered: Position,
    /// The first answer that has to wait, if any.
    pub(super) waiting: Option<Waiting>,
    /// This server is a member of a cluster: no answer leaves before others have said that it leads.
    pub(super) is_member: bool,
    /// The client is connected to another member.
    pub(super) is_forwarded: bool,
    /// See [`Caller::is_tls`].
    pub(super) is_tls: Option<bool>,
    /// The session's store is loaded, and has clients' keys. That of a node never has.
    pub(super) has_store: bool,
    /// This server is a node, and ready: partitions answer for keys.
    pub(super) is_routed: bool,
    /// How new reads must be in a cluster.
    pub(super) reads: Reads,
    /// Another member leads: all that it has to answer is left to it.
    pub(super) follows: bool,
    /// It has whatever was answered before the newest requests came: reads of them need nobody else.
    pub(super) has_newest: bool,
    /// The time in which this member decides, as it was before the store was looked at.
    pub(super) since: Option<u64>,
    /// Reads need not be the newest, until the first request that is no read.
    pub(super) is_relaxed: bool,
    pub(super) left: Left,
    /// None unless it subscribes or tracks keys.
    pub(super) listener: Option<Box<Listener<'s>>>,
    /// What others are told when the answers leave.
    pub(super) outbox: Outbox,
    pub(super) replies: Replies,
    /// The partitions that WAIT asks.
    pub(super) written: Written,
    /// It follows, is relaxed, listens, is monitored, mutes replies or may wait for time: one flag, so others pay one branch.
    pub(super) is_unusual: bool,
    /// It ends when what is to be sent was sent.
    pub(super) is_ending: bool,
    /// What the request under way takes of the memory for all.
    held: Reserved<'s>,
}

/// The socket of a client's connection.
#[inline]
pub(super) fn socket_of(socket: &mut Option<Stream>) -> &mut Stream {
    socket.as_mut().expect("work for a node neither reads nor sends")
}

/// Serves until either side ends it, or the server stops: then what has arrived whole is answered.
pub(super) async fn serve(
    session: &Session,
    socket: Stream,
    caller: Caller,
    timer: &Rc<ConnectionTimer>,
    stopping: watch::Receiver<bool>,
) -> io::Result<()> {
    let Caller { address, local, ref names, is_tls, is_forwarded } = caller;
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let client = Client::new(address, local, timer, waker);
    let client = Arc::clone(&session.shared).register(client);
    let now = timer.now();
    let login = session.shared.gate.read(&session.gate, |gate, changes| Login::new(gate, changes, &client, names, now));
    client.about().user = login.principal.name().to_owned();
    if !login.is_stranger() {
        timer.is_known();
    }
    let mut connection = Connection::new(session, login, timer, client);
    (connection.socket, connection.names, connection.is_forwarded) = (Some(socket), names.clone(), is_forwarded);
    connection.is_tls = is_tls;
    timer.request_begins();
    let mut parser = Parser::new(&session.shared.limits);
    let mut told_to_stop = pin!(told_to_stop(&stopping));
    loop {
        // Who has sent something is served without a look at the other: that takes as long as a get.
        tokio::select! {
            biased;
            ready = socket_of(&mut connection.socket).readable() => ready?,
            _ = &mut told_to_stop => return Ok(()),
            () = connection.client.letter() => {}
        }
        let mut buffers = connection.lend();
        let mut is_amid_request = false;
        // As long as part of a request has come, the buffers stay.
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
                () = connection.client.letter(), if !is_amid_request => None,
            };
            // Before the requests, so that a PONG follows all that was posted before its PING.
            if connection.client.has_letters() {
                connection.deliver().await?;
                if connection.is_ending {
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
            while !connection.left.is_empty() {
                // Boxed: otherwise each connection would keep room for it.
                let is_handed_on = Box::pin(async {
                    let Some(leading) = connection.connect(&caller).await? else { return Ok(false) };
                    connection.hand_on(leading, &buffers.input, told_to_stop.as_mut()).await.map(|()| true)
                });
                if is_handed_on.await? {
                    return Ok(());
                }
                // It is for this member by now.
                let rest = std::mem::take(&mut buffers.input);
                buffers.input.extend_from_slice(&connection.left.take());
                buffers.input.extend_from_slice(&rest);
                connection.serve_input(&mut parser, &mut buffers).await?;
            }
            if connection.is_ending || session.shared.state() == State::Stopping {
                return Ok(());
            }
            is_amid_request = parser.is_amid_request(&buffers.input);
            if !is_amid_request {
                break;
            }
            timer.rest_is_due();
        }
        connection.give_back(buffers);
        if connection.transaction_bytes() > IDLE_BYTES_MAX {
            timer.rest_is_due();
        }
    }
}

impl<'s> Connection<'s> {
    /// One without a socket.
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
            unanswered: Position::NONE,
            waiting: None,
            is_member: false,
            is_forwarded: false,
            is_tls: None,
            has_store: false,
            is_routed: false,
            reads: session.shared.reads,
            follows: false,
            has_newest: false,
            since: None,
            is_relaxed: false,
            left: Left::default(),
            listener: None,
            outbox: Outbox::new(),
            replies: Replies::default(),
            written: Written::default(),
            is_unusual: false,
            is_ending: false,
            held: session.shared.inbound.reserve(),
        }
    }

    /// Gets what it needs to be awake.
    pub(super) fn lend(&mut self) -> Buffers {
        let mut buffers = self.session.lend();
        let protocol = self.output.protocol();
        std::mem::swap(&mut self.output, &mut buffers.output);
        self.output.set_protocol(protocol);
        buffers
    }

    /// Goes back to sleep: nothing is in the buffers.
    pub(super) fn give_back(&mut self, mut buffers: Buffers) {
        let protocol = self.output.protocol();
        buffers.output = std::mem::replace(&mut self.output, Output::new(protocol));
        self.session.take_back(buffers);
    }

    /// What is behind the door, for what the client asks.
    ///
    /// # Errors
    /// It may not do that, in Redis' words.
    #[inline]
    pub(super) fn enter(&self, request: &door::Request<'_>) -> Result<&'s Inside, Refusal> {
        let entered = self.session.shared.enter(&self.login.principal, request);
        entered.map_err(|denied| rights::refusal(&denied, request, self.newest.map_or("", |record| record.name)))
    }

    /// Returns the connection's account in the response budget.
    pub(super) fn account(&self) -> &'s Arc<Account> {
        self.timer.account(&self.session.shared.outbound)
    }

    /// The time of connections: as coarse as their limits allow.
    pub(super) fn now(&self) -> Instant {
        self.timer.now()
    }

    /// The shapes that the client understands, from the next answer on.
    pub(super) fn set_protocol(&mut self, protocol: Protocol) {
        self.output.set_protocol(protocol);
    }

    /// Runs all that has arrived whole.
    async fn serve_input(&mut self, parser: &mut Parser, buffers: &mut Buffers) -> io::Result<()> {
        self.has_newest = false;
        for number in 1_u32.. {
            self.look_again();
            self.look_at_cluster();
            // A client that is not known says who it is, and then what it wants may follow at once.
            let requests_max = if self.login.is_stranger() {
                parser.distrust();
                1
            } else {
                parser.trust(&self.session.shared.limits);
                // What is for another member goes there as it is.
                if self.follows { 1 } else { REQUESTS_MAX }
            };
            let parsed = parser.parse(&buffers.input, requests_max);
            parser.take(&mut buffers.input, &mut buffers.requests);
            if !buffers.requests.is_empty() {
                // It has arrived: a large value is the store's from here on, and what it needs is counted there.
                self.held.hold(0);
            }
            if self.is_routed {
                // Boxed: otherwise each connection would keep room for it.
                Box::pin(self.run_routed(&buffers.requests)).await?;
            } else {
                self.run(&buffers.requests).await?;
            }
            buffers.requests.clear();
            if self.replies.is_restricted() {
                // An error about the incomplete request that follows is that request's reply.
                Box::pin(self.set_muted(self.replies.mode != ReplyMode::On)).await?;
            }
            if !self.left.is_empty() {
                // A request that has begun behind them is read anew: all of it is in the input.
                *parser = Parser::new(&self.session.shared.limits);
                return self.send().await;
            }
            match &parsed {
                _ if self.is_ending => {}
                Ok(true) => self.hold_rest(parser, &buffers.input),
                Ok(false) => {}
                Err(error) => {
                    if let ProtocolError::Malformed(_) = error {
                        self.refuse(&error.to_string());
                    }
                    self.is_ending = true;
                }
            }
            // One by one they are read here, but not sent.
            if self.follows && parsed == Ok(false) && number % 16 != 0 && !self.is_ending {
                continue;
            }
            if self.listener.is_some() {
                self.deliver().await?;
            } else {
                self.send().await?;
            }
            if self.is_ending || parsed == Ok(true) {
                return Ok(());
            }
            // Others have their turn.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Which member answers, and what its answers wait for. On a server by itself all of it is off.
    pub(super) fn look_at_cluster(&mut self) {
        // In this order: a store that is loaded between the two looks may be a node's.
        let (is_loaded, is_node) = (self.session.executor.is_loaded(), self.session.shared.node().is_some());
        self.has_store = is_loaded && !is_node;
        self.is_routed = is_node && self.session.shared.state() != State::Loading;
        let is_member = self.has_store && self.session.shared.member().is_some();
        self.since = if is_member { self.session.executor.reign() } else { None };
        self.follows = is_member && (self.since.is_none() || !self.session.executor.decides());
        self.is_relaxed = is_member && self.reads != Reads::Linearizable;
        self.is_member = is_member && !self.follows && !self.reads.is_local();
        self.note_unusual();
    }

    pub(super) fn note_unusual(&mut self) {
        self.is_unusual = self.follows
            || self.is_relaxed
            || self.is_member && self.session.executor.lacks_time()
            || self.listener.is_some()
            || self.replies.is_restricted()
            || self.session.shared.clients.monitors.any();
    }

    /// Counts what the request under way has in memory, if there is one. One that there will never be memory for is refused, and
    /// passed over.
    fn hold_rest(&mut self, parser: &mut Parser, input: &[u8]) {
        if !parser.is_amid_request(input) {
            self.held.hold(0);
            return;
        }
        let mut bytes = (input.len() + parser.kept_bytes()).saturating_sub(UNCOUNTED_BYTES);
        if let Some((announced, value)) = parser.announced().filter(|(announced, _)| *announced >= LARGE_BYTES) {
            let is_over = self.session.shared.inbound.never_fits(bytes as u64);
            let most = if is_over { 0 } else { self.request_bytes_max().saturating_sub(announced - value) };
            if value > most || is_over {
                self.spoil_queue();
                self.refuse(&never_fits(value, most));
                self.replies.end_skip();
                parser.skip();
                bytes = 0;
            }
        }
        if !self.held.hold(bytes) {
            self.refuse(
                "ERR the requests of all clients together are more than limits.inbound_bytes_max, or than memory.max \
                 leaves to them; the connection is closed, try again",
            );
            self.is_ending = true;
        }
    }

    /// Longest request that there would be memory for if no other was under way and no key stored, in bytes.
    fn request_bytes_max(&self) -> usize {
        let Session { shared, executor, .. } = self.session;
        let stored = executor.write_bytes_max().saturating_sub(RECORD_OVERHEAD_BYTES);
        let inbound = shared.inbound.bytes_max().saturating_add(UNCOUNTED_BYTES / 2);
        usize::try_from(stored).unwrap_or(usize::MAX).min(inbound)
    }

    /// Does very long work, on a thread that serves no connections. It is to end early when it is no longer awaited: the client
    /// is gone, or the server has waited long enough to stop.
    ///
    /// # Errors
    /// The client is gone. Inside: the work panicked.
    pub(super) async fn unless_gone<T: Send + 'static>(
        &self,
        work: impl FnOnce(Awaited) -> T + Send + 'static,
    ) -> io::Result<Result<T, Failed>> {
        let Some(socket) = &self.socket else { return Ok(blocking::run(work).await) };
        tokio::select! {
            biased;
            done = blocking::run(work) => Ok(done),
            // Who has only said that nothing more will be sent still reads.
            failed = socket.failed() => {
                failed?;
                Err(io::ErrorKind::ConnectionReset.into())
            }
        }
    }
}
