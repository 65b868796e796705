//! Reads HTTP request bodies within the inbound budget, and writes response bodies in chunks, without copying.

use std::convert::Infallible;
use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::TRANSFER_ENCODING;
use http::{Method, Request};
use http_body_util::{BodyExt, Either, LengthLimitError, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use kvd_engine::Buffers;
use kvd_rest::problem::Problem;
use kvd_rest::request::takes_no_body;
use kvd_store::{Allowance, Budget, COUNTED_BYTES_MIN, Reserved, counted_bytes};
use kvd_types::{Limit, LimitExceeded, Limits};
use tokio::time::timeout;

/// The maximum chunk size. It is about the size of a socket buffer, so a larger chunk would have to wait anyway.
const CHUNK_BYTES_MAX: usize = 256 << 10;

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
    pub(super) fn is_read(self, body: &Incoming) -> bool {
        self == Inspected::Empty || body.is_end_stream()
    }
}

/// Turns a request with an empty chunked body into one without a body, if its route takes none. Proxies that stream requests
/// send such bodies, and only the first chunk shows that they are empty.
pub(super) async fn inspect(request: &mut Request<Incoming>, limits: &Limits) -> Inspected {
    if request.body().size_hint().exact().is_some() || !takes_no_body(request.method(), request.uri()) {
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

/// Reads an entire request body, up to `limit`.
///
/// The result has its own exactly sized allocation, so a stored value never keeps a socket buffer alive.
///
/// # Errors
/// Returns 413 if the body exceeds the limit, and 507 if it exceeds the entire budget. A declared length is checked
/// before reading. Returns 408 if the client stalls, 503 if other requests have exhausted the budget, and 400 if the
/// client disconnects.
pub(crate) async fn read<'a>(
    body: &mut Incoming,
    limit: Limit,
    limits: &Limits,
    budget: &'a Budget,
    allowance: &'a Allowance,
) -> Result<(Bytes, Reserved<'a>), Problem> {
    let bytes_max = if limit == Limit::ValueBytes { limits.value_bytes_max } else { limits.batch_bytes_max };
    let too_large = |actual| Problem::from(LimitExceeded { limit, max: bytes_max as u64, actual, item: None });
    let announced = body.size_hint().exact();
    if announced.is_some_and(|length| length > bytes_max as u64) {
        return Err(too_large(announced));
    }
    if announced.is_some_and(|length| budget.never_fits(length)) {
        return Err(Problem::body_without_room(announced, budget.bytes_max()));
    }

    let mut reserved = announced.and_then(|length| budget.allow(allowance, length)).unwrap_or_else(|| budget.reserve());
    let mut read = Vec::new();
    while let Some(frame) =
        timeout(limits.body_idle_timeout, body.frame()).await.map_err(|_| Problem::request_timeout())?
    {
        // Ignore HTTP trailers.
        let Ok(data) = frame.map_err(|_| Problem::incomplete_body())?.into_data() else { continue };
        let length = read.len() + data.len();
        if length > bytes_max {
            return Err(too_large(None));
        }
        if budget.never_fits(length as u64) {
            return Err(Problem::body_without_room(None, budget.bytes_max()));
        }
        if !reserved.grow(data.len()) {
            return Err(Problem::busy());
        }

        if read.is_empty() && body.is_end_stream() {
            return Ok((Bytes::copy_from_slice(&data), reserved));
        }
        if read.capacity() == 0 {
            // Reserving the declared length is cheap, because pages are only touched when data arrives.
            read.reserve_exact(announced.map_or(0, |length| length as usize));
        }
        read.extend_from_slice(&data);
    }

    read.shrink_to_fit();
    Ok((Bytes::from(read), reserved))
}

/// Reads a body of at most `bytes_max` bytes, which is too small to count against the budget. A longer body fails
/// with 400.
pub(crate) async fn read_short(body: &mut Incoming, bytes_max: usize, limits: &Limits) -> Result<Bytes, Problem> {
    let whole = timeout(limits.body_idle_timeout, Limited::new(body, bytes_max).collect());
    match whole.await.map_err(|_| Problem::request_timeout())? {
        Ok(whole) => Ok(whole.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Problem::unexpected_body(&Method::DELETE)),
        Err(_) => Err(Problem::incomplete_body()),
    }
}

/// Drains the body of a rejected request, so that the client sees the response instead of a connection reset. Stops if
/// the client stalls or sends more than the batch size limit.
pub(crate) async fn discard(mut body: Incoming, limits: Limits) {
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

/// Wraps a streaming response body.
pub(crate) fn streamed(body: impl Body<Data = Bytes, Error: Error + Send + Sync + 'static> + 'static) -> Outgoing {
    Either::Right(Box::pin(body.map_err(|error| Box::new(error) as _)))
}

/// A response body that is sent in chunks, so that one large response does not stall other connections.
pub(crate) struct ChunkedBody {
    rest: Bytes,
}

impl ChunkedBody {
    pub(crate) fn new(whole: Bytes, buffers: &Buffers) -> ChunkedBody {
        // A value whose allocation is shared with the store already counts towards the store's memory usage.
        let is_counted = whole.len() >= COUNTED_BYTES_MIN && whole.is_unique();
        ChunkedBody { rest: if is_counted { counted_bytes(whole, buffers) } else { whole } }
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
