//! Remembers that the disk had no space for a large reservation, so that the server's status can report it.
//!
//! The journal itself counts as full only until its next check, because smaller reservations still fit.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// How long a refusal counts. One huge write must not mark a half-empty disk as full forever.
const KEPT_MS: u64 = 60_000;

/// The most recent reservation for which the disk had no space.
#[derive(Debug, Default)]
pub struct DiskRefusal(Mutex<Option<Refusal>>);

#[derive(Debug)]
struct Refusal {
    /// The journal space that could not be allocated.
    journal_bytes: u64,
    /// The free disk space with which the allocation would succeed.
    disk_bytes: u64,
    age_ms: u64,
}

impl DiskRefusal {
    /// Records that allocating `journal_bytes` has failed. It needed `needed_bytes` of the disk, which has `free_bytes`.
    pub(crate) fn record(&self, journal_bytes: u64, needed_bytes: u64, free_bytes: u64) {
        // Under a quota, the disk has less space than it reports.
        let disk_bytes = if needed_bytes > free_bytes { needed_bytes } else { free_bytes.saturating_add(needed_bytes) };
        *self.lock() = Some(Refusal { journal_bytes, disk_bytes, age_ms: 0 });
    }

    /// Forgets the refusal if an allocation of at least its size has succeeded.
    pub(crate) fn note_allocated(&self, journal_bytes: u64) {
        self.lock().take_if(|refusal| journal_bytes >= refusal.journal_bytes);
    }

    /// Advances the time after which the refusal is forgotten.
    pub fn age(&self, elapsed_ms: u64) {
        self.lock().take_if(|refusal| {
            refusal.age_ms += elapsed_ms;
            refusal.age_ms >= KEPT_MS
        });
    }

    /// Returns whether a reservation was refused recently and would be refused again. Otherwise, forgets the refusal.
    pub fn still_applies(&self, disk_free_bytes: impl FnOnce() -> u64) -> bool {
        let mut last = self.lock();
        last.take_if(|refusal| disk_free_bytes() >= refusal.disk_bytes);
        last.is_some()
    }

    fn lock(&self) -> MutexGuard<'_, Option<Refusal>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(free_bytes: u64) -> DiskRefusal {
        let refusal = DiskRefusal::default();
        refusal.record(100, 150, free_bytes);
        refusal
    }

    #[test]
    fn a_refusal_ends_when_the_disk_has_space() {
        for (free_bytes, enough_bytes) in [(50, 150), (1_000, 1_150)] {
            let refusal = refused(free_bytes);
            assert!(refusal.still_applies(|| enough_bytes - 1));
            assert!(!refusal.still_applies(|| enough_bytes));
            assert!(!refusal.still_applies(|| free_bytes));
        }
    }

    #[test]
    fn a_refusal_ends_when_an_allocation_of_its_size_succeeds() {
        let refusal = refused(0);
        refusal.note_allocated(99);
        assert!(refusal.still_applies(|| 0));
        refusal.note_allocated(100);
        assert!(!refusal.still_applies(|| 0));
    }

    #[test]
    fn a_refusal_ends_after_a_minute() {
        let refusal = refused(0);
        refusal.age(KEPT_MS - 1);
        assert!(refusal.still_applies(|| 0));
        refusal.age(1);
        assert!(!refusal.still_applies(|| 0));
    }
}
