//! The memory that one client holds. A [`Charge`] covers one buffer or one piece of work, and an [`Account`] adds them up.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::sizes::SMALL_BYTES;
use super::{Budget, Grant, Purpose, ROOM_TIMEOUT};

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
        Arc::new(Account { budget, allowance, bytes: 0.into(), allowed_bytes: 0.into(), expected_bytes: 0.into() })
    }

    pub(super) fn charged_bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed) // Relaxed: only a size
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
        Charge {
            account: Arc::clone(self),
            bytes: 0,
            is_allowed: false,
            is_loan: false,
            is_buffer: true,
            purpose: Purpose::Held,
        }
    }

    /// Returns an empty charge for running a request. It displaces no stored data, because that could refuse the request's own
    /// write.
    pub fn charge_for_work(self: &Arc<Self>) -> Charge {
        let mut charge = self.charge_for_data();
        charge.purpose = Purpose::Work;
        charge
    }

    /// Returns an empty charge for memory that is about to become stored data, so that `memory.max` does not count it twice.
    pub fn charge_for_data(self: &Arc<Self>) -> Charge {
        Charge {
            account: Arc::clone(self),
            bytes: 0,
            is_allowed: false,
            is_loan: false,
            is_buffer: false,
            purpose: Purpose::Held,
        }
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
    /// Returns the charge for `bytes` that the budget has already added to the account, or for the loan if there are none.
    pub(super) fn granted(account: &Arc<Account>, bytes: Option<usize>) -> Charge {
        let account = Arc::clone(account);
        Charge {
            account,
            bytes: bytes.unwrap_or(0),
            is_allowed: false,
            is_loan: bytes.is_none(),
            is_buffer: false,
            purpose: Purpose::Held,
        }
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
        match budget.try_grant(&self.account, more, self.purpose) {
            Grant::Refused => return false,
            Grant::Shared => {
                self.note(more.cast_signed());
                budget.release_unused_for(more);
                return true;
            }
            Grant::Loan => self.absorb(Charge::granted(&self.account, None)),
        }

        // A result that grows in small steps has already allocated what it asks for, but must stop once no memory is free.
        let has_room = unused_bytes.max(1) <= budget.sizes_before(unused_bytes).room();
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

    /// Works like [`Charge::reserve`], for memory that the caller cannot do without. If the process has no free memory, the
    /// account becomes the borrower, and waits up to `ROOM_TIMEOUT` for the other clients. It then proceeds even above the bound.
    pub async fn insist(&mut self, bytes: usize) {
        let unused_bytes = bytes.saturating_sub(self.bytes);
        if self.reserve(bytes).await.is_ok() {
            return;
        }

        let budget = self.account.budget;
        self.absorb(budget.wait(&self.account, usize::MAX / 4, self.purpose).await);
        self.move_to_budget(bytes);

        // The charge keeps further reservations out. Each measurement also returns the free pages to the operating system.
        let deadline = Instant::now() + ROOM_TIMEOUT;
        while unused_bytes > budget.sizes_before(unused_bytes).room() && !budget.is_alone() && Instant::now() < deadline
        {
            let _awaiting = budget.await_room();
            sleep(ROOM_POLL_INTERVAL).await;
        }
    }

    /// Waits until the charge can be `wanted_bytes` within the shared part, or `needed_bytes` as a loan.
    pub(super) async fn wait(
        &mut self,
        needed_bytes: usize,
        wanted_bytes: usize,
        unused_bytes: usize,
    ) -> Result<(), NoRoom> {
        self.move_to_budget(self.bytes);
        if !self.is_loan {
            self.absorb(self.account.budget.wait(&self.account, wanted_bytes - self.bytes, self.purpose).await);
        }
        if self.bytes >= needed_bytes {
            self.account.budget.release_unused_for(unused_bytes);
            return Ok(());
        }

        let before = self.bytes;
        let result = self.wait_for_room(needed_bytes, unused_bytes).await;
        if result.is_err() {
            self.move_to_budget(before);
            self.end_growth();
        }
        result
    }

    /// Raises the borrower's charge to `bytes`, and waits until the process has free memory for the part that is not allocated
    /// yet.
    async fn wait_for_room(&mut self, bytes: usize, unused_bytes: usize) -> Result<(), NoRoom> {
        let budget = self.account.budget;
        let needed_bytes = self.account.charged_bytes() + bytes - self.bytes;
        let deadline = Instant::now() + ROOM_TIMEOUT;

        loop {
            let sizes = budget.sizes_before(unused_bytes);
            let is_assured = needed_bytes <= sizes.assured_loan_bytes();
            let free_bytes = needed_bytes.saturating_sub(unused_bytes).saturating_add(sizes.room());
            let no_room = NoRoom { needed_bytes, free_bytes };
            let evictable_bytes = if self.is_buffer { sizes.evictable } else { 0 };
            let reachable_bytes =
                sizes.room().saturating_add(budget.releasable_bytes() + sizes.excess_bytes() + evictable_bytes);
            if !is_assured && unused_bytes > reachable_bytes {
                return Err(no_room);
            }

            // From here on, the charge keeps further reservations out, and makes a cache evict.
            self.move_to_budget(bytes);
            if unused_bytes <= sizes.room() {
                return Ok(());
            }
            if Instant::now() >= deadline || budget.is_wait_futile(sizes.resident) {
                budget.note_futile_wait(sizes.resident);

                // The pages of evicted keys can stay resident, so a cache may show less room than it has made.
                return if is_assured || needed_bytes <= evictable_bytes { Ok(()) } else { Err(no_room) };
            }

            let _awaiting = budget.await_room();
            sleep(ROOM_POLL_INTERVAL).await;
        }
    }
}

impl Drop for Charge {
    #[inline]
    fn drop(&mut self) {
        self.set(0);
    }
}
