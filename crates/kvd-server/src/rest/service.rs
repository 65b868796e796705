//! The state that all REST connections of one worker share, and the steps that several kinds of request need.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use hyper::server::conn::http1;
use kvd_cluster::Leader;
use kvd_rest::console::ConsoleRequest;
use kvd_rest::cors;
use kvd_rest::headers::{FieldValue, Header};
use kvd_rest::origin::Admission;
use kvd_rest::problem::Problem;
use kvd_rest::reads::Reads;
use kvd_rest::request::RequestHead;
use kvd_rest::response::HeaderLines;
use kvd_store::{Charge, Guards, Principal};
use kvd_types::output::Output;
use kvd_types::{KEY_HEAD_BYTES_MAX, Limit, Limits};
use tokio::time::Instant;

use super::body::{self, RequestBody};
use super::client::HttpClientState;
use super::heads::CurrentHeads;
use super::socket::Spare;
use super::watch::Watches;
use crate::activity::RequestLabel;
use crate::net::connection_info::ConnectionInfo;
use crate::net::timeouts::{ConnectionTimer, Streaming};
use crate::resp;
use crate::state::{ServerState, WorkerState};

/// The input and the output of a connection.
type Buffers = (Vec<u8>, Output);

/// An export in progress.
struct RunningExport {
    timer: Weak<ConnectionTimer>,
    principal: Rc<Principal>,
    reads: Reads,
}

/// The state shared by all REST connections of one worker.
pub(crate) struct Service {
    pub(crate) worker: Rc<WorkerState>,
    pub(crate) server: Arc<ServerState>,
    /// The worker's service for Redis commands.
    pub(super) resp: Rc<resp::Service>,
    /// The identity of clients when no token is required. `owner` is the identity of clients on the private socket.
    anyone: Rc<Principal>,
    owner: Rc<Principal>,
    /// Exports, which are aborted when their tokens are revoked.
    exports: RefCell<Vec<RunningExport>>,
    pub(super) http: http1::Builder,
    pub(super) watches: Watches,
    pub(super) guards: Guards,
    /// The buffers of an active connection. The worker's connections share one reusable pair.
    pub(super) buffers: Cell<Option<Box<Buffers>>>,
    pub(super) heads: CurrentHeads,
    /// The operation under which plain GETs are recorded.
    pub(super) get_label: RequestLabel,
    pub(super) spare: Spare,
    /// The size of the largest response so far, for each kind of report that can be large.
    pub(super) report_bytes_max: [Cell<usize>; 5],
}

impl Service {
    pub(crate) fn new(worker: &Rc<WorkerState>, resp: &Rc<resp::Service>) -> Service {
        Service {
            worker: Rc::clone(worker),
            server: Arc::clone(&worker.server),
            resp: Rc::clone(resp),
            anyone: Rc::new(Principal::Anyone),
            owner: Rc::new(Principal::Owner),
            exports: RefCell::default(),
            http: http_settings(&worker.server.config.limits),
            watches: Watches::default(),
            guards: Guards::new(&worker.auth),
            buffers: Cell::default(),
            heads: CurrentHeads::default(),
            get_label: RequestLabel::of_key_route(&Method::GET),
            spare: Spare::default(),
            report_bytes_max: Default::default(),
        }
    }

    /// Creates the state for a newly connected client.
    pub(crate) fn client_state(
        &self,
        info: ConnectionInfo,
        timer: &Rc<ConnectionTimer>,
        is_private: bool,
    ) -> HttpClientState {
        // A reused connection must not be aborted for the export of its previous client.
        self.exports.borrow_mut().retain(|export| export.timer.as_ptr() != Rc::as_ptr(timer));
        HttpClientState::new(info, timer, &self.anyone, is_private.then_some(&self.owner))
    }

    /// Performs periodic maintenance: sends keepalives on quiet watches, and ends streams whose tokens are no longer valid.
    pub(crate) fn sweep(&self, now: Instant) {
        let Some(store) = self.worker.store() else { return };
        self.watches.sweep(now);
        self.guards.sweep(store, now);

        // A deposed leader may be isolated and stall forever, so abort its exports and let the clients reconnect.
        let is_deposed = store.member().is_some_and(|member| member.leader() != Leader::Local);
        self.exports.borrow_mut().retain(|RunningExport { timer, principal, reads }| {
            let Some(timer) = timer.upgrade().filter(|timer| timer.is_streaming()) else { return false };
            // Abort the export if the client's permissions changed, so that it reconnects with the new ones.
            let continues = (!is_deposed || reads.is_local())
                && self.worker.auth.refresh(principal).is_some_and(|refreshed| refreshed.owner() == principal.owner());
            if !continues {
                timer.abort();
            }
            continues
        });
    }

