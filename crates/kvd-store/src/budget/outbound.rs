//! The memory budget for large responses that are copies of stored data, such as encoded batches and values from other
//! nodes.
//!
//! A read reserves memory before it makes such a copy. If the budget is exhausted, the read drops its partial result,
//! waits for memory without holding a lock, and is retried. A write can only be retried before it has changed anything,
//! so it first calls [`admit`] with the estimated size of its response. Once the write has committed, its response is
//! charged even if that exceeds the budget. While the budget is exhausted, `timeouts` closes connections that hold
//! reservations and have stopped reading.
//!
//! A reservation of any size is granted while the total is below the limit. The total can therefore exceed the limit by
//! one response, and no response is too large to be sent.

use super::counted::Owned;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kvd_engine::Buffers;
use tokio::sync::oneshot;

use super::counted::{COUNTED_BYTES_MIN, counted_bytes};
use crate::util::locked;

/// Responses below this size are exempt from the budget, because a connection's socket buffer holds about as much.
pub const FREE_BYTES: usize = 256 << 10;

/// The response budget is `memory.max` divided by this value, clamped between `LIMIT_BYTES_MIN` and `LIMIT_BYTES_MAX`.
const MEMORY_SHARE: usize = 4;
const LIMIT_BYTES_MIN: usize = 4 << 20;
const LIMIT_BYTES_MAX: usize = 1 << 30;

/// A server's memory budget for large responses, shared by all its workers.
pub struct Outbound {
    state: Mutex<State>,
    /// Whether the budget is exhausted. It is derived from `state`, and can be read without taking the lock.
    is_full: AtomicBool,
    /// The server's buffer usage (`memory.buffers`), which includes the bytes reserved from this budget.
    buffers: Buffers,
}

struct State {
    limit: usize,
    used: usize,
    waiters: VecDeque<Waiter>,
    /// Whether the newest waiter gets the next reservation. Alternating between the oldest and the newest waiter
    /// prevents starvation, and keeps a new client from waiting behind a long queue of stalled clients.
    is_turn_of_newest: bool,
}

struct Waiter {
    account: Arc<Account>,
    bytes: usize,
    granted: oneshot::Sender<Reservation>,
}

/// Tracks how much of the response memory budget one connection has reserved.
pub struct Account {
    outbound: Arc<Outbound>,
    /// The number of bytes that the connection has reserved. It is only modified while the budget's state is locked.
    bytes: AtomicUsize,
}

/// A connection's account, which is created on first use.
#[derive(Default)]
pub struct LazyAccount(std::cell::OnceCell<Arc<Account>>);

/// A reservation from the response memory budget, released on drop.
pub struct Reservation {
    account: Arc<Account>,
    bytes: usize,
}

/// The memory that one attempt of a request has claimed for its response data.
pub struct Claims(Mutex<Claimed>);

struct Claimed {
    bytes: usize,
    source: Source,
    is_refused: bool,
}

enum Source {
    /// A reservation that grows while the budget allows it.
    Budget(Reservation),
    /// A fixed limit in bytes, which is independent of the budget.
    Fixed(usize),
}

tokio::task_local! {
    static CLAIMS: Arc<Claims>;
}

fn limit_for(memory_max: Option<usize>) -> usize {
    (memory_max.unwrap_or(usize::MAX) / MEMORY_SHARE).clamp(LIMIT_BYTES_MIN, LIMIT_BYTES_MAX)
}

impl Outbound {
    pub fn new(memory_max: Option<usize>, buffers: Buffers) -> Arc<Outbound> {
        let state = State { limit: limit_for(memory_max), used: 0, waiters: VecDeque::new(), is_turn_of_newest: false };
        Arc::new(Outbound { state: Mutex::new(state), is_full: AtomicBool::new(false), buffers })
    }

    /// Resizes the budget after `memory.max` has changed.
    pub fn set_memory_max(&self, memory_max: Option<usize>) {
        self.change(|state| state.limit = limit_for(memory_max));
    }

    /// Creates a connection's account, with no memory reserved.
    pub fn account(self: &Arc<Self>) -> Arc<Account> {
        Arc::new(Account { outbound: Arc::clone(self), bytes: AtomicUsize::new(0) })
    }

    /// Returns the size of the budget in bytes.
    pub fn limit(&self) -> usize {
        locked(&self.state).limit
    }

