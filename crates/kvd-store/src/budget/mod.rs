//! Bounds the memory that clients make the server hold. See `docs/decisions/0036-client-memory.md`.
//!
//! A reservation takes the first of three sources that can cover it, and otherwise waits in a queue:
//!
//! 1. The *shared part* of the budget.
//! 2. The *reserve*, if its account stays within one turn. Ordinary requests therefore pass the large ones.
//! 3. The *loan*, which goes to the oldest request. That account, the *borrower*, may use the free memory of the process.
//!
//! The borrower never waits in the queue, so clients that hold memory while they wait for more cannot deadlock: the borrower
//! finishes, fails, or stalls and is closed.
//!
//! | Module | Purpose |
//! |---|---|
//! | `claims` | The memory of one attempt of a request, which is retried after a wait if it needs more |
//! | `account` | The charges of one client |
//! | `sizes` | The size of a budget, how much memory the process has left, and what writes reserve |
//! | `shortage` | How long the process has lacked free memory |
//! | `counted` | The server's own tables, which count as stored data instead |

pub(crate) mod account;
pub mod claims;
pub(crate) mod counted;
mod shortage;
pub mod sizes;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use kvd_engine::Buffers;
use tokio::sync::oneshot;

use self::account::{Account, Charge};
use self::shortage::{ROOM_TIMEOUT, SETTLE_TIMEOUT, Shortage};
use self::sizes::{SMALL_BYTES, Sizes, TURN_BYTES_BUSY, TURN_BYTES_MAX};
use crate::resident;
use crate::util::locked;

/// How long a client may make no progress while it holds memory that other clients need.
pub const STALLED_TIMEOUT: Duration = Duration::from_millis(2_500);

static PROCESS: LazyLock<Arc<Process>> = LazyLock::new(|| Process::new(resident::bytes_within));

/// The memory outside the stores of this process.
pub static BUFFERS: LazyLock<Buffers> = LazyLock::new(Buffers::default);

/// The budget for the requests and responses of this server's clients.
pub static CLIENTS: LazyLock<Budget> = LazyLock::new(|| Budget::new(BUFFERS.clone(), &PROCESS));

/// The budget for the requests that other nodes forward. Their senders can hold the loans of their own nodes, so two nodes would
/// wait for each other if these requests used [`CLIENTS`].
pub static PEERS: LazyLock<Budget> = LazyLock::new(|| Budget::new(BUFFERS.clone(), &PROCESS));

/// The budget for open transactions, which hold memory between requests. The engine counts them towards `memory.max`.
pub static TRANSACTIONS: LazyLock<Budget> = LazyLock::new(|| Budget::new(Buffers::default(), &PROCESS));

pub(crate) fn all() -> [&'static Budget; 3] {
    [&CLIENTS, &PEERS, &TRANSACTIONS]
}

/// The total that a group of clients holds, and the queue of those that wait for more.
pub struct Budget {
    /// The sum of all charges, except those in the workers' allowances.
    held_bytes: OwnLine<AtomicUsize>,
    published: OwnLine<Published>,
    state: Mutex<State>,
    buffers: Buffers,
    accounts: AtomicUsize,
    process: Arc<Process>,
    waits: AtomicU64,
    closed_clients: AtomicU64,
}

/// The state that the budgets of one process share.
struct Process {
    /// Returns the resident memory. It should first release the unused pages if it would exceed the argument.
    measure: Box<dyn Fn(usize) -> usize + Send + Sync>,
    /// Each borrower that waits for the process to have free memory holds a clone of this value.
    room_waiters: Arc<()>,
}

#[repr(align(64))]
struct OwnLine<T>(T);

/// The values that the clients read without the lock. They change rarely, and only under the lock.
struct Published {
    turn_bytes: AtomicUsize,
    /// The size of the shared part.
    shared_bytes: AtomicUsize,
    /// The total above which a change of a charge can affect the state. It is 0 while every change can.
    quiet_bytes_max: AtomicUsize,
    is_contended: AtomicBool,
    is_near_bound: AtomicBool,
}

struct State {
    sizes: Sizes,
    /// `limits.inbound_bytes_max`, which also limits the shared part.
    shared_bytes_max: usize,
    shortage: Option<Shortage>,
    waiters: VecDeque<Waiter>,
    /// How much of the reserve of each purpose is in use.
    reserved_bytes: [usize; 3],
    loan: Option<Loan>,
}

struct Waiter {
    account: Arc<Account>,
    /// The number by which the queue is sorted.
    ticket: u64,
    bytes: usize,
    purpose: Purpose,
    granted: oneshot::Sender<Charge>,
}

