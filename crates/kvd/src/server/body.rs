//! Memory accounting for HTTP bodies. Request bodies count against a server-wide budget while they are in memory.
//! Response bodies are written to the socket in chunks, without copying.

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Method;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use kvd_engine::Buffers;
use kvd_types::{KEY_BYTES_CEILING, Limit, LimitExceeded, Limits};
use kvd_wire::rest::problem::Problem;
use tokio::time::timeout;

/// The memory budget shared by all request bodies.
pub(super) struct Budget {
    /// The size of the budget in bytes. It can change when the configuration is reloaded.
    bytes_max: AtomicUsize,
    used: AtomicUsize,
    /// The server's total buffer usage, which includes this budget and outgoing responses.
    buffers: Buffers,
    /// The sum of all workers' allowances, in bytes.
    allowances: usize,
}

/// The bytes in use from a worker's private share of the budget. Short bodies of known length are counted here, to
/// avoid writing to a cache line that workers share.
#[derive(Default)]
pub(super) struct Allowance(Cell<usize>);

const ALLOWANCE_BYTES: usize = 64 << 10;

/// Per-worker allowances are enabled only if the budget is at least this multiple of their sum.
const ALLOWANCES_SHARE: usize = 64;

/// The maximum size of an import item without its value. Most of it is the key, because JSON may escape each byte as
/// six.
const ITEM_OVERHEAD_BYTES_MAX: usize = 6 * KEY_BYTES_CEILING + 4096;

/// A reservation from the budget, released on drop.
pub(super) struct Reserved<'a> {
    budget: &'a Budget,
    bytes: usize,
    /// Set if the bytes come from a worker's allowance instead of the shared counter.
    allowed: Option<(&'a Allowance, usize)>,
}

impl Budget {
    pub(super) fn new(bytes_max: usize, workers: usize, buffers: Buffers) -> Budget {
        let allowances = workers * ALLOWANCE_BYTES;
        Budget { bytes_max: AtomicUsize::new(bytes_max), used: AtomicUsize::new(0), buffers, allowances }
    }

    /// Returns the number of bytes reserved for per-worker allowances.
    fn set_aside(&self) -> usize {
        if self.bytes_max() / ALLOWANCES_SHARE >= self.allowances { self.allowances } else { 0 }
    }

    /// Reserves an entire body from the worker's allowance, or returns `None` if it does not fit.
    fn allow<'a>(&'a self, allowance: &'a Allowance, bytes: u64) -> Option<Reserved<'a>> {
        let bytes = usize::try_from(bytes).ok().filter(|bytes| *bytes <= ALLOWANCE_BYTES - allowance.0.get())?;
        (self.set_aside() > 0).then(|| {
            allowance.0.set(allowance.0.get() + bytes);
            Reserved { budget: self, bytes: 0, allowed: Some((allowance, bytes)) }
        })
    }

    pub(super) fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed) // Relaxed: the limit publishes no other data.
    }

    /// Resizes the budget. Existing reservations remain valid.
    pub(super) fn set_bytes_max(&self, bytes: usize) {
        self.bytes_max.store(bytes, Ordering::Relaxed); // Relaxed: the limit publishes no other data.
    }

    /// Returns whether a request of this size exceeds the entire budget.
    pub(super) fn never_fits(&self, bytes: u64) -> bool {
        bytes > self.bytes_max() as u64
    }

    /// Returns the maximum size of an import item. Base64 makes a value one third larger in the file than in memory.
    pub(super) fn item_bytes_max(&self) -> usize {
        let bytes_max = self.bytes_max();
        bytes_max.saturating_add(bytes_max / 3).saturating_add(ITEM_OVERHEAD_BYTES_MAX)
    }

    pub(super) fn reserve(&self) -> Reserved<'_> {
        Reserved { budget: self, bytes: 0, allowed: None }
    }
}

impl Reserved<'_> {
    /// Reserves `bytes` more, or fails with a retryable 503 if the budget is exhausted.
    fn grow(&mut self, bytes: usize) -> Result<(), Problem> {
        if self.allowed.is_some() || self.resize(self.bytes + bytes) { Ok(()) } else { Err(Problem::busy()) }
    }

    /// Resizes the reservation to `bytes`. Returns `false` if the budget has too little left.
    pub(super) fn resize(&mut self, bytes: usize) -> bool {
        self.resize_up_to(bytes, self.budget.bytes_max())
    }

    /// Resizes the reservation for an import item. If this is the only reservation, it may exceed the budget, up to the
    /// maximum item size.
    pub(super) fn resize_for_item(&mut self, bytes: usize) -> bool {
        self.resize_up_to(bytes, self.budget.item_bytes_max())
    }

    /// Resizes the reservation. `alone_max` is the limit that applies if there is no other reservation.
    fn resize_up_to(&mut self, bytes: usize, alone_max: usize) -> bool {
        if bytes == self.bytes {
            // Usually the old and new sizes are both zero. Skip the write to the shared counter.
            return true;
        }
        let used = &self.budget.used;
        if let Some(more) = bytes.checked_sub(self.bytes).filter(|more| *more > 0) {
            let before = used.fetch_add(more, Ordering::Relaxed); // Relaxed: the counter publishes no other data.
            let max = if before == self.bytes {
                alone_max
            } else {
                self.budget.bytes_max().saturating_sub(self.budget.set_aside())
            };
            if before + more > max {
                // Undo the failed reservation so that other requests can use the bytes.
                used.fetch_sub(more, Ordering::Relaxed);
                return false;
            }
            self.budget.buffers.add(more as u64);
        } else {
            used.fetch_sub(self.bytes - bytes, Ordering::Relaxed); // Relaxed: the count guards no other data
            self.budget.buffers.remove((self.bytes - bytes) as u64);
        }
        self.bytes = bytes;
        true
    }
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        if let Some((allowance, bytes)) = self.allowed {
            allowance.0.set(allowance.0.get() - bytes);
        }
        self.resize(0);
    }
}