    /// Returns whether a reservation would have to wait.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed) // Relaxed: this is only a hint, and reserving takes the lock.
    }

    /// Calls `change` with the locked state, then grants reservations to waiting requests as far as the budget allows.
    fn change<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let mut state = locked(&self.state);
        let result = change(&mut state);

        while let Some(Waiter { account, bytes, granted }) = state.next_waiter() {
            let mut reservation = Reservation { account, bytes: 0 };
            reservation.resize(&mut state, bytes);
            if let Err(mut unwanted) = granted.send(reservation) {
                // The waiter was cancelled. Release its reservation here, because dropping a non-empty reservation
                // would take the lock again and deadlock.
                unwanted.resize(&mut state, 0);
            }
        }

        self.is_full.store(state.used >= state.limit, Ordering::Relaxed); // Relaxed: the flag is only a hint.
        result
    }
}

impl State {
    fn next_waiter(&mut self) -> Option<Waiter> {
        self.waiters.retain(|waiter| !waiter.granted.is_closed());
        if self.used < self.limit {
            let waiter = if self.is_turn_of_newest { self.waiters.pop_back() } else { self.waiters.pop_front() }?;
            self.is_turn_of_newest = !self.is_turn_of_newest;
            return Some(waiter);
        }

        // Avoid a deadlock. A pipelining connection can wait for memory while it holds reservations for later
        // responses. If such connections hold all reserved memory, none would ever be released, so let the largest
        // holder proceed.
        let holders = self.waiters.iter().map(|waiter| &waiter.account).filter(|account| account.bytes() > 0);
        let mut holders: Vec<_> = holders.collect();
        holders.sort_unstable_by_key(|account| Arc::as_ptr(account));
        holders.dedup_by_key(|account| Arc::as_ptr(account));
        if holders.iter().map(|account| account.bytes()).sum::<usize>() < self.used {
            return None;
        }

        let (largest, _) = self.waiters.iter().enumerate().max_by_key(|(_, waiter)| waiter.account.bytes())?;
        self.waiters.remove(largest)
    }
}

impl LazyAccount {
    pub fn get(&self, outbound: &Arc<Outbound>) -> &Arc<Account> {
        self.0.get_or_init(|| outbound.account())
    }

    /// Returns whether the connection holds memory that other connections need.
    pub fn blocks_others(&self) -> bool {
        self.0.get().is_some_and(|account| account.blocks_others())
    }
}

impl Account {
    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed) // Relaxed: the state's lock orders the changes.
    }

    fn blocks_others(&self) -> bool {
        self.bytes() > 0 && {
            let state = locked(&self.outbound.state);
            !state.waiters.is_empty() || state.used - self.bytes() >= state.limit
        }
    }

    /// Returns whether this connection may build another response. One that holds memory may, because it could otherwise wait
    /// for itself.
    pub fn has_capacity(&self) -> bool {
        self.bytes() > 0 || !self.outbound.is_full()
    }

    /// Waits until the budget has capacity, and reserves `bytes`.
    pub async fn reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        let (granted, grant) = oneshot::channel();
        self.outbound.change(|state| state.waiters.push_back(Waiter { account: Arc::clone(self), bytes, granted }));
        grant.await.expect("a waiter stays queued until it is granted or cancelled")
    }

    /// Reserves memory that is already allocated, even if that exceeds the budget.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Reservation {
        let mut reservation = Reservation { account: Arc::clone(self), bytes: 0 };
        if bytes > 0 {
            self.outbound.change(|state| reservation.resize(state, bytes));
        }
        reservation
    }

    /// Charges a response's memory until its last slice is dropped. A response that shares its allocation is skipped,
    /// because that memory belongs to the store or is already counted.
    pub fn track(self: &Arc<Self>, response: Bytes) -> Bytes {
        match response.len() {
            len if len < COUNTED_BYTES_MIN || !response.is_unique() => response,
            len if len < FREE_BYTES => counted_bytes(response, &self.outbound.buffers),
            len => Bytes::from_owner(Owned(response, self.charge(len))),
        }
    }

    /// Runs `request`, and retries it after waiting for memory whenever one of its memory [claims](claim) is refused.
    /// Hold the returned guard until the response is [tracked](Account::track).
    pub async fn bounded<T>(self: &Arc<Self>, mut request: impl AsyncFnMut() -> T) -> (T, Arc<Claims>) {
        let mut reservation = self.charge(0);
        loop {
            let claims = Claims::new(Source::Budget(reservation));
            let result = CLAIMS.scope(Arc::clone(&claims), request()).await;
            let Some(needed) = claims.refused_bytes() else { return (result, claims) };
            drop((result, claims));
            reservation = self.reserve(needed).await;
        }
    }
}

