//! The memory budget for requests. A request counts against it while the request is in memory.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvd_engine::Buffers;
use kvd_types::KEY_BYTES_CEILING;

/// The memory budget shared by all request bodies.
pub struct Budget {
    /// The size of the budget in bytes. It can change when the configuration is reloaded.
    bytes_max: AtomicUsize,
    used: AtomicUsize,
    /// The server's total buffer usage, which includes this budget and outgoing responses.
    buffers: Buffers,
    /// The sum of all workers' allowances, in bytes.
    allowances: usize,
}

/// The bytes in use from a worker's private share of the budget. Short bodies of known length and short
/// transactions are counted here, to avoid writing to a cache line that workers share.
#[derive(Default)]
pub struct Allowance(Cell<usize>);

const ALLOWANCE_BYTES: usize = 64 << 10;

/// Per-worker allowances are enabled only if the budget is at least this multiple of their sum.
const ALLOWANCES_SHARE: usize = 64;

/// The maximum size of an import item without its value. Most of it is the key, because JSON may escape each byte as
/// six.
const ITEM_OVERHEAD_BYTES_MAX: usize = 6 * KEY_BYTES_CEILING + 4096;

/// A reservation from the budget, released on drop.
pub struct Reserved<'a> {
    budget: &'a Budget,
    bytes: usize,
    /// Set if the bytes come from a worker's allowance instead of the shared counter.
    allowed: Option<(&'a Allowance, usize)>,
}

impl Budget {
    pub fn new(bytes_max: usize, workers: usize, buffers: Buffers) -> Budget {
        let allowances = workers * ALLOWANCE_BYTES;
        Budget { bytes_max: AtomicUsize::new(bytes_max), used: AtomicUsize::new(0), buffers, allowances }
    }

    /// Returns the number of bytes reserved for per-worker allowances.
    fn set_aside(&self) -> usize {
        if self.bytes_max() / ALLOWANCES_SHARE >= self.allowances { self.allowances } else { 0 }
    }

    /// Reserves an entire body from the worker's allowance, or returns `None` if it does not fit.
    pub fn allow<'a>(&'a self, allowance: &'a Allowance, bytes: u64) -> Option<Reserved<'a>> {
        let bytes = usize::try_from(bytes).ok().filter(|bytes| *bytes <= ALLOWANCE_BYTES - allowance.0.get())?;
        (self.set_aside() > 0).then(|| {
            allowance.0.set(allowance.0.get() + bytes);
            Reserved { budget: self, bytes: 0, allowed: Some((allowance, bytes)) }
        })
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed) // Relaxed: the limit publishes no other data.
    }

    /// Resizes the budget. Existing reservations remain valid.
    pub fn set_bytes_max(&self, bytes: usize) {
        self.bytes_max.store(bytes, Ordering::Relaxed); // Relaxed: the limit publishes no other data.
    }

    /// Returns whether a request of this size exceeds the entire budget.
    pub fn never_fits(&self, bytes: u64) -> bool {
        bytes > self.bytes_max() as u64
    }

    /// Returns the maximum size of an import item. Base64 makes a value one third larger in the file than in memory.
    pub fn item_bytes_max(&self) -> usize {
        let bytes_max = self.bytes_max();
        bytes_max.saturating_add(bytes_max / 3).saturating_add(ITEM_OVERHEAD_BYTES_MAX)
    }

    pub fn reserve(&self) -> Reserved<'_> {
        Reserved { budget: self, bytes: 0, allowed: None }
    }
}

impl<'a> Reserved<'a> {
    /// Reserves `bytes` more. Returns `false` if the budget is exhausted.
    pub fn grow(&mut self, bytes: usize) -> bool {
        self.allowed.is_some() || self.resize(self.bytes + bytes)
    }

    /// Resizes the reservation to `bytes`. Returns `false` if the budget has too little left.
    pub fn resize(&mut self, bytes: usize) -> bool {
        let is_resized = self.resize_up_to(bytes, self.budget.bytes_max());
        if is_resized && let Some((allowance, allowed_bytes)) = self.allowed.take() {
            allowance.0.set(allowance.0.get() - allowed_bytes);
        }
        is_resized
    }

    /// Like [`Reserved::resize`], but uses the worker's allowance until the reservation outgrows it. Every call must pass the
    /// same allowance.
    pub fn resize_with(&mut self, allowance: &'a Allowance, bytes: usize) -> bool {
        let others_bytes = allowance.0.get() - self.allowed.map_or(0, |(_, allowed_bytes)| allowed_bytes);
        if self.bytes > 0 || bytes > ALLOWANCE_BYTES - others_bytes || self.budget.set_aside() == 0 {
            return self.resize(bytes);
        }

        allowance.0.set(others_bytes + bytes);
        self.allowed = Some((allowance, bytes));
        true
    }

    /// Resizes the reservation for an import item. If this is the only reservation, it may exceed the budget, up to the
    /// maximum item size.
    pub fn resize_for_item(&mut self, bytes: usize) -> bool {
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
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowances_are_part_of_the_budget() {
        let bytes_max = ALLOWANCES_SHARE * 2 * ALLOWANCE_BYTES;
        let buffers = Buffers::default();
        let budget = Budget::new(bytes_max, 2, buffers.clone());
        let allowance = Allowance::default();

        let mut short = budget.allow(&allowance, ALLOWANCE_BYTES as u64 - 1).unwrap();
        assert!(short.grow(1_000));
        assert_eq!(buffers.bytes(), 0, "the shared counter is unchanged");
        assert!(budget.allow(&allowance, 2).is_none());
        drop(short);
        assert!(budget.allow(&allowance, ALLOWANCE_BYTES as u64).is_some());

        let mut first = budget.reserve();
        let mut second = budget.reserve();
        assert!(first.resize(bytes_max - 2 * ALLOWANCE_BYTES) && !second.resize(1));
        assert!(first.resize(bytes_max), "a single body may use the entire budget");

        budget.set_bytes_max(bytes_max - 1);
        assert!(budget.allow(&allowance, 1).is_none(), "a small budget has no per-worker allowances");
    }

    #[test]
    fn growing_reservation_moves_from_the_allowance_to_the_shared_counter() {
        let bytes_max = ALLOWANCES_SHARE * ALLOWANCE_BYTES;
        let buffers = Buffers::default();
        let budget = Budget::new(bytes_max, 1, buffers.clone());
        let allowance = Allowance::default();
        let counts = || (allowance.0.get(), buffers.bytes() as usize);

        let mut first = budget.reserve();
        let mut second = budget.reserve();
        assert!(first.resize_with(&allowance, 10) && first.resize_with(&allowance, 30));
        assert!(second.resize_with(&allowance, 5));
        assert_eq!(counts(), (35, 0));

        assert!(!first.resize_with(&allowance, bytes_max + 1));
        assert_eq!(counts(), (35, 0), "a rejected request changes nothing");
        assert!(first.resize_with(&allowance, ALLOWANCE_BYTES));
        assert_eq!(counts(), (5, ALLOWANCE_BYTES));

        drop((first, second));
        assert_eq!(counts(), (0, 0));

        budget.set_bytes_max(bytes_max - 1);
        let mut third = budget.reserve();
        assert!(third.resize_with(&allowance, 1));
        assert_eq!(counts(), (0, 1), "a small budget has no per-worker allowances");
    }
}
