//! Tracks which databases are in use, and whether databases other than 0, collections and deltas may be written.
//! Maintenance, statistics and clears skip a database that was never written, so it costs nothing and does not appear on disk.

// These are standard atomics even in model checker builds. The sequencer lock orders their accesses, so modeling them
// would only add thread interleavings.
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use kvd_types::{Database, Error};

/// The databases that this process has written or loaded. The set always contains database 0 and never shrinks.
#[derive(Default)]
pub(crate) struct InUse {
    /// One bit per database.
    bits: AtomicU16,
    /// Whether some cluster member supports only database 0.
    are_others_refused: AtomicBool,
    /// Whether some cluster member supports only strings.
    are_collections_refused: AtomicBool,
    /// Whether some cluster member cannot apply deltas.
    are_deltas_refused: AtomicBool,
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

    pub(crate) fn allow_others(&self, is_allowed: bool) {
        self.are_others_refused.store(!is_allowed, Ordering::Relaxed); // Relaxed: the flag synchronizes no other data
    }

    pub(crate) fn allow_collections(&self, is_allowed: bool) {
        self.are_collections_refused.store(!is_allowed, Ordering::Relaxed); // Relaxed: the flag synchronizes no other data
    }

    pub(crate) fn allow_deltas(&self, is_allowed: bool) {
        self.are_deltas_refused.store(!is_allowed, Ordering::Relaxed); // Relaxed: the flag synchronizes no other data
    }

    pub(crate) fn are_deltas_allowed(&self) -> bool {
        !self.are_deltas_refused.load(Ordering::Relaxed) // Relaxed: the flag synchronizes no other data
    }

    /// Checks that a local commit may create a collection.
    pub(crate) fn check_collections_allowed(&self) -> Result<(), Error> {
        // Relaxed: the flag synchronizes no other data.
        if self.are_collections_refused.load(Ordering::Relaxed) { Err(Error::CollectionsUnsupported) } else { Ok(()) }
    }

    /// Checks that a local commit may change `database`.
    pub(crate) fn check_allowed(&self, database: Database) -> Result<(), Error> {
        // Relaxed: the flag synchronizes no other data.
        let is_refused = database != Database::ZERO && self.are_others_refused.load(Ordering::Relaxed);
        if is_refused { Err(Error::OlderMember) } else { Ok(()) }
    }
}
