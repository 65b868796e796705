//! Collects per-partition revisions in a [`RevisionLog`]. A cross-partition response carries one revision per
//! partition, but adding a field for them to the public response types would break programs that construct or match
//! those types.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvd_types::Revision;

/// Collects the revision of each partition from the responses that a client receives. See
/// [`Client::logging_revisions`](crate::Client::logging_revisions).
///
/// Clones share their contents. If several responses include the same partition, as the pages of a listing can, the
/// first revision is kept.
#[derive(Clone, Debug, Default)]
pub struct RevisionLog(Arc<Mutex<BTreeMap<u16, Revision>>>);

impl RevisionLog {
    /// Returns the revisions by partition number, and empties the log. A store without partitions reports none.
    pub fn take(&self) -> BTreeMap<u16, Revision> {
        std::mem::take(&mut *self.lock())
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u16, Revision>> {
        // The map is valid after every insertion, so a panic cannot corrupt it.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
