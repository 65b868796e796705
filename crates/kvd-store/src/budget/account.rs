//! The memory that one client holds. A [`Charge`] covers one buffer or one piece of work, and an [`Account`] adds them up.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::shortage::{ROOM_TIMEOUT, SETTLE_TIMEOUT};
use super::sizes::{SMALL_BYTES, TURN_BYTES_MAX};
use super::{Budget, Grant, Purpose};

/// The size of a worker's allowance, and of the largest charge that can use it.
const ALLOWANCE_BYTES: usize = 1 << 20;
const ALLOWED_BYTES_MAX: usize = 64 << 10;

/// How often the borrower measures the process while it waits for free memory.
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The part of one worker's allowance that is in use. Brief, small charges are counted here, so that they write to no cache line
/// that the workers share.
#[derive(Default)]
#[repr(align(64))]
pub struct Allowance(AtomicUsize);

/// One client's share of a budget.
pub struct Account {
    pub(super) budget: &'static Budget,
    allowance: Option<Arc<Allowance>>,
    /// The sum of the charges that the budget counts.
    pub(super) bytes: AtomicUsize,
    /// The sum of the charges in the allowance.
    allowed_bytes: AtomicUsize,
    /// The size that the client's next response from another node is unlikely to exceed.
    pub(super) expected_bytes: AtomicUsize,
    /// The place in the queue of the current request, or 0 if it has not waited.
    pub(super) ticket: AtomicU64,
    /// How much the account has taken from the reserve of each purpose. It changes only under the budget's lock.
    pub(super) reserved_bytes: [AtomicUsize; 3],
}

/// Memory that is charged to an account until this value is dropped.
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
    /// Whether the bytes are in the worker's allowance instead of the budget.
    is_allowed: bool,
    /// Whether the account stays the borrower while this charge is large.
    is_loan: bool,
    /// Whether the bytes also count as buffers, and so towards `memory.max`.
    is_buffer: bool,
    purpose: Purpose,
}

/// The error for a request that does not fit in the process even alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoRoom {
    pub needed_bytes: usize,
    pub free_bytes: usize,
}

/// Outgoing bytes, and their charge.
struct Tracked {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Tracked {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Account {
    pub fn new(budget: &'static Budget, allowance: Option<Arc<Allowance>>) -> Arc<Account> {
        budget.accounts.fetch_add(usize::from(allowance.is_some()), Ordering::Relaxed); // Relaxed: only a count
        Arc::new(Account {
            budget,
            allowance,
            bytes: 0.into(),
            allowed_bytes: 0.into(),
            expected_bytes: 0.into(),
            ticket: 0.into(),
            reserved_bytes: Default::default(),
        })
    }

    pub(super) fn charged_bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed) // Relaxed: only a size
    }

    /// Returns the account's place in the queue, which is `next` for a new request. A request that has waited before keeps its
    /// place. Unfinished requests would otherwise fill the budget, while new ones start ahead of them.
    pub(super) fn ticket(&self, next: u64) -> u64 {
        // Relaxed: the number guards no other data.
        self.ticket.compare_exchange(0, next, Ordering::Relaxed, Ordering::Relaxed).err().unwrap_or(next)
    }

    /// Returns the sum of the account's charges.
    pub fn held_bytes(&self) -> usize {
        self.charged_bytes() + self.allowed_bytes.load(Ordering::Relaxed) // Relaxed: only a size
    }

    /// See [`Budget::turn_bytes`].
    #[inline]
    pub fn turn_bytes(&self) -> usize {
        self.budget.turn_bytes()
    }

    /// Returns whether the client should be closed if it has stalled.
    pub fn blocks_others(&self) -> bool {
        self.budget.needs_back(self.charged_bytes())
    }

    /// Returns whether the client should be closed if it waits for something other than the server, as a blocked client does.
    pub fn blocks_others_while_idle(self: &Arc<Self>) -> bool {
        let bytes = self.charged_bytes();
        bytes > 0 && self.blocks_others() && (bytes > ALLOWED_BYTES_MAX || self.budget.is_borrower(self))
    }

    /// Returns an empty charge.
    #[inline]
    pub fn charge(self: &Arc<Self>) -> Charge {
        Charge::new(self, Purpose::Held, true)
    }

