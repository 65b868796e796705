//! The state that all REST connections of one worker share, and the steps that several kinds of request need.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderValue, Response};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use kvd_cluster::Leader;
use kvd_rest::console::ConsoleRequest;
use kvd_rest::origin::Admission;
use kvd_rest::problem::Problem;
use kvd_rest::reads::Reads;
use kvd_rest::request::is_public;
use kvd_store::{Charge, Guards, Principal};
use kvd_types::{KEY_HEAD_BYTES_MAX, Limit, Limits};
use tokio::time::Instant;

use super::body::{self, ChunkedBody, Outgoing};
use super::client::HttpClientState;
use super::gets::FastPath;
use super::socket::Spare;
use super::watch::Watches;
use crate::net::connection_info::ConnectionInfo;
use crate::net::timeouts::{ConnectionTimer, Streaming};
use crate::resp;
use crate::state::{ServerState, WorkerState};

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
    pub(super) fast_path: FastPath,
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
            fast_path: FastPath::new(worker),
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
    pub(crate) fn identify(
        &self,
        head: &Parts,
        client: &HttpClientState,
        timer: &ConnectionTimer,
    ) -> Result<Rc<Principal>, Problem> {
        let Parts { version, method, uri, headers, .. } = head;
        let identified = self.worker.auth.read(|authenticator| {
            // Skip the host check for a forwarded request, because the forwarding member has checked it against its own
            // names.
            if !client.info.is_forwarded
                && authenticator.hosts.check(*version, method, uri, headers)? == Admission::ProbeOnly
            {
                return Ok(None);
            }
            let authorization = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
            Ok::<_, Problem>(Some(client.identify(authenticator, authorization, timer.now())))
        });

        let Some(identified) = identified? else { return Ok(Rc::new(Principal::Unauthenticated)) };
        match identified {
            Ok(principal) => {
                timer.set_authenticated();
                Ok(principal)
            }
            Err(_) if is_public(method, uri) || ConsoleRequest::parse(method, uri, headers).is_some() => {
                Ok(Rc::new(Principal::Unauthenticated))
            }
            Err(problem) => {
                self.server.auth.failures.add(client.info.address);
                Err(problem)
            }
        }
    }

    /// Reads a request body. This can take a long time, so `principal` is refreshed if the tokens have changed meanwhile.
    pub(super) async fn read_body(
        &self,
        body: &mut Incoming,
        limit: Limit,
        timer: &ConnectionTimer,
        principal: &mut Rc<Principal>,
    ) -> Result<(Bytes, Charge), Problem> {
        let version = self.worker.auth.version();
        let read = body::read(body, limit, &self.server, timer).await?;
        if self.worker.auth.version() != version {
            *principal = Rc::new(self.worker.auth.refresh(principal).ok_or_else(Problem::wrong_token)?);
        }
        Ok(read)
    }

    pub(super) fn buffered(&self, response: Response<Bytes>) -> Response<Outgoing> {
        response.map(|body| Either::Left(ChunkedBody::new(body)))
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
