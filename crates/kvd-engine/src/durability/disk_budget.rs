//! Bounds the disk space of a node. The replicas of a node share one budget, so a busy partition can use the space that idle
//! partitions do not need. Decision 33 derives the numbers.
//!
//! A store's files are normally two snapshots and two generations of the journal, each about as large as the data. Three rules
//! keep them near that size:
//!
//! | Condition | Consequence |
//! |---|---|
//! | The node's journals have grown by the snapshot threshold | Stores with more than their share take a snapshot |
//! | The files exceed the soft limit | The same, and the log is no longer kept for lagging followers |
//! | The files approach the hard limit | Writes are delayed until a snapshot has freed space (backpressure) |

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kvd_journal::FileUsage;

/// The soft limit is this many times the data, plus a fixed amount of at least `SOFT_BYTES_MIN`.
const SOFT_FACTOR: u64 = 4;
const SOFT_BYTES_MIN: u64 = 128 << 20;

/// The hard limit exceeds the soft limit by this amount plus three quarters of the data.
const MARGIN_BYTES: u64 = 72 << 20;

/// A store updates its account whenever its journal has grown by this much. Less growth never makes a snapshot due.
const STEP_BYTES: u64 = 64 << 10;

/// Two snapshots replace all older files. A third is needed if two had the same revision, and more would free nothing.
const IDLE_SNAPSHOTS_MAX: u32 = 3;

/// The write rate from which backpressure starts, in bytes per second.
const FULL_RATE: f64 = 1e9;

/// The longest delay of one write, and the interval at which a delayed writer checks whether space was freed.
const DELAY_MAX: Duration = Duration::from_secs(1);
const DELAY_STEP: Duration = Duration::from_millis(10);

/// The disk budget that the stores of one node share.
pub struct DiskBudget {
    /// The growth of all journals that makes snapshots due.
    journal_bytes: u64,
    /// The fixed part of the soft limit.
    soft_bytes: u64,
    total: Mutex<Charge>,
}

/// The amounts charged to the budget by one store, or by all stores together.
#[derive(Clone, Copy, Default)]
struct Charge {
    stores: u64,
    data_bytes: u64,
    /// The growth of the journal since the newest snapshot.
    journal_bytes: u64,
    /// The size of the files beyond `SOFT_FACTOR` times the data.
    excess_bytes: u64,
    /// The excess that causes backpressure. It includes the journal for watches and the tail of the current snapshot, but not
    /// the files of recently deleted data.
    pressure_bytes: u64,
}

/// The current sizes of a store.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sizes {
    /// The estimated size of a snapshot.
    pub(crate) data_bytes: u64,
    /// The growth of the journal since the newest snapshot.
    pub(crate) journal_bytes: u64,
    /// All bytes that were appended to the journal, including those that were purged.
    pub(crate) written_bytes: u64,
    pub(crate) preallocated_bytes: u64,
}

/// One store's part of a [`DiskBudget`].
#[derive(Default)]
pub(crate) struct DiskAccount {
    /// `None` if the store has no budget.
    state: Mutex<Option<State>>,
    /// The bytes that were written under backpressure, and for which no writer has waited yet.
    debt_bytes: AtomicU64,
    /// Held by the writer that pays the debt.
    payer: Mutex<()>,
    /// Whether a writer holds `payer`.
    is_paying: AtomicBool,
}

struct State {
    budget: Arc<DiskBudget>,
    charge: Charge,
    sizes: Sizes,
    /// The last measurement of the files, and the store's sizes at that time.
    files: FileUsage,
    measured: Sizes,
    /// The store's sizes when the newest snapshot started.
    snapshot_start: Sizes,
    is_taking_snapshot: bool,
    /// Whether the last snapshot failed, in which case delaying writes would not help.
    has_failed: bool,
    /// The largest size of the data in each of the two generations that the files cover, older first.
    peak_data_bytes: [u64; 2],
    /// The number of consecutive snapshots between which the store hardly changed.
    idle_snapshots: u32,
}

impl DiskBudget {
    /// Creates a budget in which snapshots are due when all journals together have grown by `journal_bytes`.
    pub fn new(journal_bytes: u64) -> DiskBudget {
        let soft_bytes = (journal_bytes / 3).saturating_mul(8).max(SOFT_BYTES_MIN);
        DiskBudget { journal_bytes, soft_bytes, total: Mutex::default() }
    }

    fn replace(&self, old: Charge, new: Charge) {
        let mut total = locked(&self.total);
        total.stores = total.stores - old.stores + new.stores;
        total.data_bytes = total.data_bytes - old.data_bytes + new.data_bytes;
        total.journal_bytes = total.journal_bytes - old.journal_bytes + new.journal_bytes;
        total.excess_bytes = total.excess_bytes - old.excess_bytes + new.excess_bytes;
        total.pressure_bytes = total.pressure_bytes - old.pressure_bytes + new.pressure_bytes;
    }

    /// Returns whether the node is beyond its soft limit, so that snapshots must run at full speed.
    pub fn is_under_pressure(&self) -> bool {
        locked(&self.total).pressure_bytes > self.soft_bytes
    }

