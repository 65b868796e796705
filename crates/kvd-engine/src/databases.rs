//! Tracks which databases are in use. Maintenance, statistics and clears skip a database that was never written, so it costs
//! nothing and does not appear on disk.

// These are standard atomics even in model checker builds. The sequencer lock orders their accesses, so modeling them
// would only add thread interleavings.
use std::sync::atomic::{AtomicU16, Ordering};

use kvd_types::Database;

/// The databases that this process has written or loaded. The set always contains database 0 and never shrinks.
#[derive(Default)]
pub(crate) struct InUse {
    /// One bit per database.
    bits: AtomicU16,
}

impl InUse {
    /// Marks a database as in use. Call it during recovery, or under the sequencer lock before the commit is published.
    pub(crate) fn add(&self, database: Database) {
        let bit = 1 << database.number();
        // Test the bit before setting it, to avoid writing a cache line that every commit reads.
        if self.bits() & bit == 0 {
            self.bits.fetch_or(bit, Ordering::Relaxed); // Relaxed: published by the commit that follows
        }
    }

    fn bits(&self) -> u16 {
        self.bits.load(Ordering::Relaxed) | 1 // Relaxed: each bit is published by the commit that set it
    }

    /// Iterates over the databases in use, in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Database> + use<> {
        let mut bits = self.bits();
        std::iter::from_fn(move || {
            let database = Database::new(bits.trailing_zeros() as u8)?;
            bits &= bits - 1;
            Some(database)
        })
    }

    /// Returns the next database in use after `database`.
    pub(crate) fn after(&self, database: Database) -> Option<Database> {
        self.iter().find(|next| *next > database)
    }
}