struct Loan {
    account: Arc<Account>,
    /// The number of the borrower's charges that may still grow.
    charges: usize,
}

/// The purpose of a reservation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Memory that a request keeps while it waits for more, such as its input.
    Held,
    Work,
    /// The requests and responses of a client that sends before it reads.
    Backlog,
}

/// A granted reservation.
#[derive(Clone, Copy)]
enum Grant {
    /// These bytes have been added to the account.
    Bytes(usize),
    /// The account is the borrower, and must check that the process has free memory.
    Loan,
}

/// The state of a budget, for the server's statistics.
#[derive(Clone, Copy, Debug)]
pub struct BudgetStats {
    pub held_bytes: usize,
    pub shared_bytes: usize,
    pub waiting: usize,
    pub waits: u64,
    pub closed_clients: u64,
}

impl Purpose {
    /// Returns the size of this purpose's reserve. Work has its own, because waiting requests can keep all of theirs.
    fn reserve_bytes(self) -> usize {
        match self {
            Purpose::Held => 2 * TURN_BYTES_MAX,
            Purpose::Work => TURN_BYTES_MAX,
            Purpose::Backlog => 0,
        }
    }
}

impl Process {
    fn new(measure: impl Fn(usize) -> usize + Send + Sync + 'static) -> Arc<Process> {
        Arc::new(Process { measure: Box::new(measure), room_waiters: Arc::default() })
    }
}

impl Budget {
    fn new(buffers: Buffers, process: &Arc<Process>) -> Budget {
        let published = Published {
            turn_bytes: TURN_BYTES_MAX.into(),
            shared_bytes: (usize::MAX / 2).into(),
            quiet_bytes_max: 0.into(),
            is_contended: false.into(),
            is_near_bound: false.into(),
        };
        let state = State {
            sizes: Sizes::UNLIMITED,
            shared_bytes_max: usize::MAX / 2,
            shortage: None,
            waiters: VecDeque::new(),
            reserved_bytes: [0; 3],
            loan: None,
        };

        Budget {
            held_bytes: OwnLine(0.into()),
            published: OwnLine(published),
            state: Mutex::new(state),
            buffers,
            accounts: 0.into(),
            process: Arc::clone(process),
            waits: 0.into(),
            closed_clients: 0.into(),
        }
    }

    pub fn set_shared_bytes_max(&self, bytes: usize) {
        self.change(|state| state.shared_bytes_max = bytes.min(usize::MAX / 2));
    }

    /// Adopts a new measurement of the process.
    pub(crate) fn observe(&self, sizes: Sizes) {
        self.change(|state| {
            state.sizes = sizes;
            if sizes.room() == 0 {
                state.note_shortage(sizes.resident, 0);
            }
        });
    }

    /// Returns how much a client may allocate without waiting. It is [`SMALL_BYTES`] while the budget is exhausted.
    ///
    /// A worker serves one client at a time, and charges what the client keeps before it serves the next one. The uncharged
    /// memory is therefore one such turn for each worker.
    #[inline]
    pub fn turn_bytes(&self) -> usize {
        self.published.0.turn_bytes.load(Ordering::Relaxed) // Relaxed: the size guards no other data
    }

    /// Returns the size of the shared part.
    pub fn shared_bytes(&self) -> usize {
        self.published.0.shared_bytes.load(Ordering::Relaxed) // Relaxed: the size guards no other data
    }

    /// Returns whether the clients hold enough for the resident memory to change quickly.
    pub(crate) fn is_in_use(&self) -> bool {
        self.held() >= TURN_BYTES_MAX
    }

    pub(crate) fn accounts(&self) -> usize {
        self.accounts.load(Ordering::Relaxed) // Relaxed: only a count
    }

    /// Returns whether a stalled client with this many bytes should be closed. If the process itself is short of memory, every
    /// stalled client should, because it can hold a deleted value for which it has no charge.
    fn needs_back(&self, bytes: usize) -> bool {
        let Published { is_contended, is_near_bound, .. } = &self.published.0;
        let is_room_awaited = Arc::strong_count(&self.process.room_waiters) > 1;

        // Relaxed: the flags guard no other data.
        is_room_awaited
            || is_near_bound.load(Ordering::Relaxed)
            || bytes > SMALL_BYTES && is_contended.load(Ordering::Relaxed)
    }

    /// Makes all budgets of the process close their stalled clients, until the result is dropped.
    fn await_room(&self) -> Arc<()> {
        Arc::clone(&self.process.room_waiters)
    }