    /// Returns the delay for writing `bytes`. The write rate falls with the square of the remaining margin, so the margin lasts
    /// for a snapshot of any duration.
    fn delay(&self, bytes: u64) -> Duration {
        let total = *locked(&self.total);
        let margin_bytes = MARGIN_BYTES + total.data_bytes / 4 * 3;
        let used_bytes = total.pressure_bytes.saturating_sub(self.soft_bytes);
        let remaining_bytes = margin_bytes.saturating_sub(used_bytes).max(1);

        let slowdown = (margin_bytes as f64 / remaining_bytes as f64).powi(2);
        let seconds = bytes as f64 / FULL_RATE * (slowdown - 1.0);
        Duration::from_secs_f64(seconds.min(DELAY_MAX.as_secs_f64()))
    }
}

impl State {
    fn update(&mut self, sizes: Sizes) {
        self.sizes = sizes;
        self.peak_data_bytes[1] = self.peak_data_bytes[1].max(sizes.data_bytes);

        let allocated_bytes = |sizes: Sizes| sizes.written_bytes + sizes.preallocated_bytes;
        let file_bytes =
            self.files.needed_bytes + allocated_bytes(sizes).saturating_sub(allocated_bytes(self.measured));
        let tail_bytes = if self.is_taking_snapshot { self.bytes_since_snapshot_start() } else { 0 };
        let projected_bytes = file_bytes + tail_bytes + self.files.watched_bytes;
        let peak_data_bytes = self.peak_data_bytes[0].max(self.peak_data_bytes[1]);
        let pressure_bytes = projected_bytes.saturating_sub(SOFT_FACTOR * peak_data_bytes);

        let charge = Charge {
            stores: 1,
            data_bytes: sizes.data_bytes,
            journal_bytes: sizes.journal_bytes,
            excess_bytes: file_bytes.saturating_sub(SOFT_FACTOR * sizes.data_bytes),
            pressure_bytes: if self.has_failed { 0 } else { pressure_bytes },
        };
        self.budget.replace(self.charge, charge);
        self.charge = charge;
    }

    fn bytes_since_snapshot_start(&self) -> u64 {
        self.sizes.written_bytes.saturating_sub(self.snapshot_start.written_bytes)
    }

    /// Returns whether the store has hardly changed since its newest snapshot started.
    fn is_idle(&self) -> bool {
        let deleted_bytes = self.snapshot_start.data_bytes.saturating_sub(self.sizes.data_bytes);
        self.bytes_since_snapshot_start() + deleted_bytes < STEP_BYTES
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.budget.replace(self.charge, Charge::default());
    }
}

impl DiskAccount {
    pub(crate) fn open(&self, budget: Arc<DiskBudget>, sizes: Sizes) {
        let mut state = State {
            budget,
            charge: Charge::default(),
            sizes,
            files: FileUsage::default(),
            measured: sizes,
            snapshot_start: sizes,
            is_taking_snapshot: false,
            has_failed: false,
            peak_data_bytes: [0; 2],
            idle_snapshots: 0,
        };

        state.update(sizes);
        *locked(&self.state) = Some(state);
    }

    pub(crate) fn close(&self) {
        *locked(&self.state) = None;
    }

    /// Calls `visit` with the state, or returns the default value if the store has no budget.
    fn with<T: Default>(&self, visit: impl FnOnce(&mut State) -> T) -> T {
        locked(&self.state).as_mut().map(visit).unwrap_or_default()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.with(|_| true)
    }

    /// Returns whether the journal has grown enough for an update.
    pub(crate) fn is_outdated(&self, written_bytes: u64) -> bool {
        self.with(|state| written_bytes >= state.sizes.written_bytes + STEP_BYTES)
    }

    pub(crate) fn update(&self, sizes: Sizes) {
        self.with(|state| {
            let new_bytes = sizes.written_bytes.saturating_sub(state.sizes.written_bytes);
            state.update(sizes);
            if state.budget.is_under_pressure() {
                self.debt_bytes.fetch_add(new_bytes, Ordering::Relaxed); // Relaxed: the count guards no other data
            } else if self.has_debt() {
                self.debt_bytes.store(0, Ordering::Relaxed); // Relaxed: the count guards no other data
            }
        });
    }

    /// Records a measurement of the files, which includes any snapshot that was being taken.
    pub(crate) fn set_files(&self, files: FileUsage, sizes: Sizes) {
        self.with(|state| {
            if std::mem::take(&mut state.is_taking_snapshot) {
                state.peak_data_bytes = [state.peak_data_bytes[1], state.snapshot_start.data_bytes];
            }
            state.files = files;
            state.measured = sizes;
            state.update(sizes);
        });
    }

    pub(crate) fn begin_snapshot(&self) {
        self.with(|state| {
            if !state.is_idle() {
                state.idle_snapshots = 0;
            }
            state.snapshot_start = state.sizes;
            state.is_taking_snapshot = true;
        });
    }