impl Reservation {
    fn resize(&mut self, state: &mut State, bytes: usize) {
        let Account { outbound, bytes: held } = &*self.account;
        state.used = state.used - self.bytes + bytes;
        // Relaxed: the state's lock orders the changes.
        held.store(self.account.bytes() - self.bytes + bytes, Ordering::Relaxed);
        outbound.buffers.add(bytes as u64);
        outbound.buffers.remove(self.bytes as u64);
        self.bytes = bytes;
    }

    /// Replaces this reservation, which was an estimate, with a charge for the actual size of `response`. The charge is
    /// released when the last slice of the response is dropped.
    pub fn attach(self, response: Bytes) -> Bytes {
        self.account.track(response)
    }

    /// Grows the reservation to `bytes`. Returns `false` if other reservations have exhausted the budget.
    fn try_grow(&mut self, bytes: usize) -> bool {
        bytes <= self.bytes.max(FREE_BYTES)
            || Arc::clone(&self.account.outbound).change(|state| {
                let has_capacity = state.used - self.bytes < state.limit;
                if has_capacity {
                    self.resize(state, bytes);
                }
                has_capacity
            })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            Arc::clone(&self.account.outbound).change(|state| self.resize(state, 0));
        }
    }
}

impl Source {
    fn try_grow(&mut self, bytes: usize) -> bool {
        match self {
            Source::Budget(reservation) => reservation.try_grow(bytes),
            Source::Fixed(max) => bytes <= *max,
        }
    }
}

impl Claims {
    fn new(source: Source) -> Arc<Claims> {
        Arc::new(Claims(Mutex::new(Claimed { bytes: 0, source, is_refused: false })))
    }

    /// Returns the memory claims of the current task's request, so that they can be passed to another thread.
    pub fn current() -> Option<Arc<Claims>> {
        CLAIMS.try_with(Arc::clone).ok()
    }

    /// Claims `bytes` more for a read's response, and returns whether the memory was granted. See [`claim`].
    pub fn claim(&self, bytes: usize) -> bool {
        let claimed = &mut *locked(&self.0);
        claimed.bytes += bytes;
        claimed.is_refused = claimed.is_refused || !claimed.source.try_grow(claimed.bytes);
        !claimed.is_refused
    }

    /// Tries to grow the reservation to cover `bytes` in addition to the memory already claimed. Unlike a claim,
    /// repeated calls do not accumulate, and a failure does not cause the request to be retried.
    pub fn covers(&self, bytes: usize) -> bool {
        bytes < FREE_BYTES || {
            let claimed = &mut *locked(&self.0);
            claimed.source.try_grow(claimed.bytes + bytes)
        }
    }

    /// Reserves `bytes` for a write's estimated response, or marks the request for a retry and returns `false`. See
    /// [`admit`].
    pub fn admit(&self, bytes: usize) -> bool {
        let is_covered = self.covers(bytes);
        if !is_covered {
            self.refuse(bytes);
        }
        is_covered
    }

    fn refuse(&self, bytes: usize) {
        let claimed = &mut *locked(&self.0);
        claimed.bytes += bytes;
        claimed.is_refused = true;
    }

    /// If any claim was refused, returns the total bytes requested, including the refused claims.
    fn refused_bytes(&self) -> Option<usize> {
        let claimed = locked(&self.0);
        claimed.is_refused.then_some(claimed.bytes)
    }
}

/// Reserves memory for data that a read is about to copy into its response. If this returns `false`, the caller must
/// not make the copy. It may return any error instead, because the result is discarded and the read is retried. Writes
/// use [`admit`].
pub fn claim(bytes: usize) -> bool {
    CLAIMS.try_with(|claims| claims.claim(bytes)).unwrap_or(true)
}

/// Reserves memory for the estimated response of a write that has not changed anything yet. If this returns `false`,
/// the caller must not perform the write, because the whole request will be retried.
pub fn admit(bytes: usize) -> bool {
    bytes < FREE_BYTES || CLAIMS.try_with(|claims| claims.admit(bytes)).unwrap_or(true)
}

/// Marks the current request to be retried once `bytes` of response memory are available. A request that has already
/// modified data must cancel the retry with [`take_refusal`].
pub fn refuse(bytes: usize) {
    CLAIMS.try_with(|claims| claims.refuse(bytes)).unwrap_or(());
}

/// Cancels the retry that a refused memory claim would cause. Returns the number of bytes that the request needed, or
/// `None` if no claim was refused.
pub fn take_refusal() -> Option<usize> {
    let take = |claims: &Arc<Claims>| {
        let claimed = &mut *locked(&claims.0);
        std::mem::take(&mut claimed.is_refused).then(|| std::mem::take(&mut claimed.bytes))
    };
    CLAIMS.try_with(take).unwrap_or(None)
}

