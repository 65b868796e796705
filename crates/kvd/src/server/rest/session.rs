//! Serves all REST requests other than plain GETs. This is a thin layer that connects hyper to `kvd-wire`, which parses
//! requests, and `execute`, which runs them.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::FusedFuture;
use http::header::{AUTHORIZATION, CONNECTION};
use http::request::Parts;
use http::{HeaderValue, Request, Response, Version};
use http_body_util::Either;
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use kvd_cluster::Leader;
use kvd_engine::{Position, SHARED_BYTES};
use kvd_types::{Command, KEY_HEAD_BYTES_MAX, Limit, Limits};
use kvd_wire::rest::caching;
use kvd_wire::rest::export::Export;
use kvd_wire::rest::origin::Admission;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::request::{self, Operation, is_public};
use kvd_wire::rest::response::ResponseBuilder;
use kvd_wire::rest::watch as wire_watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::gets::{Buffers, CurrentHeads};
use super::proxy::{NO_LEADER_HEADER, Relayed, RequestRoute};
use super::routed::{Merged, RequestContext};
use super::socket::{Handoff, Socket, Spare};
use crate::server::authenticate::Authenticator;
use crate::server::authorize::{self, Principal};
use crate::server::body::{self, Allowance, ChunkedBody, Reserved};
use crate::server::connection_info::ConnectionInfo;
use crate::server::current::Cached;
use crate::server::execute::Executor;
use crate::server::export::{self, ExportBody, Exporter};
use crate::server::http_client::HttpClientState;
use crate::server::import::import;
use crate::server::state::{ServerState, State};
use crate::server::timeouts::{ConnectionTimer, Streaming};
use crate::server::watch::{Events, WatchOptions, Watches};
use crate::server::watch_guard::Guards;
use crate::server::{blocking, status};

/// A response body: buffered bytes, a watch, an export, a proxied response or a multi-partition stream. The rare, large
/// variants are boxed because hyper moves this value often.
pub(super) type Outgoing = Either<ChunkedBody, Pin<Box<Either<Either<Events, ExportBody>, Either<Relayed, Merged>>>>>;

/// An export in progress.
struct Streamed {
    timer: Weak<ConnectionTimer>,
    principal: Rc<Principal>,
    reads: Reads,
}

/// The state shared by all REST connections of one worker.
pub(in crate::server) struct Session {
    index: usize,
    pub(super) shared: Arc<ServerState>,
    pub(super) executor: Rc<Executor>,
    /// This worker's handle to the authenticator.
    pub(super) authenticator: Cached<Authenticator>,
    /// The identity of clients when no token is required. `owner` is the identity of clients on the private socket.
    anyone: Rc<Principal>,
    owner: Rc<Principal>,
    /// Exports, which are aborted when their tokens are revoked.
    streams: RefCell<Vec<Streamed>>,
    http: http1::Builder,
    /// The watches of all connections on this worker.
    watches: Watches,
    pub(super) guards: Guards,
    /// The number of error responses so far, used to generate their IDs.
    problems: Cell<u64>,
    pub(super) buffers: Cell<Buffers>,
    pub(super) heads: CurrentHeads,
    pub(super) spare: Spare,
    allowance: Allowance,
}

impl Session {
    pub(in crate::server) fn new(index: usize, shared: &Arc<ServerState>, executor: &Rc<Executor>) -> Session {
        Session {
            index,
            executor: Rc::clone(executor),
            authenticator: shared.authenticator.cache(),
            anyone: Rc::new(Principal::Anyone),
            owner: Rc::new(Principal::Owner),
            streams: RefCell::default(),
            http: http_settings(&shared.limits),
            shared: Arc::clone(shared),
            watches: Watches::default(),
            guards: Guards::new(shared, executor),
            problems: Cell::default(),
            buffers: Cell::default(),
            heads: CurrentHeads::default(),
            spare: Spare::default(),
            allowance: Allowance::default(),
        }
    }

    /// Returns whether clients must authenticate.
    pub(in crate::server) fn requires_auth(&self) -> bool {
        self.shared.authenticator.read(&self.authenticator, |gate, _| gate.requires_auth())
    }

