//! The I/O loop of a RESP connection. It reads requests, passes them to the request loop, sends each pipeline's responses in one
//! write, and charges its buffers to the clients' budget.
//!
//! | Module | Purpose |
//! |---|---|
//! | `input` | Reserving memory for what the client sends |
//! | `output` | Sending responses and push messages |
//! | `overflow` | Refusing the rest of a pipeline that is too long |
//! | `waiting` | Waiting for a blocked request |
//! | `forwarding` | Moving the connection to the leader and back |
//! | `lookahead` | Deciding whether a follower sends the reads of a pipeline to the leader |
//! | `leadership` | Deciding whether the connection moves or closes when the leader changes |

mod forwarding;
mod input;
mod leadership;
mod lookahead;
mod output;
mod overflow;
mod waiting;

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Buf as _;
use kvd_engine::no_touch;
use kvd_redis::ReplyMode;
use kvd_resp::parse::{Parser, ProtocolError};
use kvd_store::Admission;
use kvd_store::blocking::{self, MANY_ITEMS};
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;

use self::forwarding::has_input_from;
use self::leadership::{Mobility, accept_proxied, follow_leadership};
use self::output::Meanwhile;
use super::clients::Client;
use super::gets::{answer_partitioned_gets, answer_plain_gets, store_for_partitioned_gets};
use super::pipeline::{Pause, Pipeline};
use super::proxy::{ConnectionState, Handover, Notices, Upstream};
use super::service::{IoBuffers, SHORT_READ_BYTES, Service};
use super::session::login::Login;
use super::session::{Origin, Session};
use super::socket::Socket;
use super::stopwatch::Stopwatch;
use crate::boxed::boxed;
use crate::net::connection_info::ConnectionInfo;
use crate::net::stopping::stop_requested;
use crate::net::stream::Stream;
use crate::net::timeouts::ConnectionTimer;
use crate::state::State;
use crate::time_slice;

/// The maximum number of requests in a batch. It limits how long one client can delay the others.
const REQUESTS_MAX: usize = 1_024;

/// The number of responses that a follower collects before it sends them.
const FOLLOWER_RESPONSES_MAX: u32 = 16;

/// The transaction state, in bytes, that a client may keep while idle. A client with more is subject to the timeout for
/// incomplete requests.
const IDLE_BYTES_MAX: usize = 64 << 10;

/// A client's socket, and its session.
struct Connection<'s> {
    socket: Socket<'s>,
    timer: &'s ConnectionTimer,
    stopping: &'s watch::Receiver<bool>,
    session: Session<'s>,
    /// The number of short reads after which the connection stops using large buffers.
    short_reads_left: u8,
    /// Whether the latest read suggests a long pipeline that should run in larger batches.
    is_bulk: bool,
    /// Whether the client should reconnect once another member is the leader.
    may_be_sentinel_client: bool,
    mobility: &'s Mobility,
    /// Delays a leadership transfer while requests are in flight.
    admission: Option<Admission<'s>>,
    /// On a follower, the idle connection to the leader that has carried this client's earlier writes.
    upstream: Option<Box<Upstream>>,
    /// Set on the leader, if the proxying member can take this connection back.
    notices: Option<Box<Notices>>,
    /// The number of parsed requests that an overflow of the socket has left without a reply.
    unanswered: usize,
}

/// The event that ends a connection's wait for input.
enum Event {
    /// This many bytes have been read, or 0 if the client has closed its side.
    Input(usize),
    /// A push message is in the client's mailbox.
    Message,
    /// The leader has sent something for this idle connection, or has closed its side.
    Leader { has_input: bool },
    /// The confirmation of the watched revisions has ended.
    Confirmation,
    /// The server is stopping, or the connection must be handed back.
    EndSignal,
}

