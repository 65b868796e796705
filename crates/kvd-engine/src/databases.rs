//! Which databases are in use, and whether writers may use others than 0. Housekeeping, memory figures and clears pass over a
//! database that was never written, so it costs nothing and leaves no trace on disk. Knows nothing of indexes.

// The standard library's atomics also under a model checker: SEQ orders them, and they would only multiply the schedules.
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use kvd_types::{Database, Error};

/// The databases that this process has written or loaded. Database 0 is always among them, and none ever leaves.
#[derive(Default)]
pub(crate) struct InUse {
    /// A bit for each database.
    bits: AtomicU16,
    /// Some member of the cluster knows database 0 alone.
    are_others_refused: AtomicBool,
}

impl InUse {
    /// Inside SEQ, before the commit is published; or while the store is loaded.
    pub(crate) fn add(&self, database: Database) {
        let bit = 1 << database.number();
        // Looked at first, so that commits don't store to a line that all of them read.
        if self.bits() & bit == 0 {
            self.bits.fetch_or(bit, Ordering::Relaxed); // published by SEQ, and by the store of LAST
        }
    }

    fn bits(&self) -> u16 {
        self.bits.load(Ordering::Relaxed) | 1 // see `add`
    }

    /// The lowest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Database> + use<> {
        let mut bits = self.bits();
        std::iter::from_fn(move || {
            let database = Database::new(bits.trailing_zeros() as u8)?;
            bits &= bits - 1;
            Some(database)
        })
    }

    /// The next one above `database`.
    pub(crate) fn after(&self, database: Database) -> Option<Database> {
        self.iter().find(|next| *next > database)
    }

    pub(crate) fn allow_others(&self, is_allowed: bool) {
        self.are_others_refused.store(!is_allowed, Ordering::Relaxed); // no partner: it stands for nothing but itself
    }

    /// Whether a commit of this store's own may change the database.
    pub(crate) fn check_allowed(&self, database: Database) -> Result<(), Error> {
        // Relaxed: as in `allow_others`.
        let is_refused = database != Database::ZERO && self.are_others_refused.load(Ordering::Relaxed);
        if is_refused { Err(Error::OlderMember) } else { Ok(()) }
    }
}
