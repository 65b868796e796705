//! Proxies REST requests from a follower to the leader. Each client connection has its own session on a connection to the leader,
//! which lasts as long as the client's connection and the leader's term.
//!
//! A former leader *returns* a write that it has not executed. Its response has the request's body, so a follower can send the
//! write again without keeping a copy.

use std::future::pending;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HeaderName, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use kvd_cluster::{Leader, Peer, Purpose};
use kvd_rest::headers::Header;
use kvd_rest::problem::Problem;
use kvd_rest::queue;
use kvd_rest::reads::{self, Reads};
use kvd_rest::request::RequestHead;
use kvd_store::{Charge, LEADER_TIMEOUT, LeaderStream, Member, STOPPING, Store, StoreError};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::debug;

use super::body::{self, RequestBody, buffered, streamed};
use super::client::{HttpClientState, LeaderConnection, LeaderSender};
use super::interruption::Interruption;
use super::service::Service;
use super::shared_stream::SharedStream;
use crate::net::timeouts::{ConnectionTimer, Streaming};

/// The size of hyper's buffers on a connection to the leader. It also limits the head of a response.
const UPSTREAM_BUFFER_BYTES: usize = 128 << 10;

/// The memory of all buffers between a client and the leader, including those of TLS, in each direction.
const REQUEST_BUFFER_BYTES: usize = 512 << 10;
const RESPONSE_BUFFER_BYTES: usize = 256 << 10;

/// The hop-by-hop headers, which a proxy must not forward.
const HOP_BY_HOP_HEADERS: [HeaderName; 4] = [CONNECTION, HeaderName::from_static("keep-alive"), TE, UPGRADE];

/// Where a request is executed.
pub(crate) enum RequestRoute {
    /// On this member. `is_newest` is true if the member has already reached the read index.
    Here {
        is_newest: bool,
    },
    There(LeaderConnection),
    /// Nowhere yet. The follower that has forwarded the request must send it to the current leader.
    Back,
}

const HERE: RequestRoute = RequestRoute::Here { is_newest: false };

/// How long a request that needs no leader, such as one for the member list, waits for a leader before it is served locally.
const OPTIONAL_LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// The response header that signals to a forwarding member that there is no leader and that nothing was done.
pub(crate) const NO_LEADER_HEADER: HeaderName = HeaderName::from_static("kvd-nobody-leads");

/// The response header of a returned request.
const RETURNED_HEADER: HeaderName = HeaderName::from_static("kvd-returned");

const LEADER_LOST: &str = "the watch has ended: this member lost its connection to the leader; reconnect to resume";

/// The wait of a pop that may have to be proxied.
#[derive(Clone, Copy)]
pub(super) struct PopWait<'a> {
    pub(super) deadline: Instant,
    pub(super) interruption: Interruption<'a>,
}

/// The body of a response that is being relayed from the leader.
pub(crate) struct Relayed {
    body: Incoming,
    /// The state of a proxied watch. `None` for any other response.
    watch: Option<RelayedWatch>,
    /// Prevents the connection from being treated as idle.
    streaming: Streaming,
    /// The charge for the buffers of a long response.
    charge: Charge,
}

/// The state of a proxied watch. It tracks event boundaries, so that this member can end the stream between events and
/// report the reason to the client.
struct RelayedWatch {
    /// A future that completes when this server stops. `None` once it has completed.
    stopping: Option<Pin<Box<dyn Future<Output = ()>>>>,
    /// The last two bytes that were relayed.
    tail: [u8; 2],
    has_ended: bool,
}

/// The bytes that end a server-sent event. They never occur inside of one.
const EVENT_END: [u8; 2] = *b"\n\n";

/// Decides whether to execute a request locally or proxy it. Fails if there is no leader or the client is rejected.
pub(crate) async fn route(
    service: &Service,
    head: &RequestHead<'_>,
    client: &HttpClientState,
) -> Result<RequestRoute, Problem> {
    let Some(member) = service.server.member() else { return Ok(HERE) };
    let Some(store) = service.worker.store() else { return Ok(HERE) };

    // Always consume the flag, because it applies only to this request.
    let is_late = client.is_late.take();
    if let Some(term) = term_of_write(head, client) {
        // The follower may know a leader even if this member does not, and it has its own deadline.
        let is_accepted = Box::pin(member.accepts_forwarded(term)).await.unwrap_or(false);
        return Ok(if is_accepted { HERE } else { RequestRoute::Back });
    }
    // A wait is never proxied twice, because the first follower drops its connection to a former leader.
    if client.info.is_forwarded && head.requested_wait().is_some() {
        return Ok(HERE);
    }
    if client.is_owner() || member.leader() == Leader::Local || !needs_leader(store, head) {
        return Ok(HERE);
    }
    // Boxed so that this future does not add to the size of every request.
    Box::pin(route_on_follower(service, (store, member), head, is_late, client)).await
}