/// The state of a connection that has stopped reading and answering requests.
enum TurnEnd {
    /// The buffers are empty, and the connection waits for the next request.
    Idle,
    /// The connection must send its remaining responses, and then close or move.
    Ending,
    /// The socket's backlog has overflowed, and the client's further requests get this error.
    Overflow(&'static str),
    /// Nothing more can be sent.
    Closed,
}

/// Serves a connection until either side closes it or the server stops.
pub(crate) async fn serve(
    service: &Service,
    stream: Stream,
    info: &ConnectionInfo,
    timer: &ConnectionTimer,
    stopping: &watch::Receiver<bool>,
) -> io::Result<()> {
    let server = &*service.worker.server;
    let (stream, state) = if info.is_forwarded {
        // Boxed so that this future does not add to the size of every connection.
        let Some((stream, state)) = Box::pin(accept_proxied(server, stream, info, timer)).await? else { return Ok(()) };
        (stream, Some(state))
    } else {
        (stream, None)
    };

    let mobility = Mobility::default();
    let serving = pin!(serve_requests(service, stream, state, info, timer, stopping, &mobility));
    let serving = pin!(no_touch::scoped(serving));
    let is_standalone = server.backend.get().is_some_and(|backend| backend.member().is_none());
    if is_standalone { serving.await } else { Box::pin(follow_leadership(server, info, &mobility, serving)).await }
}

/// Reads and answers requests. On shutdown, the complete requests in the input buffer still get responses. `state` is what
/// a proxying member has sent.
async fn serve_requests(
    service: &Service,
    stream: Stream,
    state: Option<Box<ConnectionState>>,
    info: &ConnectionInfo,
    timer: &ConnectionTimer,
    stopping: &watch::Receiver<bool>,
    mobility: &Mobility,
) -> io::Result<()> {
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let mut connection = Connection {
        socket: Socket::new(stream, timer, &service.worker.server),
        timer,
        stopping,
        session: new_session(service, info, timer, waker),
        short_reads_left: 0,
        is_bulk: false,
        may_be_sentinel_client: super::rediscovery::may_be_sentinel_client(&service.worker.server, info),
        mobility,
        admission: None,
        upstream: None,
        notices: None,
        unanswered: 0,
    };
    timer.address.set(info.address);
    timer.rests();
    if let Some(state) = state
        && let Err(error) = connection.adopt(*state)
    {
        return Box::pin(connection.socket.send(format!("-{error}\r\n").as_bytes(), false)).await;
    }

    let mut parser = Parser::new(&service.worker.server.config.limits);
    let mut server_stops = pin!(stop_requested(stopping));
    let mut end_signal = poll_fn(|context| {
        if info.is_forwarded && mobility.must_move() { Poll::Ready(()) } else { server_stops.as_mut().poll(context) }
    });

    loop {
        if !connection.session.watched.is_unconfirmed() {
            // Poll the socket first, because polling the shutdown signal costs as much as a GET.
            tokio::select! {
                biased;
                ready = connection.socket.readable() => ready?,
                () = &mut end_signal => return connection.end(&mut parser, &[]).await,
                () = connection.session.client.wait_for_message() => {}
                _ = has_input_from(&mut connection.upstream) => {}
            }
        }

        connection.session.refresh_turn();
        let mut buffers = connection.session.acquire_buffers(connection.read_bytes());
        match connection.serve_turn(&mut parser, &mut buffers, &mut end_signal).await? {
            TurnEnd::Idle => {}
            TurnEnd::Ending => return connection.end(&mut parser, &buffers.input).await,
            TurnEnd::Overflow(error) => return connection.refuse_rest(&mut parser, &mut buffers, error).await,
            TurnEnd::Closed => return Ok(()),
        }

        parser.shrink();
        connection.session.release_buffers(buffers);
        connection.rest();
    }
}

/// Registers a new client, and returns its session. `waker` wakes the connection's task.
fn new_session<'s>(
    service: &'s Service,
    info: &'s ConnectionInfo,
    timer: &'s ConnectionTimer,
    waker: Waker,
) -> Session<'s> {
    let now = timer.now();
    let member_id = service.worker.server.member().map_or(0, |member| member.cluster().id());
    let client = Client::new(Some((info, &timer.account)), now, timer.abort_handle(), waker);
    let client = service.shared.clients.register(client, member_id);

    let login = service.worker.auth.read(|authenticator| Login::new(authenticator, Some(info), now));
    client.info().user = login.principal.name().to_owned();
    if !login.is_unauthenticated() {
        timer.set_authenticated();
    }

    let origin = Origin { info, account: &timer.account, is_http: false };
    Session::new(service, Some(origin), login, client)
}

