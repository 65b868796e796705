//! The I/O loop of a RESP connection. It reads requests, passes them to the request loop, sends each pipeline's responses in one
//! write, and enforces per-client memory limits.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::{Buf as _, BytesMut};
use futures_util::future::LocalBoxFuture;
use kvd_resp::commands::ReplyMode;
use kvd_resp::error::never_fits;
use kvd_resp::parse::{LARGE_BYTES, Parser, ProtocolError};
use kvd_store::outbound::{FREE_BYTES, Reservation};
use kvd_store::{Counted, Reserved, Store};
use kvd_types::RECORD_OVERHEAD_BYTES;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;

use super::clients::Client;
use super::gets::{answer_partitioned_gets, answer_plain_gets, store_for_partitioned_gets};
use super::pipeline::{Pause, Pipeline};
use super::proxy::{self, Handover};
use super::service::{IoBuffers, Service};
use super::session::blocked::{Blocked, Resume};
use super::session::login::Login;
use super::session::pushes::WRITE_BYTES;
use super::session::{Origin, Session};
use super::stopwatch::Stopwatch;
use crate::net::connection_info::ConnectionInfo;
use crate::net::stopping::stop_requested;
use crate::net::stream::Stream;
use crate::net::timeouts::ConnectionTimer;
use crate::net::write_output;
use crate::state::State;

/// The buffer space reserved for each socket read, in bytes.
const READ_BYTES: usize = 16 << 10;

/// The maximum number of requests in a batch. It limits how long one client can delay the others.
const REQUESTS_MAX: usize = 1_024;

/// The transaction state, in bytes, that a client may keep while idle. A client with more is subject to the timeout for
/// incomplete requests.
const IDLE_BYTES_MAX: usize = 64 << 10;

/// The bytes of an incomplete request that do not count against the inbound budget. They leave space for the framing
/// around a maximum-size value.
const UNCOUNTED_BYTES: usize = 4 << 10;

/// A client's socket, and its session.
struct Connection<'s> {
    socket: Stream,
    timer: &'s ConnectionTimer,
    stopping: &'s watch::Receiver<bool>,
    session: Session<'s>,
    /// The incomplete request's reservation in the inbound budget.
    held: Reserved<'s>,
}

/// Serves a connection until either side closes it or the server stops.
pub(crate) async fn serve(
    service: &Service,
    mut socket: Stream,
    info: &ConnectionInfo,
    timer: &ConnectionTimer,
    stopping: watch::Receiver<bool>,
) -> io::Result<()> {
    // Direct clients of a partitioned node do not depend on the leader of the node group until they subscribe.
    let depends_on_leader = info.is_forwarded || service.worker.store().is_some_and(Store::has_keys);
    let member = service.worker.server.member().filter(|_| depends_on_leader);
    // The forwarding member believes that this member is the leader. Wait, because it may be about to become the leader.
    if let Some(member) = member.filter(|_| info.is_forwarded)
        && member.remote_leader(true).await.is_err()
    {
        return proxy::refuse(&mut socket).await;
    }
    let Some(member) = member else { return serve_requests(service, socket, info, timer, stopping).await };
    tokio::select! {
        served = serve_requests(service, socket, info, timer, stopping) => served,
        // Close the connection when leadership is lost, because its state is valid only for that leadership period.
        () = member.wait_leadership_lost() => Ok(()),
    }
}

