//! The memory of one attempt of a request, whose need becomes known only while it runs.
//!
//! An attempt claims memory before it allocates it. If the budget refuses, the attempt stops without having changed anything, the
//! request waits without holding a lock, and then it runs again. Two kinds of memory add up:
//!
//! | Kind | Known from |
//! |---|---|
//! | The response, which exists twice while it is encoded | [`claim`] for a read, and [`admit`] before a write commits |
//! | Intermediate results on a blocking thread | The allocator's count for that thread, at each [`scratch::reserve`] |

use std::cell::Cell;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use kvd_alloc::ThreadGrowth;
use kvd_types::scratch;

use super::account::{Account, Charge, NoRoom};
use super::sizes::SMALL_BYTES;
use crate::util::locked;

/// The number of copies of a response while it is encoded.
pub(crate) const RESPONSE_COPIES: usize = 2;

/// Intermediate results take their memory in steps of this size plus an eighth.
const STEP_BYTES: usize = 256 << 10;

/// The memory that one attempt has claimed. It is charged until this value is dropped.
pub struct Claims(Mutex<Claimed>);

struct Claimed {
    charge: Charge,
    response_bytes: usize,
    /// The limit on the response that the attempt's caller has set.
    response_bytes_max: usize,
    /// The peak of the intermediate results.
    working_bytes: usize,
    refusal: Option<Refusal>,
}

/// Why an attempt has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The attempt needs a charge of this size.
    Budget(usize),
    /// The response has this size, which exceeds the caller's limit.
    Response(usize),
}

tokio::task_local! {
    static CLAIMS: Arc<Claims>;
}

impl Account {
    /// Runs `request`, and retries it after a wait whenever the budget refuses one of its claims. Keep the returned claims until
    /// the response has a charge of its own.
    pub async fn bounded<T>(self: &Arc<Self>, request: impl AsyncFnMut() -> T) -> Result<(T, Arc<Claims>), NoRoom> {
        let (result, claims) = self.bounded_to(usize::MAX, request).await?;
        Ok((result.expect("the response has no limit"), claims))
    }

    /// Works like [`Account::bounded`], but gives up with the size of a response that would exceed `response_bytes_max`.
    pub(crate) async fn bounded_to<T>(
        self: &Arc<Self>,
        response_bytes_max: usize,
        mut request: impl AsyncFnMut() -> T,
    ) -> Result<(Result<T, usize>, Arc<Claims>), NoRoom> {
        let mut charge = self.charge_for_work();
        loop {
            let claims = Claims::new(charge, response_bytes_max);
            let result = claims.scope(request()).await;
            let needed_bytes = match claims.refusal() {
                None => return Ok((Ok(result), claims)),
                Some(Refusal::Response(bytes)) => return Ok((Err(bytes), claims)),
                Some(Refusal::Budget(bytes)) => bytes,
            };
            drop((result, claims));

            // The attempt may have stopped early. Asking for more keeps the number of attempts low.
            charge = self.charge_for_work();
            Box::pin(charge.wait(needed_bytes, 2 * needed_bytes, needed_bytes)).await?;
        }
    }

    /// Runs `request` once, without waiting. Returns `None` if the budget refuses a claim, or the response would exceed
    /// `bytes_max`.
    pub async fn within<T>(
        self: &Arc<Self>,
        bytes_max: usize,
        request: impl Future<Output = T>,
    ) -> Option<(T, Arc<Claims>)> {
        let claims = Claims::new(self.charge_for_work(), bytes_max);
        let result = claims.scope(request).await;
        claims.refusal().is_none().then_some((result, claims))
    }
}

impl Claimed {
    /// Makes the charge cover a response of `response_bytes`, or returns why it cannot.
    fn cover(&mut self, response_bytes: usize) -> Result<(), Refusal> {
        if response_bytes > self.response_bytes_max {
            return Err(Refusal::Response(response_bytes));
        }

        let bytes = self.working_bytes + RESPONSE_COPIES * response_bytes;
        let is_covered = response_bytes <= SMALL_BYTES || self.charge.try_reserve(bytes);
        if is_covered { Ok(()) } else { Err(Refusal::Budget(bytes)) }
    }

    /// Raises the peak of the intermediate results to `bytes`, of which `unused_bytes` have not been allocated yet.
    fn cover_work(&mut self, bytes: usize, unused_bytes: usize) -> Result<(), Refusal> {
        self.working_bytes = self.working_bytes.max(bytes);

        let total = self.working_bytes + RESPONSE_COPIES * self.response_bytes;
        let step = (STEP_BYTES + total / 8).min(total);
        let is_covered = total <= self.charge.bytes().max(SMALL_BYTES)
            || self.refusal.is_none()
                && (self.charge.try_reserve_for(total + step, unused_bytes + step)
                    || self.charge.try_reserve_for(total, unused_bytes));

        // A retry must get further than this attempt, even if the allocator's count differs slightly.
        if is_covered { Ok(()) } else { Err(Refusal::Budget(total + STEP_BYTES.min(total / 16))) }
    }