impl<'s> Connection<'s> {
    /// Reads and answers requests until the buffers hold no incomplete request.
    async fn serve_turn(
        &mut self,
        parser: &mut Parser,
        buffers: &mut IoBuffers,
        end_signal: &mut (impl Future<Output = ()> + Unpin),
    ) -> io::Result<TurnEnd> {
        let mut is_amid_request = false;
        loop {
            let event = if self.session.watched.is_unconfirmed() {
                boxed(|| self.receive_or_confirm(parser, buffers, is_amid_request, end_signal)).await?
            } else {
                self.receive(parser, buffers, is_amid_request, end_signal).await?
            };
            let bytes = match event {
                Event::Input(bytes) => Some(bytes),
                Event::Message => None,
                Event::Leader { has_input } => {
                    let is_open = Box::pin(self.attend_to_leader(has_input, parser, buffers)).await?;
                    return Ok(if is_open { TurnEnd::Idle } else { TurnEnd::Closed });
                }
                Event::Confirmation if self.session.should_close => return Ok(TurnEnd::Ending),
                Event::Confirmation if is_amid_request => continue,
                Event::Confirmation => None,
                Event::EndSignal => return Ok(TurnEnd::Ending),
            };

            // Deliver pushes first, so that a PONG follows every message published before its PING.
            if self.session.client.has_messages() {
                self.deliver().await?;
                if self.session.should_close {
                    return Ok(TurnEnd::Closed);
                }
            }

            let Some(bytes) = bytes else { return Ok(TurnEnd::Idle) };
            if bytes == 0 {
                return Ok(TurnEnd::Closed);
            }
            self.note_read(bytes);
            self.timer.request_begins();

            let answered = if is_amid_request { 0 } else { self.answer_gets(buffers).await };
            if answered > 0 && answered == buffers.input.len() {
                buffers.input.clear();
                self.send(Meanwhile::Continue).await?;
            } else {
                buffers.input.advance(answered);
                while let Some(handover) = self.serve_input(parser, buffers).await? {
                    // Boxed so that this future does not add to the size of every connection.
                    match Box::pin(self.go_to_leader(*handover, parser, buffers)).await? {
                        Some(input) if input.is_empty() => break,
                        Some(input) => buffers.input = input,
                        None => return Ok(TurnEnd::Closed),
                    }
                }
                self.release_admission();
                self.note_move();
            }
            if let Some(end) = self.reason_to_end(parser) {
                return Ok(end);
            }

            // Only after a long read can the next one succeed without a wait.
            if bytes >= SHORT_READ_BYTES && time_slice::is_over(Instant::now()) {
                self.session.settle();
                time_slice::end().await;
            }
            is_amid_request = parser.is_amid_request(&buffers.input);
            if !is_amid_request {
                return Ok(TurnEnd::Idle);
            }
            self.timer.rest_is_due();
        }
    }

    /// Reserves the memory for the next read if necessary, and reads. A push message or the leader ends the wait only between
    /// two requests.
    #[inline]
    async fn receive(
        &mut self,
        parser: &mut Parser,
        buffers: &mut IoBuffers,
        is_amid_request: bool,
        end_signal: &mut (impl Future<Output = ()> + Unpin),
    ) -> io::Result<Event> {
        if self.keeps_input(is_amid_request) && (is_amid_request || !self.session.client.has_messages()) {
            tokio::select! {
                biased;
                reserved = Box::pin(self.reserve_input(parser, buffers)) => reserved?,
                () = &mut *end_signal => return Ok(Event::EndSignal),
            }
        }

        let read_bytes = self.read_bytes();
        let watches_leader = self.upstream.is_some() && !is_amid_request;
        let read = async {
            match parser.large() {
                Some(mut rest) => self.socket.read_buf(&mut rest).await,
                None => {
                    buffers.prepare_read(read_bytes);
                    self.socket.read_buf(&mut buffers.input).await
                }
            }
        };
        tokio::select! {
            biased;
            has_input = has_input_from(&mut self.upstream), if watches_leader => Ok(Event::Leader { has_input }),
            bytes = read => bytes.map(Event::Input),
            () = end_signal => Ok(Event::EndSignal),
            () = self.session.client.wait_for_message(), if !is_amid_request => Ok(Event::Message),
        }
    }

    /// Answers the plain GETs at the start of the input on a fast path, and returns their length.
    #[inline]
    async fn answer_gets(&mut self, buffers: &IoBuffers) -> usize {
        let session = &mut self.session;
        session.set_input_bytes(buffers.input_bytes());
        if session.is_frugal() {
            return 0;
        }

        match answer_plain_gets(session, &buffers.input) {
            0 if let Some(store) = store_for_partitioned_gets(session, &buffers.input) => {
                Box::pin(answer_partitioned_gets(session, store, &buffers.input)).await
            }
            answered => answered,
        }
    }