    /// Creates the state for a newly connected client.
    pub(super) fn client_state(&self, caller: ConnectionInfo, is_private: bool) -> HttpClientState {
        HttpClientState::new(caller, &self.anyone, is_private.then_some(&self.owner))
    }

    /// Performs periodic maintenance: sends keepalives on quiet watches, and ends streams whose tokens are no longer
    /// valid.
    pub(in crate::server) fn sweep(&self, now: Instant) {
        self.watches.sweep(now);
        self.guards.sweep(now);
        if self.shared.node().is_some() {
            self.shared.bindings.sweep(&self.shared.limits, now);
        }
        // A deposed leader may be isolated and stall forever, so abort its streams and let the clients reconnect.
        let decides = self.shared.member().is_none_or(|member| member.leader() == Leader::Local);
        self.streams.borrow_mut().retain(|Streamed { timer, principal, reads }| {
            let Some(timer) = timer.upgrade().filter(|timer| timer.is_streaming()) else { return false };
            // Abort the stream if the client's permissions changed, so that it reconnects with the new ones.
            let goes_on = (decides || reads.is_local())
                && self.shared.refresh_principal(principal).is_ok_and(|now| now.owner() == principal.owner());
            if !goes_on {
                timer.ending().iter().for_each(AbortHandle::abort);
            }
            goes_on
        });
    }

    pub(super) fn export_begins(
        &self,
        principal: &Rc<Principal>,
        timer: &Rc<ConnectionTimer>,
        reads: Reads,
    ) -> Streaming {
        if !matches!(**principal, Principal::Owner) {
            let streamed = Streamed { timer: Rc::downgrade(timer), principal: Rc::clone(principal), reads };
            self.streams.borrow_mut().push(streamed);
        }
        timer.stream_begins(false)
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.shared.state() == State::Stopping
    }

    /// Lets hyper serve a connection, starting with the buffered input `read`, until it is about to read the next
    /// request. Returns hyper's unconsumed input, or `None` if the connection has ended.
    pub(super) async fn serve_with_hyper(
        self: &Rc<Self>,
        socket: &Socket,
        visitor: &HttpClientState,
        timer: &Rc<ConnectionTimer>,
        read: Bytes,
        mut told_to_stop: Pin<&mut impl FusedFuture>,
    ) -> anyhow::Result<Option<Bytes>> {
        let serve = |request: Request<Incoming>| {
            let (session, socket, timer) = (Rc::clone(self), socket.clone(), Rc::clone(timer));
            socket.request_begins();
            // Boxed, because hyper reserves space for this future for as long as it has the connection.
            Box::pin(async move {
                timer.request_begins();
                let (response, is_read) = session.serve(request, &socket, visitor, &timer).await;
                timer.request_ends();
                socket.request_ends(is_read);
                Ok::<_, Infallible>(response)
            })
        };
        socket.pass_to_hyper(read);
        let mut connection = self.http.serve_connection(socket.clone(), service_fn(serve));
        let turn = poll_fn(|context| {
            let mut ended = Pin::new(&mut connection).poll(context);
            if ended.is_pending() && !told_to_stop.is_terminated() && told_to_stop.as_mut().poll(context).is_ready() {
                Pin::new(&mut connection).graceful_shutdown();
                ended = Pin::new(&mut connection).poll(context);
            }
            socket.poll_turn(context, ended)
        });
        let turn = turn.await;
        socket.send_rest().await?;
        Ok(match turn? {
            Handoff::FastPath => Some(connection.into_parts().read_buf),
            Handoff::Closed => None,
        })
    }