/// Returns the term after which a forwarded request must not start, if it may change anything but this member.
#[inline]
pub(super) fn term_of_write(head: &RequestHead<'_>, client: &HttpClientState) -> Option<u64> {
    client.info.term.filter(|_| !head.method.is_safe() && !head.is_local())
}

/// Returns a request that has not been executed to the follower that forwarded it.
pub(super) fn send_back(body: RequestBody, timer: &Rc<ConnectionTimer>) -> Response<body::Outgoing> {
    let body = match body.rewind(&timer.account) {
        RequestBody::Complete(bytes) | RequestBody::Kept(bytes) => buffered(bytes),
        RequestBody::Incoming(body) => {
            let mut charge = timer.account.charge();
            charge.set(buffer_bytes(&body, RESPONSE_BUFFER_BYTES));
            streamed(Relayed { body, watch: None, streaming: timer.stream_begins(false), charge })
        }
    };

    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response.headers_mut().insert(RETURNED_HEADER, HeaderValue::from_static("true"));
    response
}

/// Returns whether a request that found no leader here may be proxied to the next one.
pub(crate) fn may_retry(service: &Service, head: &RequestHead<'_>, client: &HttpClientState) -> bool {
    client.may_be_proxied() && service.worker.store().is_some_and(|store| needs_leader(store, head))
}

/// Returns whether a request concerns the leader of the cluster or of the node group. A partitioned store routes requests for
/// keys by itself.
fn needs_leader(store: &Store, head: &RequestHead<'_>) -> bool {
    !head.is_local() && (store.has_keys() || !head.is_about_keys())
}

/// Decides whether a follower executes a request locally or proxies it.
async fn route_on_follower(
    service: &Service,
    (store, member): (&Store, &Arc<Member>),
    head: &RequestHead<'_>,
    is_late: bool,
    client: &HttpClientState,
) -> Result<RequestRoute, Problem> {
    // An unauthenticated client must not cause work on other members. An unknown token is still forwarded, because
    // it may not be replicated here yet.
    let reads = reads::requested_consistency(head, service.server.reads);
    match service.identify(head, client) {
        Ok(_) if reads.is_some_and(Reads::is_local) => return Ok(HERE),
        Ok(_) if is_late => return Err(Problem::no_leader()),
        // The keys are not known yet, so `keys::execute` checks whether the lease covers them.
        Ok(_) if reads == Some(Reads::Lease) && reads::is_member_independent(head) && has_lease(store) => {
            return Ok(HERE);
        }
        // Every member has the same commits, so a watch that is served here survives a change of leader.
        Ok(_) if reads::is_member_independent(head) || head.is_watch() => match store.wait_read_index().await {
            Ok(true) => return Ok(RequestRoute::Here { is_newest: true }),
            Ok(false) => {}
            Err(_) => return Err(Problem::no_leader()),
        },
        Err(problem)
            if problem.status() != StatusCode::UNAUTHORIZED || !head.headers.contains(Header::Authorization) =>
        {
            return Err(problem);
        }
        _ => {}
    }

    if let Some((leader, mut sender)) = client.upstream.take()
        && member.is_current(&leader)
        && sender.requests.ready().await.is_ok()
    {
        return Ok(RequestRoute::There((leader, sender)));
    }

    let identity = client.info.client();
    let connecting = member.connect(client.info.is_forwarded, Purpose::Rest, &identity);
    let connected = if head.is_leader_optional() {
        tokio::time::timeout(OPTIONAL_LEADER_TIMEOUT, connecting).await.unwrap_or(Err(StoreError::NoLeader))
    } else {
        connecting.await
    };
    match connected {
        Ok(None) => Ok(HERE),
        Ok(Some((leader, stream))) => {
            let sender = begin(member, stream, &leader.peer).await?;
            Ok(RequestRoute::There((leader, sender)))
        }
        Err(_) if head.is_leader_optional() => Ok(HERE),
        Err(_) => Err(Problem::no_leader()),
    }
}

/// Returns whether this follower holds a lease. Otherwise the read is counted as one without a lease.
fn has_lease(store: &Store) -> bool {
    let has_lease = store.lease(Reads::Lease).is_some();
    store.count_lease_reads((!has_lease).into(), false);
    has_lease
}

