//! The I/O loop of a RESP connection. It reads requests, passes them to the request loop, sends each pipeline's responses in one
//! write, and charges its buffers to the clients' budget.
//!
//! | Module | Purpose |
//! |---|---|
//! | `input` | Reserving memory for what the client sends |
//! | `output` | Sending responses and push messages |
//! | `overflow` | Refusing the rest of a pipeline that is too long |
//! | `waiting` | Waiting for a blocked request |
//! | `leadership` | Moving or closing the connection when the leader changes |

mod input;
mod leadership;
mod output;
mod overflow;
mod waiting;

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Buf as _;
use kvd_redis::ReplyMode;
use kvd_resp::parse::Parser;
use kvd_store::Admission;
use kvd_store::blocking::{self, MANY_ITEMS};
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;

use self::leadership::{Mobility, follow_leadership};
use self::output::Meanwhile;
use super::clients::Client;
use super::gets::{answer_partitioned_gets, answer_plain_gets, store_for_partitioned_gets};
use super::pipeline::{Pause, Pipeline};
use super::proxy::{self, Handover};
use super::service::{IoBuffers, SHORT_READ_BYTES, Service};
use super::session::login::Login;
use super::session::{Origin, Session};
use super::socket::Socket;
use crate::net::connection_info::ConnectionInfo;
use crate::net::stopping::stop_requested;
use crate::net::stream::Stream;
use crate::net::timeouts::ConnectionTimer;
use crate::state::State;
use crate::time_slice;

/// The maximum number of requests in a batch. It limits how long one client can delay the others.
const REQUESTS_MAX: usize = 1_024;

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
    mobility: &'s Mobility,
    /// Delays a leadership transfer while requests are in flight.
    admission: Option<Admission<'s>>,
    /// The number of parsed requests that an overflow of the socket has left without a reply.
    unanswered: usize,
}

/// Serves a connection until either side closes it or the server stops.
pub(crate) async fn serve(
    service: &Service,
    stream: Stream,
    info: &ConnectionInfo,
    timer: &ConnectionTimer,
    stopping: watch::Receiver<bool>,
) -> io::Result<()> {
    let server = &*service.worker.server;
    let mut socket = Socket::new(stream, timer, server);

    // The proxying member believes that this member is the leader. Wait, because it may be about to become the leader.
    if info.is_forwarded
        && let Some(member) = server.member()
    {
        match (member.remote_leader(true).await, &info.marker) {
            (Ok(None), _) => {}
            (Ok(Some(_)), Some(marker)) => return Box::pin(proxy::hand_back(&mut socket, marker, None, &[])).await,
            (Ok(Some(_)), None) => return Ok(()),
            (Err(_), _) => return Box::pin(proxy::refuse(server, &mut socket)).await,
        }
    }

    let mobility = Mobility::default();
    let serving = pin!(serve_requests(service, socket, info, timer, stopping, &mobility));
    let is_standalone = server.backend.get().is_some_and(|backend| backend.member().is_none());
    if is_standalone { serving.await } else { Box::pin(follow_leadership(server, info, &mobility, serving)).await }
}