    /// Returns why the connection must not read further requests, if there is a reason.
    #[inline]
    fn reason_to_end(&self, parser: &Parser) -> Option<TurnEnd> {
        if self.session.should_close {
            return Some(TurnEnd::Ending);
        }
        if let Some(error) = self.socket.overflow() {
            return Some(TurnEnd::Overflow(error));
        }

        let is_ending = self.session.server.state() == State::Stopping || self.must_hand_back(parser);
        is_ending.then_some(TurnEnd::Ending)
    }

    /// Answers the rest of an overflowing pipeline with `error`, and ends the connection.
    async fn refuse_rest(&mut self, parser: &mut Parser, buffers: &mut IoBuffers, error: &str) -> io::Result<()> {
        self.drop_admission();
        self.session.end_transaction();
        self.session.settle();

        Box::pin(overflow::refuse_rest(&mut self.socket, self.timer, parser, buffers, self.unanswered, error)).await
    }

    /// Records that the server waits for the next request. A large transaction must continue in time.
    #[inline]
    fn rest(&self) {
        let session = &self.session;
        if session.queue.as_ref().map_or(0, |queue| queue.kept_bytes) + session.watched.bytes > IDLE_BYTES_MAX {
            self.timer.rest_is_due();
        } else {
            self.timer.rests();
        }
    }

    /// Executes all complete requests in the input buffer. Returns the requests that must go to the leader, if any.
    async fn serve_input(&mut self, parser: &mut Parser, buffers: &mut IoBuffers) -> io::Result<Option<Box<Handover>>> {
        self.session.has_read_index = false;
        for number in 1_u32.. {
            self.session.refresh_store();
            if self.needs_admission() {
                Box::pin(self.admit()).await;
                self.session.refresh_store();
            }
            self.note_move();
            if self.upstream.is_some() && !self.session.is_follower {
                self.set_upstream(None);
            }
            self.session.resume();

            let was_unauthenticated = self.session.login.is_unauthenticated();
            let parsed = self.parse(parser, buffers);
            let has_requests = !buffers.requests.is_empty();
            let reads_on_leader = self.session.is_follower && lookahead::should_forward_read(&self.session, buffers);
            let mut handover = if reads_on_leader || self.must_hand_back(parser) {
                Some(Handover::new(None, &buffers.requests, 0..buffers.requests.len(), false))
            } else {
                self.execute(parser, buffers).await?
            };

            if buffers.requests.arguments() > 8 * MANY_ITEMS {
                Box::pin(blocking::free(std::mem::take(&mut buffers.requests))).await;
            } else {
                buffers.clear_requests();
            }
            if has_requests && handover.is_none() {
                self.release_requests(parser, buffers);
            }

            if was_unauthenticated && !self.session.login.is_unauthenticated() {
                self.timer.set_authenticated();
            }
            if self.session.replies.is_restricted() {
                // Apply the CLIENT REPLY mode now. An error about the next, still incomplete request counts as that request's
                // reply, so it may have to be muted.
                Box::pin(self.session.set_muted(self.session.replies.mode != ReplyMode::On)).await;
            }

            if parsed == Ok(true) && self.should_stream_request(parser, &buffers.input) {
                handover.get_or_insert_default();
            }
            if handover.is_some() {
                self.send(Meanwhile::ContinueOrMove).await?;
                // After an overflow, the leader would not know which requests are unanswered.
                self.session.should_close |= self.socket.overflow().is_some();
                return Ok(handover.filter(|_| !self.session.should_close));
            }
            if !self.session.should_close {
                self.check_next_request(&parsed, parser, &buffers.input);
            }

            // A follower parses requests one at a time, but still batches their responses.
            let may_send_later = self.session.is_follower && number % FOLLOWER_RESPONSES_MAX != 0;
            if may_send_later && parsed == Ok(false) && !self.must_stop_executing() {
                continue;
            }
            if self.notices.is_some() && parsed == Ok(true) {
                self.offer_return(parser, &buffers.input);
            }
            if self.session.listener.is_some() {
                self.deliver().await?;
            } else {
                self.send(Meanwhile::ContinueOrMove).await?;
            }

            if parsed == Ok(true) || self.must_stop_executing() {
                break;
            }
            // Let other connections run.
            self.session.settle();
            time_slice::end().await;
        }
        Ok(None)
    }