    /// Serves a request. Also returns whether its body was read to the end.
    async fn serve(
        &self,
        request: Request<Incoming>,
        socket: &Socket,
        visitor: &HttpClientState,
        connection: &Rc<ConnectionTimer>,
    ) -> (Response<Outgoing>, bool) {
        let (head, mut body) = request.into_parts();
        let handed_on = |response_builder: Result<Response<Relayed>, Problem>| {
            let response_builder = response_builder.map(|response_builder| {
                response_builder.map(|body| Either::Right(Box::pin(Either::Right(Either::Left(body)))))
            });
            response_builder.unwrap_or_else(|problem| self.buffered(problem.respond(&self.next_problem_id())))
        };
        let response_builder = match self.upstream(&head, visitor, connection).await {
            Ok(RequestRoute::Here { is_newest }) => {
                match self.answer(&head, &mut body, is_newest, socket, visitor, connection).await {
                    // Leadership moved during the request, so proxy it to the new leader.
                    Err(problem)
                        if problem.is_no_leader()
                            && head.method.is_safe()
                            && visitor.may_be_proxied()
                            && !request::is_local(&head.method, &head.uri)
                            && !self.is_routed(&head) =>
                    {
                        return (
                            handed_on(Box::pin(self.proxy(head, None, None, visitor, connection)).await),
                            body.is_end_stream(),
                        );
                    }
                    response_builder => response_builder,
                }
            }
            Ok(RequestRoute::There(leading)) => {
                let is_read = body.is_end_stream();
                let response_builder = Box::pin(self.proxy(head, Some(body), Some(leading), visitor, connection)).await;
                return (handed_on(response_builder), is_read);
            }
            Err(problem) => Err(problem),
        };
        let is_read = body.is_end_stream();
        let mut response = response_builder.unwrap_or_else(|problem| {
            let mut response = problem.respond(&self.next_problem_id());
            if visitor.is_forwarded() && problem.is_no_leader() {
                response.headers_mut().insert(NO_LEADER_HEADER, HeaderValue::from_static("true"));
            }
            if !is_read {
                // Drain the body instead of closing, because closing with unread input could discard the response.
                response.headers_mut().remove(CONNECTION);
                tokio::task::spawn_local(body::discard(body, self.shared.limits.clone()));
            }
            self.buffered(response)
        });
        caching::set_cache_control(&head.method, &head.headers, response.headers_mut());
        (response, is_read)
    }

    /// Authenticates a request. Probes and other open endpoints also accept unauthenticated clients. Fails for a
    /// cross-site request, an unknown host name, or a missing or unknown token.
    pub(super) fn identify(
        &self,
        head: &Parts,
        visitor: &HttpClientState,
        timer: &ConnectionTimer,
    ) -> Result<Rc<Principal>, Problem> {
        let Parts { version, method, uri, headers, .. } = head;
        let identified = self.shared.authenticator.read(&self.authenticator, |gate, changes| {
            // Skip the host check for a forwarded request, because the forwarding member has checked it against its own
            // names.
            if !visitor.is_forwarded() && gate.hosts.check(*version, method, uri, headers)? == Admission::ProbeOnly {
                return Ok(None);
            }
            let said = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
            Ok::<_, Problem>(Some(visitor.identify(gate, changes, said, timer.now())))
        });
        let Some(identified) = identified? else { return Ok(Rc::new(Principal::Unauthenticated)) };
        match identified {
            Ok(principal) => {
                timer.set_authenticated();
                Ok(principal)
            }
            Err(_) if is_public(method, uri) => Ok(Rc::new(Principal::Unauthenticated)),
            Err(problem) => {
                self.shared.failures.add(visitor.address());
                Err(problem)
            }
        }
    }