/// Returns whether the current task's request was refused memory for its response.
pub fn is_refused() -> bool {
    CLAIMS.try_with(|claims| claims.refused_bytes().is_some()).unwrap_or(false)
}

/// Waits until `bytes` can be reserved for the response of a committed write. The caller must not hold a lock. Returns
/// `None` immediately if the request is not running inside [`Account::bounded`].
pub async fn wait_for(bytes: usize) -> Option<Reservation> {
    let account = match &locked(&Claims::current()?.0).source {
        Source::Budget(reservation) => Arc::clone(&reservation.account),
        Source::Fixed(_) => return None,
    };
    Some(account.reserve(bytes).await)
}

/// Runs a request once, and lets it claim up to `bytes_max` of response memory without using the budget. If the request
/// needs more, returns the number of bytes needed as the error.
pub async fn within<T>(bytes_max: usize, request: impl Future<Output = T>) -> Result<T, usize> {
    let claims = Claims::new(Source::Fixed(bytes_max));
    let result = CLAIMS.scope(Arc::clone(&claims), request).await;
    claims.refused_bytes().map_or(Ok(result), Err)
}

/// Estimates the size of a REST response with `bytes` of values, which JSON may encode as base64.
pub fn encoded_bytes(bytes: usize) -> usize {
    bytes + bytes / 3
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    const LIMIT: usize = LIMIT_BYTES_MIN;

    fn budget() -> (Arc<Outbound>, Buffers) {
        let buffers = Buffers::default();
        (Outbound::new(Some(0), buffers.clone()), buffers)
    }

    #[test]
    fn refused_read_is_retried_when_memory_is_freed() {
        let (outbound, buffers) = budget();
        let stalled = outbound.account();
        let reader = outbound.account();
        let response = stalled.track(vec![0; 2 * LIMIT].into());
        assert!(!stalled.blocks_others(), "a single slow client may keep a response of any size");
        assert!(reader.bounded(async || claim(FREE_BYTES)).now_or_never().is_some(), "small reads never wait");

        let mut read = pin!(reader.bounded(async || claim(3 * LIMIT)));
        assert!(read.as_mut().now_or_never().is_none());
        assert!(stalled.blocks_others() && !reader.blocks_others());
        drop(response);
        let (is_granted, guard) = read.now_or_never().unwrap();
        assert_eq!((is_granted, buffers.bytes()), (true, 3 * LIMIT as u64));
        drop(guard);
        assert_eq!(buffers.bytes(), 0);
    }

    #[test]
    fn only_large_uncommitted_writes_wait() {
        let (outbound, _) = budget();
        let held = outbound.account().charge(LIMIT);
        let writer = outbound.account();
        assert!(writer.bounded(async || admit(FREE_BYTES - 1)).now_or_never().unwrap().0);
        let (cancelled, _) = writer.bounded(async || (admit(LIMIT), take_refusal())).now_or_never().unwrap();
        assert_eq!(cancelled, (false, Some(LIMIT)));

        let mut write = pin!(writer.bounded(async || admit(LIMIT)));
        assert!(write.as_mut().now_or_never().is_none());
        drop(held);
        assert!(write.now_or_never().unwrap().0);
    }

    #[test]
    fn grants_alternate_between_oldest_and_newest_waiter() {
        let (outbound, _) = budget();
        let accounts = [(); 5].map(|()| outbound.account());
        let mut held = outbound.account().charge(LIMIT);
        let mut waiting = accounts.each_ref().map(|account| Some(Box::pin(account.reserve(LIMIT))));
        assert!(waiting.iter_mut().flatten().all(|waiter| waiter.now_or_never().is_none()));
        waiting[0] = None;
        for next in [1, 4, 2, 3] {
            drop(held);
            held = waiting[next].take().unwrap().now_or_never().unwrap();
        }
    }

    #[test]
    fn waiters_holding_the_whole_budget_do_not_deadlock() {
        let (outbound, _) = budget();
        let small = outbound.account();
        let large = outbound.account();
        let _held = (small.charge(LIMIT / 2), large.charge(LIMIT));
        let mut first = pin!(small.reserve(LIMIT));
        assert!(first.as_mut().now_or_never().is_none());
        let granted = large.reserve(LIMIT).now_or_never();
        assert!(granted.is_some() && first.now_or_never().is_none());
    }
}