/// Reads and answers requests. On shutdown, the complete requests in the input buffer still get responses.
async fn serve_requests(
    service: &Service,
    socket: Socket<'_>,
    info: &ConnectionInfo,
    timer: &ConnectionTimer,
    stopping: watch::Receiver<bool>,
    mobility: &Mobility,
) -> io::Result<()> {
    let server = &*service.worker.server;
    let now = timer.now();
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let member_id = server.member().map_or(0, |member| member.cluster().id());
    let client = service
        .shared
        .clients
        .register(Client::new(Some((info, &timer.account)), now, timer.abort_handle(), waker), member_id);

    let login = service.worker.auth.read(|authenticator| Login::new(authenticator, Some(info), now));
    client.info().user = login.principal.name().to_owned();
    if !login.is_unauthenticated() {
        timer.set_authenticated();
    }

    let origin = Origin { info, account: &timer.account, is_http: false };
    let session = Session::new(service, Some(origin), login, client);
    let mut connection = Connection {
        socket,
        timer,
        stopping: &stopping,
        session,
        short_reads_left: 0,
        is_bulk: false,
        mobility,
        admission: None,
        unanswered: 0,
    };
    timer.address.set(info.address);
    timer.rests();

    let mut parser = Parser::new(&server.config.limits);
    let mut server_stops = pin!(stop_requested(&stopping));
    let mut end_signal = poll_fn(|context| {
        if info.is_forwarded && mobility.must_move() { Poll::Ready(()) } else { server_stops.as_mut().poll(context) }
    });

    loop {
        // Poll the socket first, because polling the shutdown signal costs as much as a GET.
        tokio::select! {
            biased;
            ready = connection.socket.readable() => ready?,
            () = &mut end_signal => return connection.end(&mut parser, &[]).await,
            () = connection.session.client.wait_for_message() => {}
        }

        connection.session.refresh_turn();
        let mut buffers = connection.session.acquire_buffers(connection.read_bytes());
        let mut is_amid_request = false;
        // Keep the buffers as long as they hold an incomplete request.
        loop {
            if connection.keeps_input(is_amid_request) && (is_amid_request || !connection.session.client.has_messages())
            {
                tokio::select! {
                    biased;
                    reserved = Box::pin(connection.reserve_input(&mut parser, &buffers)) => reserved?,
                    () = &mut end_signal => return connection.end(&mut parser, &buffers.input).await,
                }
            }

            let read_bytes = connection.read_bytes();
            let read = async {
                match parser.large() {
                    Some(mut rest) => connection.socket.read_buf(&mut rest).await,
                    None => {
                        buffers.prepare_read(read_bytes);
                        connection.socket.read_buf(&mut buffers.input).await
                    }
                }
            };
            let bytes = tokio::select! {
                biased;
                read = read => Some(read?),
                () = &mut end_signal => return connection.end(&mut parser, &buffers.input).await,
                () = connection.session.client.wait_for_message(), if !is_amid_request => None,
            };

            // Deliver pushes first, so that a PONG follows every message published before its PING.
            if connection.session.client.has_messages() {
                connection.deliver().await?;
                if connection.session.should_close {
                    return Ok(());
                }
            }

            let Some(bytes) = bytes else { break };
            if bytes == 0 {
                return Ok(());
            }
            connection.note_read(bytes);
            timer.request_begins();

            let session = &mut connection.session;
            let takes_fast_path = !is_amid_request && !session.is_frugal();
            if !is_amid_request {
                session.set_input_bytes(buffers.input_bytes());
            }
            let answered = match takes_fast_path.then(|| answer_plain_gets(session, &buffers.input)) {
                Some(0) if let Some(store) = store_for_partitioned_gets(session, &buffers.input) => {
                    Box::pin(answer_partitioned_gets(session, store, &buffers.input)).await
                }
                answered => answered.unwrap_or(0),
            };
            if answered > 0 && answered == buffers.input.len() {
                buffers.input.clear();
                connection.send(Meanwhile::Continue).await?;
            } else {
                buffers.input.advance(answered);
                while let Some(handover) = connection.serve_input(&mut parser, &mut buffers).await? {
                    // Boxed so that this future does not add to the size of every connection.
                    let Some(input) = Box::pin(connection.go_to_leader(*handover, &mut parser, &mut buffers)).await?
                    else {
                        return Ok(());
                    };
                    buffers.input = input;
                }
                connection.release_admission();
            }

            if let Some(error) = connection.socket.overflow().filter(|_| !connection.session.should_close) {
                connection.admission = None;
                connection.session.end_transaction();
                connection.session.settle();

                let Connection { socket, unanswered, .. } = &mut connection;
                return Box::pin(overflow::refuse_rest(socket, timer, &mut parser, &mut buffers, *unanswered, error))
                    .await;
            }
            if connection.session.should_close
                || server.state() == State::Stopping
                || connection.must_hand_back(&parser)
            {
                return connection.end(&mut parser, &buffers.input).await;
            }

            // Only after a long read can the next one succeed without a wait.
            if bytes >= SHORT_READ_BYTES && time_slice::is_over(Instant::now()) {
                connection.session.settle();
                time_slice::end().await;
            }
            is_amid_request = parser.is_amid_request(&buffers.input);
            if !is_amid_request {
                break;
            }
            timer.rest_is_due();
        }

        parser.shrink();
        connection.session.release_buffers(buffers);
        connection.rest();
    }
}

