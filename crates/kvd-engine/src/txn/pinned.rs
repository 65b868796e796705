//! Read points: pinned revisions whose versions the store retains for a reader.

use kvd_types::{Error, Now, Revision};

use crate::sync::{AtomicBool, Ordering};

/// A pinned revision and its time.
pub(crate) struct Pinned {
    pub(crate) revision: Revision,
    /// The leadership epoch when the revision was pinned.
    pub(crate) leadership_epoch: u64,
    /// The time used for expiry when reading at this revision.
    pub(crate) now: Now,
    /// Whether the pin spans requests and counts toward the transaction limit. Other pins last one call.
    pub(crate) is_transaction: bool,
    /// Set when the store discards the versions of this revision.
    revoked: AtomicBool,
    /// Set for background work, which must not make the store refuse a write.
    dispensable: AtomicBool,
}

impl Pinned {
    /// Creates a read point whose revision the caller still has to set.
    pub(crate) fn new(is_transaction: bool) -> Pinned {
        Pinned {
            revision: Revision(0),
            leadership_epoch: 0,
            now: Now::default(),
            is_transaction,
            revoked: AtomicBool::new(false),
            dispensable: AtomicBool::new(false),
        }
    }

    pub(crate) fn make_dispensable(&self) {
        self.dispensable.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data
    }

    pub(crate) fn is_dispensable(&self) -> bool {
        self.dispensable.load(Ordering::Relaxed) // Relaxed: the flag guards no other data
    }

    /// Invalidates the read point. Call this before discarding its versions, so that a reader that misses a version
    /// reports an error instead of a missing key.
    pub(crate) fn revoke(&self) {
        self.revoked.store(true, Ordering::Release); // Release: pairs with the load in `check`
    }

    /// Fails with `SnapshotTooOld` if the read point has been revoked.
    pub(crate) fn check(&self) -> Result<(), Error> {
        // Acquire: pairs with the atomic store in `revoke`.
        if self.revoked.load(Ordering::Acquire) {
            return Err(Error::SnapshotTooOld { revision: self.revision });
        }
        Ok(())
    }
}