    async fn answer(
        &self,
        head: &Parts,
        body: &mut Incoming,
        is_newest: bool,
        socket: &Socket,
        visitor: &HttpClientState,
        connection: &Rc<ConnectionTimer>,
    ) -> Result<Response<Outgoing>, Problem> {
        let shared = &*self.shared;
        let changes = shared.authenticator.changes();
        let mut principal = self.identify(head, visitor, connection)?;
        // The order matters: whether the store is partitioned is known only once it has loaded.
        let (is_loaded, is_node) = (self.executor.is_loaded(), shared.node().is_some());
        let request =
            request::parse_for(&head.method, &head.uri, &head.headers, &shared.limits, is_node || !is_loaded)?;
        if request.has_unused_body {
            request::check_unused_body(&body::read_short(body, request::UNUSED_BODY_BYTES_MAX, &shared.limits).await?)?;
        }
        if (is_node || !is_loaded) && request::is_about_keys(&head.method, &head.uri) {
            if !is_node || shared.state() == State::Loading {
                return Err(Problem::loading(shared.authorize(&principal, &authorize::Permission::Stats)?.progress()));
            }
            let asker = RequestContext { head, principal, changes, socket, connection };
            // Boxed so that this future does not add to the size of other requests.
            return Box::pin(self.routed(request, body, asker)).await;
        }
        let (operation, mut response_builder, transaction) =
            (request.operation, request.response_builder, request.transaction);
        if is_newest {
            response_builder.use_local_read();
        }

        // Each arm keeps the body's memory reservation until its command has run. Rare operations are boxed, because
        // this future is copied for every request.
        let response: Result<Response<Bytes>, Problem> = match operation {
            Operation::Watch(watch) => return self.watch(&principal, watch, &response_builder, is_newest, connection),
            Operation::Export(export) => {
                let export = Box::pin(self.export(&principal, export, response_builder, connection));
                return socket.while_connected(head.version == Version::HTTP_11, export).await;
            }
            Operation::Import(file, db) => {
                Box::pin(import(&self.shared, &self.executor, &principal, file, db, &response_builder, body)).await
            }
            Operation::Put(put) => {
                let (value, reserved) = self.read_body(body, Limit::ValueBytes, &mut principal, changes).await?;
                // A large value is not copied, so from here on it counts as store memory instead.
                let _reserved = (value.len() < SHARED_BYTES).then_some(reserved);
                self.executor.run(&principal, put.command(value), response_builder, transaction).await
            }
            Operation::Batch(batch) => {
                let (items, _reserved) = self.read_body(body, Limit::BatchBytes, &mut principal, changes).await?;
                let run = async || {
                    self.executor
                        .run_batch(&principal, batch.clone(), items.clone(), response_builder.clone(), transaction)
                        .await
                };
                Box::pin(self.bounded(connection, run)).await
            }
            Operation::Rollback(rollback) => {
                let (to, _reserved) = self.read_body(body, Limit::BatchBytes, &mut principal, changes).await?;
                self.executor.run(&principal, rollback.command(&to)?, response_builder, None).await
            }
            Operation::Begin(begin) => {
                let (mode, _reserved) = self.read_body(body, Limit::BatchBytes, &mut principal, changes).await?;
                self.executor.begin(&principal, begin, mode, response_builder).await
            }
            Operation::Run(command @ (Command::List(_) | Command::ListSorted(_))) => {
                let run = async || {
                    self.executor.run(&principal, command.clone(), response_builder.clone(), transaction).await
                };
                let list = Box::pin(self.bounded(connection, run));
                socket.while_connected(head.version == Version::HTTP_11, list).await
            }
            Operation::Run(command) => self.executor.run(&principal, command, response_builder, transaction).await,
            Operation::DeletePrefix(prefix) => self.executor.delete_prefix(&principal, prefix, response_builder).await,
            Operation::Commit(id) => self.executor.commit(&principal, id, response_builder).await,
            Operation::RollBack(id) => self.executor.roll_back(&principal, id, &response_builder),
            other => Box::pin(self.about(other, &response_builder, body, principal, changes)).await,
        };
        response.map(|response| self.buffered(response))
    }

    /// Runs a request whose response may need a large copy of stored data, and charges that memory to the response
    /// budget. The request may be rerun if it has changed nothing.
    pub(super) async fn bounded(
        &self,
        connection: &ConnectionTimer,
        run: impl AsyncFnMut() -> Result<Response<Bytes>, Problem>,
    ) -> Result<Response<Bytes>, Problem> {
        let account = connection.account(&self.shared.outbound);
        let (response, _claims) = account.bounded(run).await;
        Ok(response?.map(|body| account.track(body)))
    }

    /// Reads a request body. This can take a long time, so `principal` is refreshed if the authenticator's change
    /// counter no longer equals `changes`.
    pub(super) async fn read_body(
        &self,
        body: &mut Incoming,
        limit: Limit,
        principal: &mut Rc<Principal>,
        changes: u64,
    ) -> Result<(Bytes, Reserved<'_>), Problem> {
        let read = body::read(body, limit, &self.shared.limits, &self.shared.inbound, &self.allowance).await?;
        if self.shared.authenticator.changes() != changes {
            *principal = Rc::new(self.shared.refresh_principal(principal)?);
        }
        Ok(read)
    }

