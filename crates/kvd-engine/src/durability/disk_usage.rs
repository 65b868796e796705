//! Reports a store's sizes to its node's [`DiskBudget`]. The engine's methods here panic if the store has no journal.

use std::sync::Arc;
use std::time::Duration;

use kvd_journal::Error;

use crate::durability::disk_budget::{DiskBudget, Sizes};
use crate::durability::journal::Journal;
use crate::store::{Engine, EngineState};

/// Segments grow with the data and the journal, up to this size.
const SEGMENT_BYTES_MAX: u64 = 64 << 20;

/// The most journal for watches that the budget covers. A larger `watch.retain_bytes` adds to the disk usage.
const WATCHED_BYTES_MAX: u64 = 64 << 20;

fn sizes(store: &EngineState, journal: &Journal) -> Sizes {
    Sizes {
        data_bytes: store.snapshot_bytes(),
        journal_bytes: journal.bytes_since_snapshot(),
        written_bytes: journal.bytes(),
        preallocated_bytes: journal.space.free_bytes(),
    }
}

/// Updates the store's account and the size of its next segments.
pub(super) fn update(store: &EngineState, journal: &Journal) {
    if !journal.account.is_open() {
        return;
    }
    let sizes = sizes(store, journal);
    journal.account.update(sizes);

    let segment_bytes = (sizes.data_bytes / 16).max(sizes.journal_bytes / 8);
    journal.space.set_segment_bytes(segment_bytes.min(SEGMENT_BYTES_MAX));
}

/// Like `update`, but does nothing if the journal has hardly grown.
pub(super) fn update_after_append(store: &EngineState, journal: &Journal) {
    if journal.account.is_outdated(journal.bytes()) {
        update(store, journal);
    }
}

impl Engine {
    /// Counts this store against `budget`. The caller must take the snapshots that a [`Schedule`](crate::Schedule) asks for.
    pub fn join_disk_budget(&self, budget: Arc<DiskBudget>) {
        self.journal().account.open(budget, sizes(self.parts(), self.journal()));
    }

    /// Stops counting this store against its budget.
    pub fn leave_disk_budget(&self) {
        self.journal().account.close();
    }

    /// Measures the store's files. Call this after joining a budget, and after each snapshot and its purge.
    pub fn measure_files(&self) -> Result<(), Error> {
        let journal = self.journal();
        let mut files = journal.snapshots.usage()?;
        // No snapshot frees these files, so they must not use up the margin and delay writes permanently.
        files.watched_bytes = match self.parts().changes.bytes_min() {
            ..=WATCHED_BYTES_MAX => files.watched_bytes.min(WATCHED_BYTES_MAX),
            _ => 0,
        };

        journal.account.set_files(files, sizes(self.parts(), journal));
        Ok(())
    }

    /// Returns whether this store must free disk space to keep its node within the budget.
    pub fn exceeds_disk_budget(&self) -> bool {
        self.journal().account.is_exceeded()
    }

    /// Returns the pauses that a cluster member must make before it appends more entries, so that snapshots can keep up.
    pub fn write_pauses(&self) -> impl Iterator<Item = Duration> {
        self.journal().account.pauses()
    }
}
