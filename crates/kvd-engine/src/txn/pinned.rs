//! A read point that somebody holds: a revision, and the time there. Knows neither who holds it nor what is kept for it.

use kvd_types::{Error, Now, Revision};

use crate::sync::{AtomicBool, Ordering};

/// A read point that someone holds.
pub(crate) struct Pinned {
    /// The revision that is read.
    pub(crate) revision: Revision,
    /// The reign in which it was read.
    pub(crate) reign: u64,
    /// The time there.
    pub(crate) now: Now,
    /// Held from request to request, and counted; else for one call.
    pub(crate) is_transaction: bool,
    /// Set when its versions had to go.
    revoked: AtomicBool,
}

impl Pinned {
    /// One that is still to get its revision.
    pub(crate) fn new(is_transaction: bool) -> Pinned {
        Pinned { revision: Revision(0), reign: 0, now: Now::default(), is_transaction, revoked: AtomicBool::new(false) }
    }

    /// Its versions go after this, so that a reader who misses one sees why.
    pub(crate) fn revoke(&self) {
        self.revoked.store(true, Ordering::Release); // pairs with the load in `check`
    }

    /// # Errors
    /// The versions of this read point had to go.
    pub(crate) fn check(&self) -> Result<(), Error> {
        // Acquire: pairs with the store in `revoke`.
        if self.revoked.load(Ordering::Acquire) {
            return Err(Error::SnapshotTooOld { revision: self.revision });
        }
        Ok(())
    }
}