/// Proxies a request to the leader, using the connection `upstream` if there is one. `body` is `None` if it was
/// empty or already consumed. A read, a pop with a `wait` and a returned request wait for the next leader.
///
/// Fails if no leader is found in time. If the leader is lost during a write, the outcome is unknown.
pub(super) async fn proxy(
    service: &Service,
    head: &RequestHead<'_>,
    body: Option<RequestBody>,
    mut upstream: Option<LeaderConnection>,
    wait: Option<PopWait<'_>>,
    client: &HttpClientState,
    timer: &Rc<ConnectionTimer>,
) -> Result<Response<Relayed>, Problem> {
    let Some(member) = service.server.member() else { return Err(Problem::no_leader()) };
    let deadline = wait.map_or(Instant::now(), |wait| wait.deadline.max(Instant::now())) + LEADER_TIMEOUT;
    let may_wait = (head.method.is_safe() || wait.is_some()) && !client.info.is_forwarded;

    let with_body = |body| {
        let mut request = Request::new(body);
        let (uri, headers) = head.to_parts(|name| name != EXPECT && !HOP_BY_HOP_HEADERS.contains(name));
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        request
    };
    let without_body = || with_body(RequestBody::Complete(Bytes::new()));

    // The leader may stop reading, and the body then fills this member's buffers.
    let mut charge = timer.account.charge();
    charge.insist(body.as_ref().map_or(0, |body| buffer_bytes(body, REQUEST_BUFFER_BYTES))).await;
    charge.end_growth();
    let mut request = body.map_or_else(without_body, with_body);

    loop {
        let (leader, mut sender) = match upstream.take() {
            Some(upstream) => upstream,
            None => {
                let identity = client.info.client();
                let connected =
                    tokio::time::timeout_at(deadline, member.connect_anywhere(Purpose::Rest, &identity)).await;
                let (leader, stream) = connected.ok().and_then(Result::ok).ok_or_else(Problem::no_leader)?;
                let sender = begin(member, stream, &leader.peer).await?;
                (leader, sender)
            }
        };

        let may_wait = may_wait && Instant::now() < deadline;
        let mut is_half_closed = false;
        let sent = match wait {
            None => sender.requests.try_send_request(request).await,
            Some(PopWait { deadline, interruption }) => {
                interruption.check()?;
                let (mut head, body) = request.into_parts();
                queue::shorten_wait(
                    &mut head.uri,
                    &mut head.headers,
                    deadline.saturating_duration_since(Instant::now()),
                );

                // The leader may have popped an element already, so an interrupted request still needs its response.
                let mut sending = pin!(sender.requests.try_send_request(Request::from_parts(head, body)));
                tokio::select! {
                    biased;
                    sent = &mut sending => sent,
                    _ = interruption.wait() => {
                        is_half_closed = true;
                        sender.half_close.notify_one();
                        sending.await
                    }
                }
            }
        };

        request = match sent {
            Ok(response) if response.headers().contains_key(RETURNED_HEADER) => {
                if Instant::now() >= deadline {
                    return Err(Problem::no_leader());
                }
                with_body(RequestBody::Incoming(response.into_body()))
            }
            Ok(response) if may_wait && response.headers().contains_key(NO_LEADER_HEADER) => without_body(),
            Ok(response) => {
                // A 401 or 503 response does not show that the client's token is valid.
                if !matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::SERVICE_UNAVAILABLE) {
                    timer.set_authenticated();
                }
                client.upstream.set((!is_half_closed).then_some((leader, sender)));

                let has_length = response.body().size_hint().exact().is_some();
                let bytes = if has_length { buffer_bytes(response.body(), RESPONSE_BUFFER_BYTES) } else { 0 };

                // The response takes over the request's charge if it can. It would otherwise wait behind uploads, which the
                // leader does not read until its responses have been read.
                charge.set(if bytes <= charge.bytes() { bytes } else { 0 });
                charge.insist(bytes).await;
                charge.end_growth();
                return Ok(relay(response, timer, member, charge));
            }
            Err(mut error) => match error.take_message() {
                Some(unsent) if Instant::now() < deadline => unsent,
                None if !head.method.is_safe() => return Err(Problem::outcome_unknown()),
                None if may_wait => without_body(),
                _ => return Err(Problem::no_leader()),
            },
        };
        member.wait_leader_change_briefly(&leader.peer).await;
    }
}