    /// Records the outcome of a claim, and returns whether the attempt may continue. Later claims can only raise a refusal.
    fn settle(&mut self, outcome: Result<(), Refusal>) -> bool {
        self.refusal = match (self.refusal, outcome.err()) {
            (Some(Refusal::Budget(earlier)), Some(Refusal::Budget(later))) => Some(Refusal::Budget(earlier.max(later))),
            (earlier, later) => earlier.or(later),
        };
        self.refusal.is_none()
    }
}

impl Claims {
    pub fn new(charge: Charge, response_bytes_max: usize) -> Arc<Claims> {
        let claimed = Claimed { charge, response_bytes: 0, response_bytes_max, working_bytes: 0, refusal: None };
        Arc::new(Claims(Mutex::new(claimed)))
    }

    /// Makes these the claims of the current task while `attempt` runs.
    pub fn scope<F: Future>(self: &Arc<Self>, attempt: F) -> impl Future<Output = F::Output> + use<F> {
        CLAIMS.scope(Arc::clone(self), attempt)
    }

    /// Returns the claims of the current task's request, so that they can be passed to another thread.
    pub fn current() -> Option<Arc<Claims>> {
        CLAIMS.try_with(Arc::clone).ok()
    }

    /// Returns the account of the current task's request.
    fn current_account() -> Option<Arc<Account>> {
        CLAIMS.try_with(|claims| Arc::clone(locked(&claims.0).charge.account())).ok()
    }

    pub fn refusal(&self) -> Option<Refusal> {
        locked(&self.0).refusal
    }

    /// See [`claim`].
    fn claim(&self, bytes: usize) -> bool {
        let claimed = &mut *locked(&self.0);
        claimed.response_bytes += bytes;
        let outcome = claimed.cover(claimed.response_bytes);
        claimed.settle(outcome)
    }

    /// Tries to cover a response of `bytes` in addition to the claimed one. Unlike claims, repeated calls do not add up, and a
    /// failure does not stop the attempt.
    pub fn covers(&self, bytes: usize) -> bool {
        let claimed = &mut *locked(&self.0);
        claimed.cover(claimed.response_bytes + bytes).is_ok()
    }

    /// See [`admit`].
    pub fn admit(&self, bytes: usize) -> bool {
        let claimed = &mut *locked(&self.0);
        let outcome = claimed.cover(claimed.response_bytes + bytes);
        claimed.settle(outcome)
    }
}

/// The right of a blocking thread to claim memory for an attempt. The thread can outlast the attempt, for example after a
/// script's timeout. Once this value is dropped, the thread's refusals no longer make the request run again.
pub(crate) struct Delegation {
    claims: Arc<Claims>,
    has_ended: Arc<AtomicBool>,
}

impl Delegation {
    pub(crate) fn new(claims: Arc<Claims>) -> Delegation {
        Delegation { claims, has_ended: Arc::default() }
    }

    /// Wraps `work`, so that it claims what it allocates on the thread that calls it.
    pub(crate) fn metered<A, T, W: FnOnce(A) -> T>(&self, work: W) -> impl FnOnce(A) -> T + use<A, T, W> {
        let claims = Arc::clone(&self.claims);
        let has_ended = Arc::clone(&self.has_ended);
        move |argument| {
            let earlier_bytes = locked(&claims.0).working_bytes;
            let meter = Meter {
                claims,
                has_ended,
                growth: ThreadGrowth::begin(),
                earlier_bytes,
                granted_bytes: Some(0).into(),
            };
            scratch::metered(Box::new(meter), || work(argument))
        }
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.claims.refusal().is_some()
    }
}

impl Drop for Delegation {
    fn drop(&mut self) {
        let _claimed = locked(&self.claims.0);
        self.has_ended.store(true, Ordering::Relaxed); // Relaxed: the lock orders the accesses
    }
}

/// Claims the allocations of one blocking thread.
struct Meter {
    claims: Arc<Claims>,
    has_ended: Arc<AtomicBool>,
    growth: ThreadGrowth,
    /// The intermediate results of the attempt's earlier steps.
    earlier_bytes: usize,
    /// The size up to which this thread needs no further claim, or `None` after a refusal.
    granted_bytes: Cell<Option<usize>>,
}

impl Meter {
    fn claim(&self, claim: impl FnOnce(&mut Claimed) -> Result<(), Refusal>) -> bool {
        let claimed = &mut *locked(&self.claims.0);
        let outcome = claim(claimed);

        // Relaxed: the lock orders the accesses.
        let is_granted = if self.has_ended.load(Ordering::Relaxed) { outcome.is_ok() } else { claimed.settle(outcome) };
        if !is_granted {
            self.granted_bytes.set(None);
        }
        is_granted && self.granted_bytes.get().is_some()
    }
}