    fn is_borrower(&self, account: &Arc<Account>) -> bool {
        locked(&self.state).is_borrower(account)
    }

    pub fn count_closed_client(&self) {
        self.closed_clients.fetch_add(1, Ordering::Relaxed); // Relaxed: only a count
    }

    pub fn stats(&self) -> BudgetStats {
        let state = locked(&self.state);
        BudgetStats {
            held_bytes: self.held(),
            shared_bytes: state.shared_bytes(),
            waiting: state.waiters.len(),
            waits: self.waits.load(Ordering::Relaxed), // Relaxed: only a count
            closed_clients: self.closed_clients.load(Ordering::Relaxed), // Relaxed: only a count
        }
    }

    pub(crate) fn held(&self) -> usize {
        self.held_bytes.0.load(Ordering::SeqCst) // SeqCst: see `adjust`
    }

    fn record(&self, account: &Account, change: isize) -> usize {
        account.bytes.fetch_add(change.cast_unsigned(), Ordering::Relaxed); // Relaxed: the next operation publishes the size
        self.held_bytes.0.fetch_add(change.cast_unsigned(), Ordering::SeqCst) // SeqCst: see `adjust`
    }

    /// Changes what an account holds, without asking.
    fn adjust(&self, account: &Account, change: isize) {
        let before = self.record(account, change);
        let highest = before.max(before.wrapping_add_signed(change));
        if change < 0 {
            self.note_release(account);
        }

        // SeqCst: `change` first clears this limit and then reads the total, so either it or this thread sees the other's write.
        if highest >= self.published.0.quiet_bytes_max.load(Ordering::SeqCst) {
            self.change(|_| {});
        }
    }

    /// Reserves `bytes` more for an account without waiting, or makes it the borrower.
    fn try_grant(&self, account: &Arc<Account>, bytes: usize, purpose: Purpose) -> Option<Grant> {
        self.change(|state| {
            let is_borrower = state.is_borrower(account);
            if !is_borrower && let Some(grant) = self.take(state, account, bytes, purpose) {
                return Some(grant);
            }

            let may_borrow = is_borrower || state.loan.is_none() && state.waiters.is_empty();
            may_borrow.then(|| state.lend(account))
        })
    }

    /// Adds `bytes` to an account, if the shared part or the reserve has them.
    fn take(&self, state: &mut State, account: &Account, bytes: usize, purpose: Purpose) -> Option<Grant> {
        if !state.fits_shared(self.held(), bytes, purpose) {
            if !state.fits_reserve(account, bytes, purpose) {
                return None;
            }
            state.reserved_bytes[purpose as usize] += bytes;
            account.reserved_bytes[purpose as usize].fetch_add(bytes, Ordering::Relaxed); // Relaxed: the lock orders the writes
        }

        self.record(account, bytes.cast_signed());
        Some(Grant::Bytes(bytes))
    }

    /// Takes back the place in the queue and the part of the reserve that a shrunken account no longer needs. Both follow the
    /// whole account, because memory moves between its charges.
    fn note_release(&self, account: &Account) {
        if account.charged_bytes() <= TURN_BYTES_BUSY {
            account.ticket.store(0, Ordering::Relaxed); // Relaxed: the number guards no other data
        }

        for (purpose, reserved) in account.reserved_bytes.iter().enumerate() {
            // Relaxed: a grant happens before the release of its charge.
            if reserved.load(Ordering::Relaxed) > account.charged_bytes() {
                self.change(|state| {
                    let kept_bytes = account.charged_bytes();
                    let taken_bytes = reserved.fetch_min(kept_bytes, Ordering::Relaxed); // Relaxed: the lock orders the writes
                    state.reserved_bytes[purpose] -= taken_bytes.saturating_sub(kept_bytes);
                });
            }
        }
    }

    /// Waits for `bytes` of the shared part or the reserve, or else for the loan, which arrives as an empty charge.
    async fn wait(&self, account: &Arc<Account>, bytes: usize, purpose: Purpose) -> Charge {
        let (granted, grant) = oneshot::channel();
        self.change(|state| {
            let ticket = account.ticket(self.waits.fetch_add(1, Ordering::Relaxed) + 1); // Relaxed: only a count
            let position = state.waiters.partition_point(|waiter| waiter.ticket <= ticket);
            state.waiters.insert(position, Waiter { account: Arc::clone(account), ticket, bytes, purpose, granted });
        });

        grant.await.expect("a waiter stays queued until it is granted or cancelled")
    }

    /// Notes that one of the borrower's charges will not grow any more.
    fn end_loan(&self) {
        self.change(|state| state.loan.as_mut().expect("a loan outlasts its charges").charges -= 1);
    }