    /// Returns an empty charge for running a request. It does not count towards `memory.max`, because that could refuse
    /// the request's own write.
    pub fn charge_for_work(self: &Arc<Self>) -> Charge {
        Charge::new(self, Purpose::Work, false)
    }

    /// Returns an empty charge for memory that is about to become stored data, so that `memory.max` does not count it twice.
    pub fn charge_for_data(self: &Arc<Self>) -> Charge {
        Charge::new(self, Purpose::Held, false)
    }

    /// Returns an empty charge for the backlog of a client that sends before it reads.
    pub fn charge_for_backlog(self: &Arc<Self>) -> Charge {
        Charge::new(self, Purpose::Backlog, true)
    }

    /// Charges a response until its last slice is dropped. A response that shares its allocation is skipped, because that memory
    /// belongs to the store or already has a charge.
    pub fn track(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        if bytes.len() <= SMALL_BYTES || !bytes.is_unique() {
            return bytes;
        }
        self.track_slice(bytes)
    }

    /// Works like [`Account::track`], for bytes that are known not to belong to the store.
    pub fn track_slice(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        let mut charge = self.charge();
        charge.move_to_budget(bytes.len());
        Bytes::from_owner(Tracked { bytes, _charge: charge })
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.budget.accounts.fetch_sub(usize::from(self.allowance.is_some()), Ordering::Relaxed); // Relaxed: only a count
    }
}

impl Charge {
    #[inline]
    fn new(account: &Arc<Account>, purpose: Purpose, is_buffer: bool) -> Charge {
        let account = Arc::clone(account);
        Charge { account, bytes: 0, is_allowed: false, is_loan: false, is_buffer, purpose }
    }

    /// Returns a charge that owns a grant, and gives it back when it is dropped.
    pub(super) fn granted(account: &Arc<Account>, grant: Grant, purpose: Purpose) -> Charge {
        let mut charge = Charge::new(account, purpose, false);
        match grant {
            Grant::Bytes(bytes) => charge.bytes = bytes,
            Grant::Loan => charge.is_loan = true,
        }
        charge
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Sets the charge without asking, because the memory is already allocated.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        let bytes = if bytes <= SMALL_BYTES { 0 } else { bytes };
        if bytes != self.bytes || self.is_loan {
            self.resize(bytes);
        }
    }

    fn resize(&mut self, bytes: usize) {
        if self.is_allowed || self.bytes == 0 && !self.is_loan {
            self.set_allowed(0);
            if bytes == 0 || self.fits_allowance(bytes) {
                return self.set_allowed(bytes);
            }
        }

        let shrinks = bytes < self.bytes || bytes == 0;
        self.move_to_budget(bytes);
        if shrinks {
            self.end_growth();
        }
    }

    /// Declares that the charge will not grow any more, so that the loan can go to another client once the shared part covers it.
    pub fn end_growth(&mut self) {
        if std::mem::take(&mut self.is_loan) {
            self.account.budget.end_loan();
        }
    }

    fn fits_allowance(&self, bytes: usize) -> bool {
        // Relaxed: only a size.
        let fits = |allowance: &Allowance| allowance.0.load(Ordering::Relaxed) + bytes <= ALLOWANCE_BYTES;
        bytes <= ALLOWED_BYTES_MAX && self.account.allowance.as_deref().is_some_and(fits)
    }

    /// Changes a charge that is empty or in the allowance.
    fn set_allowed(&mut self, bytes: usize) {
        let change = bytes.wrapping_sub(self.bytes);
        if let Some(allowance) = self.account.allowance.as_ref().filter(|_| change != 0) {
            allowance.0.fetch_add(change, Ordering::Relaxed); // Relaxed: only a size
            self.account.allowed_bytes.fetch_add(change, Ordering::Relaxed); // Relaxed: only a size
        }
        self.bytes = bytes;
        self.is_allowed = bytes > 0;
    }

    fn move_to_budget(&mut self, bytes: usize) {
        if self.is_allowed {
            self.set_allowed(0);
        }

        let change = bytes.cast_signed() - self.bytes.cast_signed();
        self.note(change);
        if change != 0 {
            self.account.budget.adjust(&self.account, change);
        }
    }