/// Reads an entire request body, up to `limit`.
///
/// The result has its own exactly sized allocation, so a stored value never keeps a socket buffer alive.
///
/// # Errors
/// Returns 413 if the body exceeds the limit, and 507 if it exceeds the entire budget. A declared length is checked
/// before reading. Returns 408 if the client stalls, 503 if other requests have exhausted the budget, and 400 if the
/// client disconnects.
pub(super) async fn read<'a>(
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
        reserved.grow(data.len())?;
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
pub(super) async fn read_short(body: &mut Incoming, bytes_max: usize, limits: &Limits) -> Result<Bytes, Problem> {
    let whole = timeout(limits.body_idle_timeout, Limited::new(body, bytes_max).collect());
    match whole.await.map_err(|_| Problem::request_timeout())? {
        Ok(whole) => Ok(whole.to_bytes()),
        Err(why) if why.is::<LengthLimitError>() => Err(Problem::unexpected_body(&Method::DELETE)),
        Err(_) => Err(Problem::incomplete_body()),
    }
}

/// Drains the body of a rejected request, so that the client sees the response instead of a connection reset. Stops if
/// the client stalls or sends more than the batch size limit.
pub(super) async fn discard(mut body: Incoming, limits: Limits) {
    let mut left = limits.batch_bytes_max;
    while let Ok(Some(Ok(frame))) = timeout(limits.body_idle_timeout, body.frame()).await {
        let length = frame.data_ref().map_or(0, Bytes::len);
        match left.checked_sub(length) {
            Some(rest) => left = rest,
            None => return,
        }
    }
}

/// A response body that is sent in chunks, so that one large response does not stall other connections.
pub(super) struct ChunkedBody {
    rest: Bytes,
}

/// A guard that counts bytes towards the server's buffer usage until it is dropped.
pub(super) struct Counted {
    buffers: Buffers,
    bytes: u64,
}

impl Counted {
    pub(super) fn new(buffers: &Buffers, bytes: usize) -> Counted {
        let bytes = bytes as u64;
        buffers.add(bytes);
        Counted { buffers: buffers.clone(), bytes }
    }

    pub(super) fn set(&mut self, bytes: usize) {
        let bytes = bytes as u64;
        self.buffers.add(bytes);
        self.buffers.remove(self.bytes);
        self.bytes = bytes;
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.buffers.remove(self.bytes);
    }
}

/// A buffer together with the guard that accounts for it.
struct Owned<T> {
    memory: T,
    _counted: Counted,
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Owned<T> {
    fn as_ref(&self) -> &[u8] {
        self.memory.as_ref()
    }
}

/// Wraps outgoing data so that it counts as buffer usage until its last slice is dropped. Counting the body would not
/// be enough, because hyper drops the body while it still buffers unsent data.
pub(super) fn counted(memory: impl AsRef<[u8]> + Send + 'static, buffers: &Buffers) -> Bytes {
    let _counted = Counted::new(buffers, memory.as_ref().len());
    Bytes::from_owner(Owned { memory, _counted })
}

/// The maximum chunk size. It is about the size of a socket buffer, so a larger chunk would have to wait anyway.
const CHUNK_BYTES_MAX: usize = 256 << 10;

/// Responses below this size are not counted as buffer usage, to avoid updating a counter that all workers share.
pub(super) const COUNTED_BYTES_MIN: usize = 16 << 10;

impl ChunkedBody {
    pub(super) fn new(whole: Bytes, buffers: &Buffers) -> ChunkedBody {
        // A value whose allocation is shared with the store already counts towards the store's memory usage.
        let is_counted = whole.len() >= COUNTED_BYTES_MIN && whole.is_unique();
        ChunkedBody { rest: if is_counted { counted(whole, buffers) } else { whole } }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowances_are_part_of_the_budget() {
        let (bytes_max, buffers) = (ALLOWANCES_SHARE * 2 * ALLOWANCE_BYTES, Buffers::default());
        let (budget, allowance) = (Budget::new(bytes_max, 2, buffers.clone()), Allowance::default());
        let mut short = budget.allow(&allowance, ALLOWANCE_BYTES as u64 - 1).unwrap();
        short.grow(1_000).unwrap();
        assert_eq!(buffers.bytes(), 0, "the shared counter is unchanged");
        assert!(budget.allow(&allowance, 2).is_none());
        drop(short);
        assert!(budget.allow(&allowance, ALLOWANCE_BYTES as u64).is_some());

        let (mut one, mut other) = (budget.reserve(), budget.reserve());
        assert!(one.resize(bytes_max - 2 * ALLOWANCE_BYTES) && !other.resize(1));
        assert!(one.resize(bytes_max), "a single body may use the entire budget");
        budget.set_bytes_max(bytes_max - 1);
        assert!(budget.allow(&allowance, 1).is_none(), "a small budget has no per-worker allowances");
    }
}