    /// Starts a watch, which streams until either side closes it.
    fn watch(
        &self,
        principal: &Rc<Principal>,
        watch: wire_watch::Watch<'_>,
        response_builder: &ResponseBuilder,
        is_follower: bool,
        connection: &Rc<ConnectionTimer>,
    ) -> Result<Response<Outgoing>, Problem> {
        let engine = self.shared.authorize(principal, &authorize::Permission::Watch(&watch.filter))?.engine()?;
        let watched = engine.watch(watch.from).map_err(|gone| match is_follower {
            // The leader may retain older commits than this follower. This error makes `serve` forward the request.
            true => Problem::no_leader(),
            false => Problem::commits_not_kept(gone.to_string()),
        })?;
        let head = wire_watch::head(engine.epoch(), watched.place());
        if response_builder.is_head() {
            return Ok(self.buffered(head.map(|()| Bytes::new())));
        }
        let shown = WatchOptions { filter: watch.filter.into_owned(), base64: watch.base64, epoch: engine.epoch() };
        let (guard, streaming) = (self.guards.add(principal), connection.stream_begins(true));
        let events = self.watches.begin(watched, shown, guard, &self.shared.buffers, streaming);
        Ok(head.map(|()| Either::Right(Box::pin(Either::Left(Either::Left(events))))))
    }

    /// Starts a streaming export. Errors are detected before streaming starts wherever possible.
    async fn export(
        &self,
        principal: &Rc<Principal>,
        export: Export<'_>,
        response_builder: ResponseBuilder,
        connection: &Rc<ConnectionTimer>,
    ) -> Result<Response<Outgoing>, Problem> {
        let reads = response_builder.reads(self.shared.reads);
        self.executor.wait_for_revision(reads).await?;
        let since = self.executor.leadership();
        let engine = export::enter(&self.shared, principal, &export)?;
        let view = engine.view().map_err(|error| response_builder.request_error(error))?;
        let head = export.head(engine.epoch(), view.revision(), status::used_databases(engine));
        if response_builder.is_head() {
            return Ok(self.buffered(head.map(|()| Bytes::new())));
        }
        let exporter = Exporter::new(engine, view, export.into_owned(), &self.shared.buffers);
        let first = blocking::run(move |awaited| exporter.next_chunk(&awaited)).await?;
        let first = first.map_err(|error| response_builder.request_error(error))?;
        self.executor.wait_visible(Position::NONE, reads, since).await?;
        let streaming = self.export_begins(principal, connection, reads);
        let exported = ExportBody::new(first, &self.shared.buffers, streaming);
        Ok(head.map(|()| Either::Right(Box::pin(Either::Left(Either::Right(exported))))))
    }

    /// Returns a unique ID for an error response, which also identifies the error in the server's log.
    pub(super) fn next_problem_id(&self) -> String {
        let number = self.problems.get() + 1;
        self.problems.set(number);
        format!("{}-{}-{number}", self.shared.epoch(), self.index)
    }

    pub(super) fn buffered(&self, response: Response<Bytes>) -> Response<Outgoing> {
        response.map(|body| Either::Left(ChunkedBody::new(body, &self.shared.buffers)))
    }
}

/// Configures HTTP/1.1 with kvd's limits. hyper's own timer is disabled, because `timeouts` handles that.
fn http_settings(limits: &Limits) -> http1::Builder {
    let mut http = http1::Builder::new();
    // hyper counts the request line as part of the head. A URL that is too long on its own gets status 414.
    let head_bytes_max = KEY_HEAD_BYTES_MAX + limits.header_bytes_max;
    // Keep hyper's default limit of 100 headers. A custom limit would cost two allocations per request.
    http.header_read_timeout(None).max_header_size(head_bytes_max);
    // A client that has closed its write side may still be waiting for responses.
    http.half_close(true);
    http
}
