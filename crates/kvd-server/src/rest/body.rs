//! Reads HTTP request bodies within the clients' budget, and writes response bodies in chunks, without copying.

use std::convert::Infallible;
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::TRANSFER_ENCODING;
use http::{Method, Request};
use http_body_util::{BodyExt, Either, LengthLimitError, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use kvd_rest::problem::Problem;
use kvd_rest::request::{RequestHead, RequestKind};
use kvd_store::{Account, Charge, sizes};
use kvd_types::{Limit, LimitExceeded, Limits};
use tokio::time::timeout;

use crate::net::timeouts::ConnectionTimer;
use crate::state::ServerState;

/// The maximum chunk size. It is about the size of a socket buffer, so a larger chunk would have to wait anyway.
const CHUNK_BYTES_MAX: usize = 256 << 10;

/// The body of a request.
pub(crate) enum RequestBody {
    /// A small body that has arrived with its head. It is empty once it has been read.
    Complete(Bytes),
    Incoming(Incoming),
    /// A body that has been read. A cluster member keeps it, because the request may have to run on the next leader.
    Kept(Bytes),
}

impl RequestBody {
    /// Makes a kept body readable again, and charges it to `account`.
    pub(super) fn rewind(self, account: &Arc<Account>) -> RequestBody {
        match self {
            RequestBody::Kept(bytes) => RequestBody::Complete(account.track(bytes)),
            unread => unread,
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        match &mut *self {
            RequestBody::Complete(bytes) if bytes.is_empty() => Poll::Ready(None),
            RequestBody::Complete(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            RequestBody::Incoming(incoming) => Pin::new(incoming).poll_frame(context),
            RequestBody::Kept(_) => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            RequestBody::Complete(bytes) => bytes.is_empty(),
            RequestBody::Incoming(incoming) => incoming.is_end_stream(),
            RequestBody::Kept(_) => true,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            RequestBody::Complete(bytes) => SizeHint::with_exact(bytes.len() as u64),
            RequestBody::Incoming(incoming) => incoming.size_hint(),
            RequestBody::Kept(_) => SizeHint::with_exact(0),
        }
    }
}

/// The state of a request's body before the request is routed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Inspected {
    /// Nothing has been read. The headers describe the body.
    Unread,
    /// An empty chunked body has been read, and the request's headers no longer announce it.
    Empty,
    /// The route takes no body, but the client has not sent an empty one. A part of the body may have been read.
    Unexpected,
}

impl Inspected {
    /// Returns whether nothing remains to be read from `body`.
    pub(super) fn is_read(self, body: &RequestBody) -> bool {
        self == Inspected::Empty || body.is_end_stream()
    }
}

/// Turns a request with an empty chunked body into one without a body, if its route takes none. Proxies that stream requests
/// send such bodies, and only the first chunk shows that they are empty.
pub(super) async fn inspect(request: &mut Request<RequestBody>, limits: &Limits) -> Inspected {
    if request.body().size_hint().exact().is_some() || !RequestHead::of_request(request).takes_no_body() {
        return Inspected::Unread;
    }
    // The parser reports other transfer codings.
    let mut codings = request.headers().get_all(TRANSFER_ENCODING).iter();
    let is_chunked = codings.next().is_some_and(|coding| coding.as_bytes().eq_ignore_ascii_case(b"chunked"));
    if !is_chunked || codings.next().is_some() {
        return Inspected::Unread;
    }

    // Boxed, because this future is copied for every request.
    if Box::pin(read_short(request.body_mut(), 0, limits)).await.is_err() {
        return Inspected::Unexpected;
    }
    request.headers_mut().remove(TRANSFER_ENCODING);
    Inspected::Empty
}

fn bytes_max(limit: Limit, limits: &Limits) -> usize {
    if limit == Limit::ValueBytes { limits.value_bytes_max } else { limits.batch_bytes_max }
}

fn too_large(limit: Limit, limits: &Limits, actual: Option<u64>) -> Problem {
    LimitExceeded { limit, max: bytes_max(limit, limits) as u64, actual, item: None }.into()
}

/// Checks the announced length of a body.
#[inline]
pub(super) fn check_length(length: u64, limit: Limit, server: &ServerState) -> Result<(), Problem> {
    if length > bytes_max(limit, &server.config.limits) as u64 {
        return Err(too_large(limit, &server.config.limits, Some(length)));
    }
    if length > server.request_bytes_max() as u64 {
        return Err(Problem::body_without_room(Some(length), server.request_bytes_max()));
    }
    Ok(())
}

/// Reads an entire request body, up to `limit`.
///
/// The result has its own exactly sized allocation, so a stored value never keeps a socket buffer alive.
///
/// # Errors
/// Returns 413 if the body exceeds the limit, and 507 if it does not fit in memory. A declared length is checked before
/// reading. Returns 408 if the client stalls, and 400 if it disconnects.
pub(crate) async fn read(
    body: &mut RequestBody,
    limit: Limit,
    server: &ServerState,
    timer: &ConnectionTimer,
) -> Result<(Bytes, Charge), Problem> {
    let announced = body.size_hint().exact();
    if let Some(length) = announced {
        check_length(length, limit, server)?;
    }

    let mut charge = timer.account.charge();
    if let RequestBody::Complete(bytes) = body {
        charge.set(bytes.len());
        return Ok((std::mem::take(bytes), charge));
    }

    let limits = &server.config.limits;
    let memory_bytes_max = server.request_bytes_max();
    let bytes_max = bytes_max(limit, limits);
    let mut read = Vec::new();
    while let Some(data) = next_data(body, limits, timer).await? {
        let length = read.len() + data.len();
        if length > bytes_max {
            return Err(too_large(limit, limits, None));
        }
        if length > memory_bytes_max {
            return Err(Problem::body_without_room(None, memory_bytes_max));
        }

        if length > read.capacity() {
            // A body of unknown length is copied as it grows. A cache would evict keys for any capacity beyond the limits.
            let grown = length.max(read.len() / 2 * 3).min(bytes_max).min(memory_bytes_max);
            let capacity = announced.map_or(grown, |length| length as usize);
            charge.reserve_beyond(read.len(), read.len() + capacity).await?;
            read.reserve_exact(capacity - read.len());
            charge.set(capacity);
        }
        read.extend_from_slice(&data);
        if body.is_end_stream() {
            break;
        }
    }

    read.shrink_to_fit();
    charge.end_growth();
    Ok((Bytes::from(read), charge))
}

/// Reserves the memory for the commands of a body with this length, and for forwarding and committing them.
pub(super) async fn reserve_parsed(
    length: usize,
    operation: &RequestKind<'_>,
    timer: &ConnectionTimer,
) -> Result<Charge, Problem> {
    let needed_bytes = match operation {
        RequestKind::Batch(_) => sizes::batch_bytes(length),
        // Members are parsed, and then copied into the arguments of a Redis command.
        RequestKind::ChangeMembers(_) | RequestKind::Acknowledge(_) => sizes::parsed_body_bytes(length, 3),
        _ => sizes::parsed_body_bytes(length, 1),
    };

    let mut charge = timer.account.charge_for_data();
    let is_transaction = matches!(operation, RequestKind::Batch(batch) if batch.is_transaction());
    if !is_transaction || charge.reserve(sizes::transaction_bytes(length)).await.is_err() {
        charge.reserve(needed_bytes).await?;
    }

    charge.end_growth();
    Ok(charge)
}

/// Waits for the next bytes of a body. Returns `None` at its end.
pub(super) async fn next_data(
    body: &mut RequestBody,
    limits: &Limits,
    timer: &ConnectionTimer,
) -> Result<Option<Bytes>, Problem> {
    timer.body_is_due();
    let result = loop {
        match timeout(limits.body_idle_timeout, body.frame()).await {
            Err(_) => break Err(Problem::request_timeout()),
            Ok(None) => break Ok(None),
            Ok(Some(Err(_))) => break Err(Problem::incomplete_body()),
            // Ignore HTTP trailers.
            Ok(Some(Ok(frame))) => {
                if let Ok(data) = frame.into_data() {
                    break Ok(Some(data));
                }
            }
        }
    };
    timer.request_begins();
    result
}

/// Reads a body of at most `bytes_max` bytes, which is too small to count against the budget. A longer body fails
/// with 400.
pub(crate) async fn read_short(body: &mut RequestBody, bytes_max: usize, limits: &Limits) -> Result<Bytes, Problem> {
    let whole = timeout(limits.body_idle_timeout, Limited::new(body, bytes_max).collect());
    match whole.await.map_err(|_| Problem::request_timeout())? {
        Ok(whole) => Ok(whole.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Problem::unexpected_body(&Method::DELETE)),
        Err(_) => Err(Problem::incomplete_body()),
    }
}

/// Drains the body of a rejected request, so that the client sees the response instead of a connection reset. Stops if
/// the client stalls or sends more than the batch size limit.
pub(crate) async fn discard(mut body: RequestBody, limits: Limits) {
    let mut remaining = limits.batch_bytes_max;
    while let Ok(Some(Ok(frame))) = timeout(limits.body_idle_timeout, body.frame()).await {
        let length = frame.data_ref().map_or(0, Bytes::len);
        match remaining.checked_sub(length) {
            Some(rest) => remaining = rest,
            None => return,
        }
    }
}

/// A response body: buffered bytes, or a stream. The stream is boxed because hyper moves this value often.
pub(crate) type Outgoing = Either<ChunkedBody, Pin<Box<dyn Body<Data = Bytes, Error = Box<dyn Error + Send + Sync>>>>>;

pub(crate) fn buffered(body: Bytes) -> Outgoing {
    Either::Left(ChunkedBody { rest: body })
}

/// Wraps a streaming response body.
pub(crate) fn streamed(body: impl Body<Data = Bytes, Error: Error + Send + Sync + 'static> + 'static) -> Outgoing {
    Either::Right(Box::pin(body.map_err(|error| Box::new(error) as _)))
}

/// A response body that is sent in chunks, so that one large response does not stall other connections.
pub(crate) struct ChunkedBody {
    rest: Bytes,
}

impl ChunkedBody {
    pub(crate) fn into_bytes(self) -> Bytes {
        self.rest
    }

    /// Charges the body to `account` until it has been sent, unless the store shares it.
    pub(crate) fn track(&mut self, account: &Arc<Account>) {
        self.rest = account.track(std::mem::take(&mut self.rest));
    }
}

impl Body for ChunkedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let length = self.rest.len().min(CHUNK_BYTES_MAX);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}