impl scratch::Meter for Meter {
    fn reserve(&self, bytes: usize) -> bool {
        let needed_bytes = self.growth.bytes().saturating_add(bytes);
        if Some(needed_bytes) < self.granted_bytes.get() {
            return true;
        }

        let is_granted = self.claim(|claimed| claimed.cover_work(self.earlier_bytes + needed_bytes, bytes));
        if is_granted {
            self.granted_bytes.set(Some(needed_bytes + SMALL_BYTES));
        }
        is_granted
    }

    fn admit_reply(&self, bytes: usize) -> bool {
        bytes <= SMALL_BYTES || self.claim(|claimed| claimed.cover(claimed.response_bytes + bytes))
    }
}

/// Claims memory for data that a read is about to copy into its response. If this returns `false`, the caller must not make the
/// copy. It may return any error instead, because the result is discarded and the read is retried. Writes use [`admit`].
pub fn claim(bytes: usize) -> bool {
    CLAIMS.try_with(|claims| claims.claim(bytes)).unwrap_or(true)
}

/// Claims memory for the estimated response of a write that has not changed anything yet. If this returns `false`, the caller
/// must not perform the write, because the whole request will be retried.
pub fn admit(bytes: usize) -> bool {
    bytes <= SMALL_BYTES || CLAIMS.try_with(|claims| claims.admit(bytes)).unwrap_or(true)
}

/// Claims memory for an intermediate result that the current thread is about to allocate. It fails like [`admit`].
pub fn claim_working(bytes: usize) -> bool {
    let claim = |claims: &Arc<Claims>| {
        let claimed = &mut *locked(&claims.0);
        let outcome = claimed.cover_work(claimed.working_bytes + bytes, bytes);
        claimed.settle(outcome)
    };
    bytes <= SMALL_BYTES || CLAIMS.try_with(claim).unwrap_or(true)
}

/// Runs `work`, and forgets its intermediate results if it fails, so that repeated runs do not add up.
pub async fn repeatable<T, E>(work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let Some(claims) = Claims::current() else { return work.await };
    let earlier_bytes = locked(&claims.0).working_bytes;
    work.await.inspect_err(|_| locked(&claims.0).working_bytes = earlier_bytes)
}

/// Returns the memory that the current attempt has been granted but does not use, because it is about to wait for other requests.
pub fn release_unused() {
    if let Some(claims) = Claims::current() {
        let claimed = &mut *locked(&claims.0);
        let bytes = claimed.working_bytes + RESPONSE_COPIES * claimed.response_bytes;
        claimed.charge.set(bytes.min(claimed.charge.bytes()));
    }
}

/// Returns whether the current attempt can have a response of `bytes`. See [`Claims::covers`].
pub fn covers(bytes: usize) -> bool {
    bytes <= SMALL_BYTES || CLAIMS.try_with(|claims| claims.covers(bytes)).unwrap_or(true)
}

/// The charge for a response that another node may send without asking. Its size follows the client's recent responses, and falls
/// as the budget fills, because the responses of all clients can arrive at once.
pub(crate) struct Expected(Charge);

impl Expected {
    /// Returns `None` if the current task has no claims.
    pub(crate) fn new() -> Option<Expected> {
        Expected::several(1)
    }

    /// Returns one charge for `count` responses, or `None` if the current task has no claims.
    pub(crate) fn several(count: usize) -> Option<Expected> {
        let account = Claims::current_account()?;
        let recent_bytes = account.expected_bytes.load(Ordering::Relaxed); // Relaxed: only a size
        let mut charge = account.charge_for_data();
        charge.set(recent_bytes.saturating_mul(count).min(account.turn_bytes()));
        Some(Expected(charge))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes().max(SMALL_BYTES)
    }

    /// Records the size of the actual response.
    pub(crate) fn note(&self, bytes: usize) {
        let recent_bytes = &self.0.account().expected_bytes;
        // Relaxed: only a size.
        recent_bytes.store((4 * bytes).max(recent_bytes.load(Ordering::Relaxed) / 8 * 7), Ordering::Relaxed);
    }
}

/// Waits for the memory to encode the response of a write that has committed. The caller must hold no lock. Returns `None` at
/// once if the current task has no claims.
pub async fn insist(bytes: usize) -> Option<Charge> {
    let mut charge = Claims::current_account()?.charge_for_data();
    charge.insist(bytes).await;
    Some(charge)
}

/// Stops the current attempt. One that has already modified data must cancel that with [`take_refusal`].
pub fn refuse(refusal: Refusal) {
    if let Some(claims) = Claims::current() {
        locked(&claims.0).settle(Err(refusal));
    }
}

/// Cancels the retry that a refused claim would cause, and returns the refusal.
pub fn take_refusal() -> Option<Refusal> {
    CLAIMS.try_with(|claims| locked(&claims.0).refusal.take()).unwrap_or(None)
}

/// Returns whether the current attempt has been refused memory.
pub fn is_refused() -> bool {
    CLAIMS.try_with(|claims| claims.refusal().is_some()).unwrap_or(false)
}

/// Estimates the size of a REST response with `bytes` of values, which JSON may encode as base64.
pub fn encoded_bytes(bytes: usize) -> usize {
    bytes + bytes / 3
}