impl<'s> Connection<'s> {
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
        let limits = &self.session.server.config.limits;
        self.session.has_read_index = false;
        for number in 1_u32.. {
            self.session.refresh_store();
            if self.needs_admission() {
                Box::pin(self.admit()).await;
                self.note_move();
                self.session.refresh_store();
            }
            self.session.resume();

            // Parse one request at a time before authentication, because AUTH changes the limits for the requests pipelined
            // after it.
            let was_unauthenticated = self.session.login.is_unauthenticated();
            let requests_max = if was_unauthenticated {
                parser.distrust();
                1
            } else {
                parser.trust(limits);
                // A follower parses one request at a time, so that the remaining input can be proxied unchanged.
                if self.session.is_follower || self.session.is_frugal() { 1 } else { REQUESTS_MAX }
            };

            let parsed = parser.parse(&buffers.input, requests_max);
            buffers.take_requests(parser);
            let has_requests = !buffers.requests.is_empty();
            if has_requests {
                self.charge_requests(buffers);
            }
            self.session.service.traffic.requests.add(buffers.requests.len());

            let started = self.session.gets_started.take().unwrap_or_else(Instant::now);
            let mut pipeline = Pipeline::new(&buffers.requests, started);
            let handover = loop {
                let pause = pipeline.run(&mut self.session).await;
                let mut waited = Duration::ZERO;
                if self.session.must_wait() {
                    let start = Instant::now();
                    self.wait_for_commits().await;
                    waited = start.elapsed();
                }
                pipeline.stopwatch.record(&self.session, &buffers.requests, waited);
                match pause {
                    Pause::Done => break None,
                    Pause::Proxy { is_late } => {
                        break Some(Handover::new(None, &buffers.requests, pipeline.rest.clone(), is_late));
                    }
                    Pause::Full => {
                        // The requests that wait in the chunk have already used up CLIENT REPLY SKIP, and so cannot move.
                        let meanwhile = if self.session.has_plain_replies() {
                            Meanwhile::ContinueOrMove
                        } else {
                            Meanwhile::Continue
                        };
                        let start = Instant::now();
                        self.send(meanwhile).await?;
                        pipeline.stopwatch.exclude_since(start);

                        if self.session.should_close {
                            break None;
                        }
                        if Box::pin(self.has_moved_during_send()).await {
                            break Some(Handover::new(None, &buffers.requests, pipeline.unexecuted(), false));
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
                        let moved = result.inspect_err(|_| {
                            pipeline.stopwatch.record(&self.session, &buffers.requests, Duration::ZERO)
                        })?;
                        if moved.is_some() {
                            break Some(Handover::new(moved, &buffers.requests, pipeline.rest.clone(), false));
                        }
                    }
                }

                if let Some(error) = self.socket.overflow() {
                    self.unanswered += pipeline.cancel(error);
                }
            };

            drop(pipeline);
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
            let is_ending = self.session.should_close || self.socket.overflow().is_some();
            if self.session.is_follower && parsed == Ok(false) && number % 16 != 0 && !is_ending {
                continue;
            }
            if self.session.listener.is_some() {
                self.deliver().await?;
            } else {
                self.send(Meanwhile::ContinueOrMove).await?;
            }

            if self.session.should_close || parsed == Ok(true) || self.socket.overflow().is_some() {
                break;
            }
            // Let other connections run.
            self.session.settle();
            tokio::task::yield_now().await;
        }
        Ok(None)
    }
}