    /// Follows a change of this charge in the budget.
    fn note(&mut self, change: isize) {
        self.bytes = self.bytes.wrapping_add_signed(change);
        if self.is_buffer {
            self.account.budget.buffers.change_requests(change as i64);
        }
    }

    /// Raises the charge to `bytes` if that needs no wait.
    #[inline]
    pub fn try_reserve(&mut self, bytes: usize) -> bool {
        self.try_reserve_for(bytes, bytes.saturating_sub(self.bytes))
    }

    /// Works like [`Charge::try_reserve`]. `unused_bytes` is the part of `bytes` that has not been allocated yet.
    #[inline]
    pub(super) fn try_reserve_for(&mut self, bytes: usize, unused_bytes: usize) -> bool {
        if bytes <= self.bytes.max(SMALL_BYTES) {
            return true;
        }
        if bytes <= self.account.turn_bytes() {
            self.resize(bytes);
            return true;
        }
        self.ask(bytes, unused_bytes)
    }

    fn ask(&mut self, bytes: usize, unused_bytes: usize) -> bool {
        let budget = self.account.budget;
        self.move_to_budget(self.bytes);

        let more = bytes - self.bytes;
        let Some(grant) = budget.try_grant(&self.account, more, self.purpose) else { return false };
        self.absorb(Charge::granted(&self.account, grant, self.purpose));
        if !matches!(grant, Grant::Loan) {
            budget.release_unused_for(more);
            return true;
        }

        let has_room =
            budget.has_room(&budget.sizes_before(unused_bytes), unused_bytes, self.account.charged_bytes() + more);
        if has_room {
            self.move_to_budget(bytes);
        }
        has_room
    }

    /// Adds a grant to this charge, which is not in the allowance.
    fn absorb(&mut self, mut grant: Charge) {
        self.note(std::mem::take(&mut grant.bytes).cast_signed());
        if !self.is_loan {
            self.is_loan = std::mem::take(&mut grant.is_loan);
        }
    }

    /// Raises the charge to `bytes`, and waits if the budget is exhausted. The caller must hold no lock.
    #[inline]
    pub async fn reserve(&mut self, bytes: usize) -> Result<(), NoRoom> {
        self.reserve_beyond(self.bytes, bytes).await
    }

    /// Works like [`Charge::reserve`], if only `used_bytes` of the charge have been allocated so far.
    #[inline]
    pub async fn reserve_beyond(&mut self, used_bytes: usize, bytes: usize) -> Result<(), NoRoom> {
        let unused_bytes = bytes.saturating_sub(used_bytes);
        if self.try_reserve_for(bytes, unused_bytes) {
            return Ok(());
        }
        // Boxed so that the rare wait does not add to the size of every request.
        Box::pin(self.wait(bytes, bytes, unused_bytes)).await
    }

    /// Works like [`Charge::reserve`], for memory that the caller cannot do without. After the wait, it proceeds even above the
    /// bound.
    pub async fn insist(&mut self, bytes: usize) {
        let unused_bytes = bytes.saturating_sub(self.bytes);
        if !self.try_reserve(bytes) && !self.wait_for_turn(bytes, bytes, unused_bytes).await {
            self.wait_for_room(bytes, unused_bytes, true).await.expect("an indispensable charge is never refused");
        }
    }

    /// Raises the charge to `bytes` ahead of the queue, for brief work that holds a lock and therefore must not wait. Fails if
    /// the process lacks the free memory, unless the size is assured.
    pub(crate) fn reserve_now(&mut self, bytes: usize) -> Result<(), NoRoom> {
        if bytes > TURN_BYTES_MAX {
            let sizes = self.account.budget.sizes_before(bytes);
            if bytes > sizes.room().max(sizes.assured_loan_bytes()) {
                return Err(NoRoom { needed_bytes: bytes, free_bytes: sizes.room() });
            }
        }

        self.set(bytes);
        Ok(())
    }

