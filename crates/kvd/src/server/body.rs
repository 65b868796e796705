//! Bytes of bodies on their way in and out, in bounded amounts: what comes in is counted against a budget of the whole
//! server while it is in memory; what goes out is handed to the socket piece by piece, without a copy.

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

/// Memory for all request bodies of a server together.
pub(super) struct Budget {
    /// Changes when the configuration is read again.
    bytes_max: AtomicUsize,
    used: AtomicUsize,
    /// Where it is counted once more, with what is on its way out.
    buffers: Buffers,
    /// The allowances of all workers together, in bytes.
    allowances: usize,
}

/// What a worker has in use of its own part of the budget, in bytes. Short bodies that announce their length are counted
/// here, so that they store to no cache line that workers share.
#[derive(Default)]
pub(super) struct Allowance(Cell<usize>);

/// Of each worker, in bytes.
const ALLOWANCE_BYTES: usize = 64 << 10;

/// Workers have allowances where the budget is at least so many times all of them.
const ALLOWANCES_SHARE: usize = 64;

/// What an item of an import has beside its value, in bytes: above all a key, of which JSON may write each byte as six.
const BESIDE_VALUE_BYTES_MAX: usize = 6 * KEY_BYTES_CEILING + 4096;

/// Part of the budget, given back when dropped.
pub(super) struct Reserved<'a> {
    budget: &'a Budget,
    bytes: usize,
    /// Bytes of a worker's allowance, in the place of the others.
    allowed: Option<(&'a Allowance, usize)>,
}

impl Budget {
    pub(super) fn new(bytes_max: usize, workers: usize, buffers: Buffers) -> Budget {
        let allowances = workers * ALLOWANCE_BYTES;
        Budget { bytes_max: AtomicUsize::new(bytes_max), used: AtomicUsize::new(0), buffers, allowances }
    }

    /// What is set aside for workers, in bytes.
    fn set_aside(&self) -> usize {
        if self.bytes_max() / ALLOWANCES_SHARE >= self.allowances { self.allowances } else { 0 }
    }

    /// Room for a whole body in the allowance, if that has so much left.
    fn allow<'a>(&'a self, allowance: &'a Allowance, bytes: u64) -> Option<Reserved<'a>> {
        let bytes = usize::try_from(bytes).ok().filter(|bytes| *bytes <= ALLOWANCE_BYTES - allowance.0.get())?;
        (self.set_aside() > 0).then(|| {
            allowance.0.set(allowance.0.get() + bytes);
            Reserved { budget: self, bytes: 0, allowed: Some((allowance, bytes)) }
        })
    }

    /// All of it.
    pub(super) fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed) // no partner: it stands for nothing but itself
    }

    /// Makes it larger or smaller; what is taken stays taken.
    pub(super) fn set_bytes_max(&self, bytes: usize) {
        self.bytes_max.store(bytes, Ordering::Relaxed); // no partner, as above
    }

    /// Whether a request of so many bytes is too much even when there is no other.
    pub(super) fn never_fits(&self, bytes: u64) -> bool {
        bytes > self.bytes_max() as u64
    }

    /// Longest item of an import, in bytes. A value that fits the budget is a third longer in a file, as base64.
    pub(super) fn item_bytes_max(&self) -> usize {
        let bytes_max = self.bytes_max();
        bytes_max.saturating_add(bytes_max / 3).saturating_add(BESIDE_VALUE_BYTES_MAX)
    }

    /// Nothing yet: it grows.
    pub(super) fn reserve(&self) -> Reserved<'_> {
        Reserved { budget: self, bytes: 0, allowed: None }
    }
}

impl Reserved<'_> {
    /// Takes `bytes` more.
    ///
    /// # Errors
    /// 503 when the budget is spent; the client may try again.
    fn grow(&mut self, bytes: usize) -> Result<(), Problem> {
        if self.allowed.is_some() || self.hold(self.bytes + bytes) { Ok(()) } else { Err(Problem::busy()) }
    }

    /// Takes as much as makes it `bytes`, or gives back what is more. Returns whether the budget has that much.
    pub(super) fn hold(&mut self, bytes: usize) -> bool {
        self.hold_up_to(bytes, self.budget.bytes_max())
    }

    /// The same for an item of an import: where nobody else holds anything, it may have as much as one item needs.
    pub(super) fn hold_item(&mut self, bytes: usize) -> bool {
        self.hold_up_to(bytes, self.budget.item_bytes_max())
    }

    /// `alone_max`: what all may come to while this is the only part that is taken.
    fn hold_up_to(&mut self, bytes: usize, alone_max: usize) -> bool {
        if bytes == self.bytes {
            // Mostly nothing is held and nothing needed: not worth a store that all workers share.
            return true;
        }
        let used = &self.budget.used;
        if let Some(more) = bytes.checked_sub(self.bytes).filter(|more| *more > 0) {
            let before = used.fetch_add(more, Ordering::Relaxed); // no partner, see `used`
            let max = if before == self.bytes {
                alone_max
            } else {
                self.budget.bytes_max().saturating_sub(self.budget.set_aside())
            };
            if before + more > max {
                // What one can't have must not be missing to others.
                used.fetch_sub(more, Ordering::Relaxed); // as above
                return false;
            }
            self.budget.buffers.add(more as u64);
        } else {
            used.fetch_sub(self.bytes - bytes, Ordering::Relaxed); // as above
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
        self.hold(0);
    }
}