    pub(crate) fn export_begins(
        &self,
        principal: &Rc<Principal>,
        timer: &Rc<ConnectionTimer>,
        reads: Reads,
    ) -> Streaming {
        if !matches!(**principal, Principal::Owner) {
            let export = RunningExport { timer: Rc::downgrade(timer), principal: Rc::clone(principal), reads };
            self.exports.borrow_mut().push(export);
        }
        timer.stream_begins(false)
    }

    /// Authenticates a request. Probes and other open endpoints also accept unauthenticated clients. Fails for a
    /// cross-site request, an unknown host name, or a missing or unknown token.
    pub(crate) fn identify(&self, head: &RequestHead<'_>, client: &HttpClientState) -> Result<Rc<Principal>, Problem> {
        let Some(identified) = self.authenticate(head, client)? else { return Ok(Rc::new(Principal::Unauthenticated)) };
        match identified {
            Ok(principal) => Ok(principal),
            Err(_) if head.is_public() || ConsoleRequest::parse(head).is_some() => {
                Ok(Rc::new(Principal::Unauthenticated))
            }
            Err(problem) => {
                self.server.auth.failures.add(client.info.address);
                Err(problem)
            }
        }
    }

    /// Works like [`Service::identify`], but leaves a failure for that method to count and report.
    #[inline]
    pub(super) fn try_identify(&self, head: &RequestHead<'_>, client: &HttpClientState) -> Option<Rc<Principal>> {
        self.authenticate(head, client).ok()??.ok()
    }

    /// Checks the host and the origin, and returns the result of checking the token. Returns `None` for a probe under an unknown
    /// host name.
    #[inline]
    fn authenticate(
        &self,
        head: &RequestHead<'_>,
        client: &HttpClientState,
    ) -> Result<Option<Result<Rc<Principal>, Problem>>, Problem> {
        self.worker.auth.read(|authenticator| {
            // Skip the host check for a forwarded request, because the forwarding member has checked it against its own
            // names.
            if !client.info.is_forwarded && authenticator.hosts.check(head)? == Admission::ProbeOnly {
                return Ok(None);
            }

            let authorization = head.headers.get(Header::Authorization).map(FieldValue::as_bytes);
            let identified = client.identify(authenticator, authorization, client.timer.now());
            Ok(Some(identified.inspect(|_| client.timer.set_authenticated())))
        })
    }

    /// Reads a request body. This can take a long time, so `principal` is refreshed if the tokens have changed meanwhile.
    pub(super) async fn read_body(
        &self,
        body: &mut RequestBody,
        limit: Limit,
        timer: &ConnectionTimer,
        principal: &mut Rc<Principal>,
    ) -> Result<(Bytes, Charge), Problem> {
        let version = self.worker.auth.version();
        let read = body::read(body, limit, &self.server, timer).await?;
        self.keep_body(body, &read.0);
        if self.worker.auth.version() != version {
            *principal = Rc::new(self.worker.auth.refresh(principal).ok_or_else(Problem::wrong_token)?);
        }
        Ok(read)
    }

    /// Keeps the bytes that have been read from `body`, if a change of leader can make this server forward the request.
    #[inline]
    pub(super) fn keep_body(&self, body: &mut RequestBody, read: &Bytes) {
        let is_forwarded = || self.server.member().is_some_and(|member| member.cluster().forwarded_term().is_some());
        if self.worker.store().is_some_and(|store| store.confirms_reads() || !store.has_keys() && is_forwarded()) {
            *body = RequestBody::Kept(read.clone());
        }
    }

    /// Lets a page from an origin in `http.allowed_origins` read the response. The client's own server decides that.
    #[inline]
    pub(super) fn add_cors_headers(
        &self,
        head: &RequestHead<'_>,
        client: &HttpClientState,
        response: &mut HeaderLines,
    ) {
        if head.headers.contains(Header::Origin)
            && !client.info.is_forwarded
            && let Some(origin) =
                self.worker.auth.read(|authenticator| authenticator.hosts.listed_origin(&head.headers))
        {
            cors::add_headers(origin, response);
        }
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