    /// Waits until the charge can be `wanted_bytes` within the shared part, or `needed_bytes` as a loan.
    pub(super) async fn wait(
        &mut self,
        needed_bytes: usize,
        wanted_bytes: usize,
        unused_bytes: usize,
    ) -> Result<(), NoRoom> {
        if self.wait_for_turn(needed_bytes, wanted_bytes, unused_bytes).await {
            return Ok(());
        }

        let before = self.bytes;
        let result = self.wait_for_room(needed_bytes, unused_bytes, false).await;
        if result.is_err() {
            self.move_to_budget(before);
            self.end_growth();
        }
        result
    }

    /// Waits in the queue. Returns `true` if the charge has been raised, and `false` if the account is the borrower instead.
    async fn wait_for_turn(&mut self, needed_bytes: usize, wanted_bytes: usize, unused_bytes: usize) -> bool {
        self.move_to_budget(self.bytes);
        if !self.is_loan {
            self.absorb(self.account.budget.wait(&self.account, wanted_bytes - self.bytes, self.purpose).await);
        }

        let is_raised = self.bytes >= needed_bytes;
        if is_raised {
            self.account.budget.release_unused_for(unused_bytes);
        }
        is_raised
    }

    /// Raises the borrower's charge to `bytes`, and waits until the process has free memory for the part that is not allocated
    /// yet. If it does not come, an *assured* charge proceeds, and any other is refused.
    async fn wait_for_room(&mut self, bytes: usize, unused_bytes: usize, is_indispensable: bool) -> Result<(), NoRoom> {
        let budget = self.account.budget;
        let needed_bytes = self.account.charged_bytes() + bytes - self.bytes;
        let started_at = Instant::now();
        let mut eviction = None;

        loop {
            let sizes = budget.sizes_before(unused_bytes);
            let is_assured = is_indispensable || needed_bytes <= sizes.assured_loan_bytes();
            let free_bytes = needed_bytes.saturating_sub(unused_bytes).saturating_add(sizes.room());
            let no_room = NoRoom { needed_bytes, free_bytes };

            let freeable_bytes = budget.releasable_bytes() + sizes.excess_bytes() + sizes.evictable;
            let is_hopeless = unused_bytes > sizes.room().saturating_add(freeable_bytes);
            if is_hopeless && !is_assured {
                return Err(no_room);
            }

            // From here on, the charge keeps further reservations out.
            self.move_to_budget(bytes);
            if budget.has_room(&sizes, unused_bytes, needed_bytes) || is_hopeless && budget.is_alone() {
                return Ok(());
            }

            // An assured charge proceeds after its wait, so any other success must make it wait again.
            let refusable_bytes = if is_assured { 0 } else { needed_bytes };

            // Earlier waits say nothing about the memory that this one's eviction frees.
            let is_evicting = !is_assured && sizes.evictable > 0 && started_at.elapsed() < SETTLE_TIMEOUT;
            if budget.is_shortage_lasting(&sizes, refusable_bytes) && !is_evicting
                || started_at.elapsed() >= ROOM_TIMEOUT
            {
                // A cache evicts for a buffer anyway, although the pages of the evicted keys can stay resident.
                let displaces_keys = self.is_buffer && needed_bytes <= sizes.evictable;
                return if is_assured || displaces_keys { Ok(()) } else { Err(no_room) };
            }

            if !is_assured {
                eviction.get_or_insert_with(|| Eviction::start(budget, sizes.evicted_bytes(unused_bytes)));
            }
            let _awaiting = budget.await_room();
            sleep(ROOM_POLL_INTERVAL).await;
        }
    }
}

/// Makes a cache keep a part of `memory.max` free, until this value is dropped.
struct Eviction {
    budget: &'static Budget,
    bytes: u64,
}

impl Eviction {
    fn start(budget: &'static Budget, bytes: usize) -> Eviction {
        // Large buffers have displaced a part of the keys already.
        let bytes = (bytes as u64).saturating_sub(budget.buffers.displacing_bytes());
        budget.buffers.add(bytes);
        Eviction { budget, bytes }
    }
}

impl Drop for Eviction {
    fn drop(&mut self) {
        self.budget.buffers.remove(self.bytes);
    }
}

impl Drop for Charge {
    #[inline]
    fn drop(&mut self) {
        self.set(0);
    }
}