/// Reads a whole body of at most as many bytes as `limit` allows.
///
/// The result owns exactly its bytes: no part of a socket's buffer is kept alive by a value.
///
/// # Errors
/// 413, or 507 for what is more than the whole budget, before anything is read when the announced length is too much, or as soon
/// as too much has come; 408 when the client pauses for too long; 503 when others have spent the budget; 400 when the client
/// went away.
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
        // Trailers say nothing to us.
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
            // The pages of what never comes are never touched.
            read.reserve_exact(announced.map_or(0, |length| length as usize));
        }
        read.extend_from_slice(&data);
    }
    read.shrink_to_fit();
    Ok((Bytes::from(read), reserved))
}

/// Reads a body that is of no use when it is longer than `bytes_max`; nothing of the budget is worth taking for one that is not.
///
/// # Errors
/// 400 for a longer one, and as [`read`].
pub(super) async fn read_short(body: &mut Incoming, bytes_max: usize, limits: &Limits) -> Result<Bytes, Problem> {
    let whole = timeout(limits.body_idle_timeout, Limited::new(body, bytes_max).collect());
    match whole.await.map_err(|_| Problem::request_timeout())? {
        Ok(whole) => Ok(whole.to_bytes()),
        Err(why) if why.is::<LengthLimitError>() => Err(Problem::unexpected_body(&Method::DELETE)),
        Err(_) => Err(Problem::incomplete_body()),
    }
}

/// Reads the rest of a refused request's body and throws it away, so that the client gets to read the answer instead of an
/// error about the connection. A client that goes on for more than a batch may be, or pauses, is cut off.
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

/// An answer's body that leaves in pieces: one big reader doesn't hold up its neighbours.
pub(super) struct Pieces {
    rest: Bytes,
}

/// Bytes counted among the buffers until this is dropped.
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

    /// It is so much now.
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

/// Memory with its count.
struct Owned<T> {
    memory: T,
    _counted: Counted,
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Owned<T> {
    fn as_ref(&self) -> &[u8] {
        self.memory.as_ref()
    }
}

/// Bytes on their way out, which are counted until the last part of them is dropped: hyper keeps what a client does not read, and
/// drops the body that they came from before that.
pub(super) fn counted(memory: impl AsRef<[u8]> + Send + 'static, buffers: &Buffers) -> Bytes {
    let _counted = Counted::new(buffers, memory.as_ref().len());
    Bytes::from_owner(Owned { memory, _counted })
}

/// Longest piece. Of the order of a socket's buffer, so that more would wait anyway.
const PIECE_BYTES_MAX: usize = 256 << 10;

/// From this size on, in bytes, an answer is counted: a shorter one is not worth a store that all workers share.
pub(super) const COUNTED_BYTES_MIN: usize = 16 << 10;

impl Pieces {
    pub(super) fn new(whole: Bytes, buffers: &Buffers) -> Pieces {
        // A value that lies in the store is counted there.
        let is_counted = whole.len() >= COUNTED_BYTES_MIN && whole.is_unique();
        Pieces { rest: if is_counted { counted(whole, buffers) } else { whole } }
    }
}

impl Body for Pieces {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let length = self.rest.len().min(PIECE_BYTES_MAX);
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
        assert_eq!(buffers.bytes(), 0, "nothing shared is stored to");
        assert!(budget.allow(&allowance, 2).is_none());
        drop(short);
        assert!(budget.allow(&allowance, ALLOWANCE_BYTES as u64).is_some());

        let (mut one, mut other) = (budget.reserve(), budget.reserve());
        assert!(one.hold(bytes_max - 2 * ALLOWANCE_BYTES) && !other.hold(1));
        assert!(one.hold(bytes_max), "a body that is alone may be as long as the limit says");
        budget.set_bytes_max(bytes_max - 1);
        assert!(budget.allow(&allowance, 1).is_none(), "a small budget sets nothing aside");
    }
}