    /// Measures the process for the borrower, which is about to allocate `bytes`.
    fn sizes_before(&self, bytes: usize) -> Sizes {
        let state = locked(&self.state);
        if state.sizes.bound == usize::MAX {
            return state.sizes;
        }
        let sizes = state.sizes.for_borrower(state.waiting_bytes(), self.running_bytes(&state));
        drop(state);

        let resident_max = Sizes { resident: bytes, ..sizes }.room();
        Sizes { resident: (self.process.measure)(resident_max), ..sizes }
    }

    /// Returns the allocator's free pages if the clients may need their space, after a grant of `bytes`. Large requests can free
    /// pages much faster than the process is normally measured.
    fn release_unused_for(&self, bytes: usize) {
        if bytes >= TURN_BYTES_MAX / 4 {
            self.sizes_before(0);
        }
    }

    /// Returns what the accounts hold that neither borrow nor wait.
    fn running_bytes(&self, state: &State) -> usize {
        self.held().saturating_sub(state.loan_bytes() + state.waiting_bytes())
    }

    /// Returns by how much the borrower's room can grow while it waits. The running clients count twice, because they also reduce
    /// the room in [`Sizes::for_borrower`].
    fn releasable_bytes(&self) -> usize {
        let state = locked(&self.state);
        2 * self.running_bytes(&state) + state.sizes.held_elsewhere
    }

    /// Returns whether the clients other than the borrower have almost nothing to release.
    fn is_alone(&self) -> bool {
        self.releasable_bytes() < TURN_BYTES_MAX
    }

    /// Notes that the borrower lacks free memory, and returns whether the shortage has lasted too long to wait for its end.
    fn is_shortage_lasting(&self, sizes: &Sizes, needed_bytes: usize) -> bool {
        let is_alone = self.is_alone();
        let mut state = locked(&self.state);
        let is_calm = is_alone && state.waiters.is_empty() && sizes.room() > 0;
        state.note_shortage(sizes.resident, needed_bytes) >= if is_calm { SETTLE_TIMEOUT } else { ROOM_TIMEOUT }
    }

    /// Returns whether the borrower's `bytes` fit in the process, which can end a shortage. It needs `needed_bytes` in total.
    fn has_room(&self, sizes: &Sizes, bytes: usize, needed_bytes: usize) -> bool {
        // A result that grows in small steps has already allocated what it asks for, but must stop once no memory is free.
        let has_room = bytes.max(1) <= sizes.room();
        if has_room && let Some(shortage) = &mut locked(&self.state).shortage {
            shortage.note_served(needed_bytes);
        }
        has_room
    }

    /// Calls `change` with the locked state, and then serves the waiters as far as the budget allows.
    fn change<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let mut state = locked(&self.state);
        let result = change(&mut state);

        if !state.waiters.is_empty() || state.loan.is_some() {
            self.published.0.quiet_bytes_max.store(0, Ordering::SeqCst); // SeqCst: see `adjust`
        }
        let grants = self.serve_waiters(&mut state);
        self.publish(&state);
        drop(state);