/// Reads and answers requests. On shutdown, requests that have fully arrived still get responses.
async fn serve_requests(
    service: &Service,
    socket: Stream,
    info: &ConnectionInfo,
    timer: &ConnectionTimer,
    stopping: watch::Receiver<bool>,
) -> io::Result<()> {
    let (server, now) = (&*service.worker.server, timer.now());
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let member_id = server.member().map_or(0, |member| member.cluster().id());
    let client = service.shared.clients.register(Client::new(Some(info), now, timer.ending(), waker), member_id);
    let login = service.worker.auth.read(|authenticator| Login::new(authenticator, Some(info), now));
    client.info().user = login.principal.name().to_owned();
    if !login.is_unauthenticated() {
        timer.set_authenticated();
    }
    let session = Session::new(service, Some(Origin { info, account: &timer.account }), login, client);
    let mut connection = Connection { socket, timer, stopping: &stopping, session, held: server.inbound.reserve() };
    timer.request_begins();
    let mut parser = Parser::new(&server.config.limits);
    let mut stop_signal = pin!(stop_requested(&stopping));
    loop {
        // Poll the socket first, because polling the shutdown signal costs as much as a GET.
        tokio::select! {
            biased;
            ready = connection.socket.readable() => ready?,
            _ = &mut stop_signal => return Ok(()),
            () = connection.session.client.wait_for_message() => {}
        }
        let mut buffers = connection.session.acquire_buffers();
        let mut is_amid_request = false;
        // Keep the buffers as long as they hold an incomplete request.
        loop {
            let read = async {
                match parser.large() {
                    Some(mut rest) => connection.socket.read_buf(&mut rest).await,
                    None => {
                        buffers.input.reserve(READ_BYTES);
                        connection.socket.read_buf(&mut buffers.input).await
                    }
                }
            };
            let bytes = tokio::select! {
                biased;
                read = read => Some(read?),
                _ = &mut stop_signal => return Ok(()),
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
            service.traffic.received_bytes.add(bytes);
            timer.request_begins();
            let session = &mut connection.session;
            let answered = match if is_amid_request { None } else { Some(answer_plain_gets(session, &buffers.input)) } {
                Some(0) if let Some(store) = store_for_partitioned_gets(session, &buffers.input) => {
                    Box::pin(answer_partitioned_gets(session, store, &buffers.input)).await
                }
                answered => answered.unwrap_or(0),
            };
            if answered > 0 && answered == buffers.input.len() {
                buffers.input.clear();
                connection.send().await?;
            } else {
                buffers.input.advance(answered);
                while let Some(handover) = connection.serve_input(&mut parser, &mut buffers).await? {
                    let Connection { socket, session, .. } = &mut connection;
                    // Boxed so that this future does not add to the size of every connection.
                    let proxying =
                        proxy::proxy(session, socket, timer, &handover, &buffers.input, stop_signal.as_mut());
                    if Box::pin(proxying).await? {
                        return Ok(());
                    }
                    // This member has become the leader, so execute the requests locally.
                    buffers.input = BytesMut::from_iter([&handover.requests[..], &buffers.input].concat());
                }
            }
            if connection.session.should_close || server.state() == State::Stopping {
                return Ok(());
            }
            is_amid_request = parser.is_amid_request(&buffers.input);
            if !is_amid_request {
                break;
            }
            timer.rest_is_due();
        }
        let session = &mut connection.session;
        session.release_buffers(buffers);
        if session.queue.as_ref().map_or(0, |queue| queue.kept_bytes) + session.watched.bytes > IDLE_BYTES_MAX {
            timer.rest_is_due();
        }
    }
}

impl<'s> Connection<'s> {
    /// Executes all complete requests in the input buffer. Returns the requests that must go to the leader, if any.
    async fn serve_input(&mut self, parser: &mut Parser, buffers: &mut IoBuffers) -> io::Result<Option<Box<Handover>>> {
        let limits = &self.session.server.config.limits;
        self.session.has_read_index = false;
        for number in 1_u32.. {
            self.session.refresh_auth();
            self.session.refresh_store();
            // Parse one request at a time before authentication, because AUTH changes the limits for the requests pipelined
            // after it.
            let was_unauthenticated = self.session.login.is_unauthenticated();
            let requests_max = if was_unauthenticated {
                parser.distrust();
                1
            } else {
                parser.trust(limits);
                // A follower parses one request at a time, so that the remaining input can be proxied unchanged.
                if self.session.is_follower { 1 } else { REQUESTS_MAX }
            };
            let parsed = parser.parse(&buffers.input, requests_max);
            parser.take(&mut buffers.input, &mut buffers.requests);
            if !buffers.requests.is_empty() {
                // The request is complete. From here on, a large value counts as store memory instead.
                self.held.resize(0);
            }
            self.session.service.traffic.requests.add(buffers.requests.len());
            let begun = self.session.gets_begun.take().unwrap_or_else(Instant::now);
            let mut pipeline = Pipeline::new(&buffers.requests, Some(begun));
            let handover = loop {
                let pause = pipeline.run(&mut self.session).await;
                let mut waited = Duration::ZERO;
                if self.session.must_wait() {
                    let start = Instant::now();
                    drop(self.wait_for_commits().await);
                    waited = start.elapsed();
                }
                pipeline.stopwatch.record(&self.session, &buffers.requests, waited);
                match pause {
                    Pause::Done => break None,
                    Pause::Proxy { is_late } => {
                        break Some(Box::new(Handover::new(&buffers.requests, pipeline.rest.clone(), is_late)));
                    }
                    Pause::Full => {
                        let start = Instant::now();
                        self.send().await?;
                        pipeline.stopwatch.exclude_since(start);
                    }
                    Pause::Blocked(blocked) => {
                        let result = Box::pin(self.wait(blocked, &mut pipeline.stopwatch)).await;
                        pipeline.lap(&self.session);
                        // Record the request even if its client has given up.
                        result.inspect_err(|_| {
                            pipeline.stopwatch.record(&self.session, &buffers.requests, Duration::ZERO)
                        })?;
                    }
                }
                // The client's permissions may have changed during the pause.
                self.session.refresh_auth();
            };
            drop(pipeline);
            buffers.requests.clear();
            if was_unauthenticated && !self.session.login.is_unauthenticated() {
                self.timer.set_authenticated();
            }
            if self.session.replies.is_restricted() {
                // Apply the CLIENT REPLY mode now. An error about the next, still incomplete request counts as that request's
                // reply, so it may have to be muted.
                Box::pin(self.session.set_muted(self.session.replies.mode != ReplyMode::On)).await;
            }
            if handover.is_some() {
                // Reset the parser. Any incomplete request is still entirely in the input buffer and will be parsed again.
                *parser = Parser::new(limits);
                return self.send().await.map(|()| handover);
            }
            match &parsed {
                _ if self.session.should_close => {}
                Ok(true) => self.reserve_partial_request(parser, &buffers.input),
                Ok(false) => {}
                Err(error) => {
                    if let ProtocolError::Malformed(_) = error {
                        self.session.write_error(&error.to_string());
                    }
                    self.session.should_close = true;
                }
            }
            // A follower parses requests one at a time, but still batches their responses.
            if self.session.is_follower && parsed == Ok(false) && number % 16 != 0 && !self.session.should_close {
                continue;
            }
            if self.session.listener.is_some() {
                self.deliver().await?;
            } else {
                self.send().await?;
            }
            if self.session.should_close || parsed == Ok(true) {
                break;
            }
            // Let other connections run.
            tokio::task::yield_now().await;
        }
        Ok(None)
    }

    /// Waits until a blocked request has written its reply. Earlier replies and push messages are sent meanwhile. Fails if the
    /// client disconnects.
    async fn wait(&mut self, blocked: Blocked<'s>, stopwatch: &mut Stopwatch) -> io::Result<()> {
        // The client has asked for the delay of WAIT, whereas commands such as KEYS and SAVE wait for real work.
        let is_deliberate = self.session.newest.is_some_and(|spec| spec.name == "wait");
        let mut blocked = Some(blocked);
        while let Some(Blocked { waiting, is_idle }) = blocked {
            let start = Instant::now();
            let sent = if self.session.client.has_messages() { self.deliver().await } else { self.send().await };
            stopwatch.exclude_since(start);
            sent?;
            let start = Instant::now();
            let resume = if is_idle {
                self.wait_idle(waiting).await
            } else {
                tokio::select! {
                    biased;
                    resume = waiting => Ok(resume),
                    // Wait for an error rather than EOF, because a client that closed only its write side still reads responses.
                    failed = self.socket.failed() => failed.and(Err(io::ErrorKind::ConnectionReset.into())),
                }
            };
            if is_deliberate || is_idle {
                stopwatch.exclude_since(start);
            }
            let session = &mut self.session;
            session.is_ending =
                session.should_close || self.socket.is_read_closed() || session.server.state() == State::Stopping;
            if is_idle && session.is_ending {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            blocked = resume?(session).await;
        }
        Ok(())
    }

    /// Awaits a blocking command's turn, and sends push messages meanwhile. Fails if the client closes its side of the connection
    /// or the server stops.
    async fn wait_idle(&mut self, mut waiting: LocalBoxFuture<'s, Resume<'s>>) -> io::Result<Resume<'s>> {
        while !self.session.should_close {
            tokio::select! {
                biased;
                resume = &mut waiting => return Ok(resume),
                () = self.socket.read_closed() => break,
                () = stop_requested(self.stopping) => break,
                () = self.session.client.wait_for_message() => {}
            }
            self.deliver().await?;
        }
        Err(io::ErrorKind::ConnectionAborted.into())
    }

    /// Waits for the commits on which the buffered responses depend. Large output is first charged to the response budget,
    /// because many connections can hold large responses while they wait for the same commit.
    async fn wait_for_commits(&mut self) -> Option<Reservation> {
        let Connection { timer, session, .. } = self;
        let is_large = session.output.len() >= FREE_BYTES && session.output.own_len() >= FREE_BYTES;
        let charged = is_large.then(|| timer.account.get(&session.server.outbound).charge(session.output.own_len()));
        session.wait_visible().await;
        charged
    }

    /// Sends all buffered responses, after waiting for their commits.
    async fn send(&mut self) -> io::Result<()> {
        let mut charged = if self.session.must_wait() { self.wait_for_commits().await } else { None };
        let Connection { socket, timer, session, .. } = self;
        let server = session.server;
        if session.replies.muted_from.is_some() {
            session.discard_muted();
            session.replies.muted_from = Some(0);
        }
        session.output.take_errors(|message| session.service.worker.recorder.count_resp_error(message));
        // Count the output only if the socket blocks. Output that is sent immediately is not worth updating a shared counter.
        let mut _counted = None;
        while write_output::is_left(socket, &session.output) {
            if let Some(bytes) = write_output::write(socket, &mut session.output)? {
                session.service.traffic.sent_bytes.add(bytes);
                timer.request_begins();
            } else {
                timer.reading_is_due();
                match session.output.own_len() {
                    // Keep the existing charge, because the buffer does not shrink until all of it is sent.
                    _ if charged.is_some() => {}
                    bytes if bytes < FREE_BYTES => _counted = Some(Counted::new(&server.buffers, bytes)),
                    bytes => charged = Some(timer.account.get(&server.outbound).charge(bytes)),
                }
                socket.writable().await?;
            }
        }
        Ok(())
    }

    /// Sends all responses, then the push messages queued so far.
    async fn deliver(&mut self) -> io::Result<()> {
        self.session.wait_visible().await;
        self.session.discard_muted();
        // CLIENT REPLY does not mute pushes.
        let was_muted = self.session.replies.muted_from.take().is_some();
        // Read this revision before counting the messages, so that the count includes all invalidations up to it.
        let notified = self.session.tracking().map(|tracking| tracking.keys().notified_revision());
        let mailbox = self.session.client.mailbox();
        let mut left = mailbox.count();
        loop {
            let messages = mailbox.take(WRITE_BYTES);
            self.session.write_pushes(&mailbox, &messages);
            self.send().await?;
            mailbox.sent(&messages);
            left = left.saturating_sub(messages.len());
            if left == 0 || self.session.should_close {
                break;
            }
        }
        self.session.replies.muted_from = was_muted.then_some(0);
        if let (Some(tracking), Some(notified)) = (self.session.tracking_mut(), notified) {
            tracking.forget_writes(notified);
        }
        if mailbox.has_messages() {
            // Let other connections run.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Counts the incomplete request against the inbound budget. A request that can never fit is rejected and skipped.
    fn reserve_partial_request(&mut self, parser: &mut Parser, input: &[u8]) {
        if !parser.is_amid_request(input) {
            self.held.resize(0);
            return;
        }
        let mut bytes = (input.len() + parser.kept_bytes()).saturating_sub(UNCOUNTED_BYTES);
        if let Some((announced, value)) = parser.announced().filter(|(announced, _)| *announced >= LARGE_BYTES) {
            let is_over = self.session.server.inbound.never_fits(bytes as u64);
            let most = if is_over { 0 } else { self.request_bytes_max().saturating_sub(announced - value) };
            if value > most || is_over {
                self.session.fail_queue();
                self.session.write_error(&never_fits(value, most));
                self.session.replies.end_skip();
                parser.skip();
                bytes = 0;
            }
        }
        if !self.held.resize(bytes) {
            self.session.write_error(
                "ERR the requests of all clients together exceed limits.inbound_bytes_max or the memory left under \
                 memory.max. This connection will be closed; reconnect and try again",
            );
            self.session.should_close = true;
        }
    }

    /// Returns the size in bytes of the largest request that would fit on an empty, idle server.
    fn request_bytes_max(&self) -> usize {
        let stored = self
            .session
            .service
            .worker
            .store()
            .map_or(u64::MAX, Store::write_bytes_max)
            .saturating_sub(RECORD_OVERHEAD_BYTES);
        let inbound = self.session.server.inbound.bytes_max().saturating_add(UNCOUNTED_BYTES / 2);
        usize::try_from(stored).unwrap_or(usize::MAX).min(inbound)
    }
}