/// Starts an HTTP client on a connection to the leader. The connection is dropped when that member loses leadership,
/// because a crashed machine never closes it.
async fn begin(member: &Arc<Member>, stream: LeaderStream, leader: &Peer) -> Result<LeaderSender, Problem> {
    let mut stream = SharedStream::new(stream);
    let handshake = http1::Builder::new().max_buf_size(UPSTREAM_BUFFER_BYTES).handshake(TokioIo::new(stream.clone()));
    let (requests, connection) = handshake.await.map_err(|_| Problem::no_leader())?;
    let half_close = Rc::new(Notify::new());
    let sender = LeaderSender { requests, half_close: Rc::clone(&half_close) };

    let member = Arc::clone(member);
    let leader = leader.clone();
    tokio::task::spawn_local(async move {
        let leader_is_lost = async {
            member.wait_leader_change_with_grace(&leader).await;
            // Keep the connection if the same member is the leader again, which is common when a heartbeat was only
            // delayed.
            while member.follows(&leader) {
                member.wait_leader_change_with_grace(&leader).await;
            }
        };
        let handle = stream.clone();
        let half_closing = async {
            half_close.notified().await;
            if let Err(error) = stream.shutdown().await {
                debug!(%error, "cannot close the connection to the leader for writing");
            }
            pending::<()>().await;
        };
        // The connection is polled first, so that it writes a request before its write side is closed. Dropping the stream
        // ends the session.
        tokio::select! {
            biased;
            ended = connection.without_shutdown() => {
                if let Err(error) = ended {
                    debug!(%error, "connection to the leader failed");
                }
            }
            () = half_closing => {}
            () = leader_is_lost => handle.abandon(),
        }
    });
    Ok(sender)
}

fn relay(
    response: Response<Incoming>,
    timer: &Rc<ConnectionTimer>,
    member: &Arc<Member>,
    charge: Charge,
) -> Response<Relayed> {
    let (mut head, body) = response.into_parts();
    remove_hops(&mut head.headers);
    head.headers.remove(TRANSFER_ENCODING);
    head.headers.remove(NO_LEADER_HEADER);

    // A stored value can have the content type of a watch, but it always has a length.
    let is_event_stream = head.headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "text/event-stream");
    let is_endless = is_event_stream && !head.headers.contains_key(CONTENT_LENGTH);
    let member = Arc::clone(member);
    let stopping = async move { member.watches_end().await };
    let watch =
        is_endless.then(|| RelayedWatch { stopping: Some(Box::pin(stopping)), tail: EVENT_END, has_ended: false });
    Response::from_parts(head, Relayed { body, watch, streaming: timer.stream_begins(is_endless), charge })
}

/// Returns how much of a body the buffers can hold, which have `bytes_max` together.
fn buffer_bytes(body: &impl Body, bytes_max: usize) -> usize {
    body.size_hint().exact().map_or(bytes_max, |length| length.min(bytes_max as u64) as usize)
}

fn remove_hops(headers: &mut HeaderMap) {
    for name in &HOP_BY_HOP_HEADERS {
        headers.remove(name);
    }
}

impl RelayedWatch {
    fn poll_frame(
        &mut self,
        body: &mut Incoming,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }

        self.stopping.take_if(|stopping| stopping.as_mut().poll(context).is_ready());
        let is_between_events = self.tail == EVENT_END;
        let reason = if self.stopping.is_none() && is_between_events {
            STOPPING
        } else {
            match ready!(Pin::new(body).poll_frame(context)) {
                Some(Ok(frame)) => {
                    let data = frame.data_ref().map_or(&[][..], |data| &data[data.len().saturating_sub(2)..]);
                    self.tail = data.iter().fold(self.tail, |[_, last], byte| [last, *byte]);
                    return Poll::Ready(Some(Ok(frame)));
                }
                Some(Err(_)) if is_between_events => LEADER_LOST,
                // Do not append a reason for ending the watch. Either the leader has already sent one, or the stream
                // stopped in the middle of an event, which the client must discard.
                end => return Poll::Ready(end),
            }
        };

        self.has_ended = true;
        Poll::Ready(Some(Ok(Frame::data(format!(": {reason}\n\n").into()))))
    }
}

impl Body for Relayed {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Relayed { body, watch, streaming, charge } = &mut *self;
        // hyper would buffer about 400 KiB for a client that has stopped reading.
        if streaming.is_blocked(context) {
            return Poll::Pending;
        }

        let frame = match watch {
            Some(watch) => watch.poll_frame(body, context),
            None => Pin::new(body).poll_frame(context),
        };
        frame.map_ok(|frame| frame.map_data(|data| charge.account().track_slice(data)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