        for (granted, charge) in grants {
            // Sending fails if the waiter has just been cancelled. Dropping the charge then takes the lock again.
            drop(granted.send(charge));
        }
        result
    }

    /// Grants each reservation that fits, oldest request first. The first that does not fit gets the loan if it is free.
    fn serve_waiters(&self, state: &mut State) -> Vec<(oneshot::Sender<Charge>, Charge)> {
        let covered_bytes = state.shared_bytes() + state.reserved_bytes.iter().sum::<usize>();
        let is_repaid = |loan: &Loan| loan.account.charged_bytes() <= SMALL_BYTES || self.held() <= covered_bytes;
        state.loan.take_if(|loan| loan.charges == 0 && is_repaid(loan));

        let mut grants = Vec::new();
        for _ in 0..state.waiters.len() {
            let Some(waiter) = state.waiters.pop_front().filter(|waiter| !waiter.granted.is_closed()) else { continue };
            let Waiter { ref account, bytes, purpose, .. } = waiter;

            // The borrower must not wait in the queue, so its other reservations leave the queue too.
            let may_borrow = state.loan.is_none() || state.is_borrower(account);
            match self.take(state, account, bytes, purpose).or_else(|| may_borrow.then(|| state.lend(account))) {
                Some(grant) => grants.push((waiter.granted, Charge::granted(account, grant, purpose))),
                None => state.waiters.push_back(waiter),
            }
        }
        grants
    }

    fn publish(&self, state: &State) {
        let shared_bytes = state.shared_bytes();
        let used_bytes = self.held().saturating_sub(state.loan_bytes());
        let is_near_bound =
            state.sizes.room() == 0 && state.shortage.as_ref().is_some_and(|shortage| shortage.age() < ROOM_TIMEOUT);

        // Reservations fill the shared part, but must not slow down the clients that need none.
        let turn_bytes = if is_near_bound || used_bytes > shared_bytes + shared_bytes / 4 {
            SMALL_BYTES
        } else if used_bytes > shared_bytes / 4 {
            TURN_BYTES_BUSY
        } else {
            TURN_BYTES_MAX
        };
        let is_contended = !state.waiters.is_empty() || turn_bytes == SMALL_BYTES;
        let is_quiet = turn_bytes == TURN_BYTES_MAX && state.waiters.is_empty() && state.loan.is_none();
        let quiet_bytes_max = if is_quiet { shared_bytes / 4 } else { 0 };

        // An unchanged value is not written, so that the readers keep the cache line.
        let published = &self.published.0;
        let values = [
            (&published.turn_bytes, turn_bytes),
            (&published.shared_bytes, shared_bytes),
            (&published.quiet_bytes_max, quiet_bytes_max),
        ];
        for (value, new) in values {
            // Relaxed: only the holder of the lock writes these values.
            if value.load(Ordering::Relaxed) != new {
                value.store(new, Ordering::Relaxed);
            }
        }
        for (flag, new) in [(&published.is_contended, is_contended), (&published.is_near_bound, is_near_bound)] {
            // Relaxed: only the holder of the lock writes these flags.
            if flag.load(Ordering::Relaxed) != new {
                flag.store(new, Ordering::Relaxed);
            }
        }
    }
}

impl State {
    fn shared_bytes(&self) -> usize {
        self.sizes.shared_bytes().min(self.shared_bytes_max)
    }

    fn is_borrower(&self, account: &Arc<Account>) -> bool {
        self.loan.as_ref().is_some_and(|loan| Arc::ptr_eq(&loan.account, account))
    }

    /// Returns what the waiters hold already.
    fn waiting_bytes(&self) -> usize {
        self.waiters.iter().map(|waiter| waiter.account.charged_bytes()).sum()
    }

    fn loan_bytes(&self) -> usize {
        self.loan.as_ref().map_or(0, |loan| loan.account.charged_bytes())
    }

    /// Adds a charge to the loan. That charge must call [`Budget::end_loan`].
    fn lend(&mut self, account: &Arc<Account>) -> Grant {
        self.loan.get_or_insert_with(|| Loan { account: Arc::clone(account), charges: 0 }).charges += 1;
        Grant::Loan
    }

    /// Returns whether the shared part has `bytes` left, and the process has free memory for them even if no charge has been used
    /// yet.
    fn fits_shared(&self, held_bytes: usize, bytes: usize, purpose: Purpose) -> bool {
        // A small loan counts towards the shared part, so that it is repaid as the other clients finish.
        let large_loan_bytes = Some(self.loan_bytes()).filter(|bytes| *bytes > self.shared_bytes() / 2).unwrap_or(0);
        let used_bytes = held_bytes.saturating_sub(large_loan_bytes);
        let used_bytes_max = match purpose {
            Purpose::Held | Purpose::Backlog => self.shared_bytes().min(self.sizes.input_bytes_max()),
            Purpose::Work => self.shared_bytes(),
        };

        used_bytes + bytes <= used_bytes_max && held_bytes + bytes <= self.sizes.room()
    }

    /// Returns whether the reserve has `bytes` left for this account.
    fn fits_reserve(&self, account: &Account, bytes: usize, purpose: Purpose) -> bool {
        // Input that grows in steps may turn out to be large, and then keeps what it has taken while it waits.
        let is_growing = purpose == Purpose::Held && account.charged_bytes() > TURN_BYTES_BUSY;
        let reserve_bytes = purpose.reserve_bytes().min(self.shared_bytes() / 4) / if is_growing { 2 } else { 1 };

        // Work needs no free memory, so that a process near its bound still reports its metrics.
        account.charged_bytes() + bytes <= TURN_BYTES_MAX
            && self.reserved_bytes[purpose as usize] + bytes <= reserve_bytes
            && (purpose == Purpose::Work || bytes <= self.sizes.room())
    }

    /// Returns the age of the shortage.
    fn note_shortage(&mut self, resident: usize, needed_bytes: usize) -> Duration {
        let shortage = Shortage::note(self.shortage.take(), resident, needed_bytes);
        self.shortage.insert(shortage).age()
    }
}
