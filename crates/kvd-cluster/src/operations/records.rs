//! Replicated records for cross-partition writes, stored separately from the keys. A commit updates them by carrying a
//! *mark*, and a new leader inherits them. Their contents are opaque to this crate.

use std::sync::Arc;

use crate::cluster::Cluster;
use crate::protocol::control::Records;

/// A guard that prevents this member from starting a new leadership period. It ensures that work admitted under one
/// leadership period cannot commit under another.
pub struct LeadershipGuard(#[expect(dead_code, reason = "only its reference count is used")] Arc<()>);

impl Cluster {
    /// Returns the leadership ID and the committed records, or `None` if this member is not the leader.
    pub fn records(&self) -> Option<(u64, Records)> {
        let (_, metadata) = self.applier.metadata();
        (self.leadership_id()? == metadata.leadership_id)
            .then(|| (metadata.leadership_id, metadata.records.unwrap_or_default()))
    }

    /// Returns a guard for the leadership `leadership_id`, or `None` if that is not this member's current leadership.
    pub fn leadership_guard(&self, leadership_id: u64) -> Option<LeadershipGuard> {
        // Take the guard before checking, so that any leadership that starts after the check sees the guard.
        let guard = LeadershipGuard(Arc::clone(&self.applier.unfinished));
        (self.leadership_id() == Some(leadership_id)).then_some(guard)
    }
}