    #[inline]
    fn must_stop_executing(&self) -> bool {
        self.session.should_close || self.socket.overflow().is_some()
    }

    /// Moves the next batch of complete requests out of the input, and returns the result of [`Parser::parse`].
    #[inline]
    fn parse(&mut self, parser: &mut Parser, buffers: &mut IoBuffers) -> Result<bool, ProtocolError> {
        let session = &self.session;
        let requests_max = if session.login.is_unauthenticated() {
            // AUTH changes the limits for the requests that are pipelined after it.
            parser.distrust();
            1
        } else {
            parser.trust(&session.server.config.limits);
            // A follower parses one request at a time, so that the remaining input can be proxied unchanged.
            if session.is_follower || session.is_frugal() { 1 } else { REQUESTS_MAX }
        };

        let parsed = parser.parse(&buffers.input, requests_max);
        buffers.take_requests(parser);

        if !buffers.requests.is_empty() {
            self.charge_requests(buffers);
        }
        self.session.service.traffic.requests.add(buffers.requests.len());
        parsed
    }

    /// Runs the parsed requests, and handles the pauses of their pipeline. Returns those that must go to the leader, if any.
    async fn execute(&mut self, parser: &mut Parser, buffers: &mut IoBuffers) -> io::Result<Option<Box<Handover>>> {
        let started = self.session.gets_started.take().unwrap_or_else(Instant::now);
        let mut pipeline = Pipeline::new(&buffers.requests, started);
        loop {
            let pause = pipeline.run(&mut self.session).await;

            let mut waited = Duration::ZERO;
            if self.session.must_wait() {
                let start = Instant::now();
                self.wait_for_commits().await;
                waited = start.elapsed();
            }
            pipeline.stopwatch.record(&self.session, &buffers.requests, waited);

            // The connection may have to move during a pause.
            if self.session.watched.is_unconfirmed() && !matches!(pause, Pause::Done) {
                boxed(|| self.session.confirm_watch()).await;
            }

            match pause {
                Pause::Done => return Ok(None),
                Pause::Proxy { is_late } => {
                    return Ok(Some(Handover::new(None, &buffers.requests, pipeline.rest.clone(), is_late)));
                }
                Pause::Full => {
                    Box::pin(self.send_amid_pipeline(&mut pipeline.stopwatch)).await?;
                    if self.session.should_close {
                        return Ok(None);
                    }
                    if Box::pin(self.has_moved_during_send()).await {
                        return Ok(Some(Handover::new(None, &buffers.requests, pipeline.unexecuted(), false)));
                    }
                }
                Pause::Blocked(blocked) => {
                    let needed = pipeline.rest.start - 1..pipeline.rest.end;
                    if self.should_compact_input(buffers, needed.clone()) {
                        drop(pipeline);
                        self.compact_input(parser, buffers, needed);
                        pipeline = Pipeline::new(&buffers.requests, Instant::now());
                        pipeline.rest.start = 1;
                    }

                    let result = Box::pin(self.wait(blocked, &mut pipeline.stopwatch)).await;
                    pipeline.lap(&self.session);
                    // Record the request even if its client has given up.
                    let moved = result
                        .inspect_err(|_| pipeline.stopwatch.record(&self.session, &buffers.requests, Duration::ZERO))?;
                    if moved.is_some() {
                        return Ok(Some(Handover::new(moved, &buffers.requests, pipeline.rest.clone(), false)));
                    }
                }
            }

            if let Some(error) = self.socket.overflow() {
                self.unanswered += pipeline.cancel(error);
            }
        }
    }

    /// Sends the full output of a pipeline that has further requests.
    async fn send_amid_pipeline(&mut self, stopwatch: &mut Stopwatch) -> io::Result<()> {
        // The requests that wait in the chunk have already used up CLIENT REPLY SKIP, and so cannot move.
        let meanwhile = if self.session.has_plain_replies() { Meanwhile::ContinueOrMove } else { Meanwhile::Continue };

        let start = Instant::now();
        self.send(meanwhile).await?;
        stopwatch.exclude_since(start);
        Ok(())
    }
}