    pub(crate) fn end_snapshot(&self, has_succeeded: bool) {
        self.with(|state| {
            state.has_failed = !has_succeeded;
            state.is_taking_snapshot = has_succeeded;
            state.idle_snapshots += u32::from(has_succeeded);
        });
    }

    pub(crate) fn has_taken_snapshot(&self) -> bool {
        self.with(|state| state.idle_snapshots > 0)
    }

    /// Returns whether the node's journals have grown by the snapshot threshold, and this store's by more than its share.
    pub(crate) fn has_long_journal(&self) -> bool {
        self.with(|State { budget, charge, .. }| {
            let total = *locked(&budget.total);
            let share_bytes = (budget.journal_bytes / total.stores).max(STEP_BYTES);
            total.journal_bytes >= budget.journal_bytes && charge.journal_bytes >= share_bytes.max(charge.data_bytes)
        })
    }

    /// Returns whether the node exceeds its soft limit, this store exceeds its share, and a snapshot can help.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.with(|state| {
            let total = *locked(&state.budget.total);
            let soft_bytes = state.budget.soft_bytes;
            let is_futile = state.is_idle() && state.idle_snapshots >= IDLE_SNAPSHOTS_MAX;
            total.excess_bytes >= soft_bytes && state.charge.excess_bytes >= soft_bytes / total.stores && !is_futile
        })
    }

    /// Returns whether the next writer must wait for [`pauses`](DiskAccount::pauses).
    #[inline]
    pub(crate) fn has_debt(&self) -> bool {
        // Relaxed: the count and the flag guard no other data.
        self.debt_bytes.load(Ordering::Relaxed) > 0 || self.is_paying.load(Ordering::Relaxed)
    }

    /// Calls `pause` for each of the [`pauses`](DiskAccount::pauses). The other writers wait meanwhile.
    pub(crate) fn pay_debt(&self, pause: impl Fn(Duration)) {
        let _payer = locked(&self.payer);
        self.is_paying.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data
        self.pauses().for_each(pause);
        self.is_paying.store(false, Ordering::Relaxed); // Relaxed: the flag guards no other data
    }

    /// Takes the debt, and returns the pauses that pay for it. They end early if space is freed.
    pub(crate) fn pauses(&self) -> impl Iterator<Item = Duration> {
        let debt_bytes = self.debt_bytes.swap(0, Ordering::Relaxed); // Relaxed: the count guards no other data
        let mut waited = Duration::ZERO;
        std::iter::from_fn(move || {
            if debt_bytes == 0 {
                return None;
            }
            let delay = self.with(|state| state.budget.delay(debt_bytes));
            let pause = delay.saturating_sub(waited).min(DELAY_STEP);
            waited += pause;
            (!pause.is_zero()).then_some(pause)
        })
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn account(budget: &Arc<DiskBudget>, data_bytes: u64, needed_bytes: u64) -> DiskAccount {
        let account = DiskAccount::default();
        let sizes = Sizes { data_bytes, ..Sizes::default() };
        account.open(Arc::clone(budget), sizes);
        account.set_files(FileUsage { needed_bytes, watched_bytes: 0 }, sizes);
        account
    }

    #[test]
    fn a_writer_cannot_outrun_a_slow_snapshot() {
        for data_bytes in [MIB, 1_000 * MIB] {
            let file_bytes = 4 * data_bytes + SOFT_BYTES_MIN;
            let account = account(&Arc::new(DiskBudget::new(48 * MIB)), data_bytes, file_bytes);
            account.begin_snapshot();

            let mut sizes = Sizes { data_bytes, ..Sizes::default() };
            let mut elapsed = Duration::ZERO;
            while elapsed < Duration::from_secs(60) {
                sizes.written_bytes += STEP_BYTES;
                account.update(sizes);
                elapsed += Duration::from_micros(10) + account.pauses().sum();
            }

            let peak_bytes = file_bytes + data_bytes + 2 * sizes.written_bytes;
            assert!(peak_bytes < 6 * data_bytes + 210 * MIB, "{peak_bytes} bytes for {data_bytes} bytes of data");
        }
    }

    #[test]
    fn deleting_data_causes_a_few_snapshots_and_no_backpressure() {
        let account = account(&Arc::new(DiskBudget::new(48 * MIB)), 1_000 * MIB, 3_000 * MIB);
        assert!(!account.is_exceeded());

        account.update(Sizes { written_bytes: MIB, ..Sizes::default() });
        assert!(!account.has_debt());
        for _ in 0..IDLE_SNAPSHOTS_MAX {
            assert!(account.is_exceeded());
            account.begin_snapshot();
            account.end_snapshot(true);
        }
        assert!(!account.is_exceeded());
    }

    #[test]
    fn a_store_may_use_the_space_that_the_others_leave() {
        let budget = Arc::new(DiskBudget::new(48 * MIB));
        let busy = account(&budget, 0, 100 * MIB);
        let idle = account(&budget, 0, MIB);
        assert!(!busy.is_exceeded());

        let third = account(&budget, 0, 30 * MIB);
        assert!(busy.is_exceeded() && !idle.is_exceeded());

        third.close();
        assert!(!busy.is_exceeded());
    }
}
