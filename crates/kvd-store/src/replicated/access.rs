//! Reads and changes the access mode of one Raft group, on its leader.

use std::sync::Arc;

use kvd_cluster::EntryKind;
use kvd_types::ReadOnly;

use super::handle::Replicated;
use crate::context::Receipt;
use crate::error::StoreError;

impl Replicated {
    /// Returns the access mode, after a quorum has confirmed that this member leads.
    pub(crate) async fn read_only(&self) -> Result<Option<Arc<ReadOnly>>, StoreError> {
        let receipt = self.receipt();
        let mode = self.local.engine().read_only();
        self.barrier(receipt).await.map(|()| mode)
    }

    /// Replicates the access mode, and waits for the commits that the previous mode admitted.
    pub(crate) async fn set_read_only(&self, mode: Option<&ReadOnly>) -> Result<(), StoreError> {
        let receipt = self.receipt();
        receipt.leadership.ok_or(StoreError::NoLeader)?;
        let value = mode.map(ReadOnly::encode);
        self.member.change_entries(EntryKind::AccessMode.encode(value.as_deref())).await?;
        let position = self.local.engine().newest_position();
        // Only the leader that applied the entry knows which commits it admitted before that.
        if self.member.leadership() != receipt.leadership {
            return Err(StoreError::OUTCOME_UNKNOWN);
        }

        // The mode has changed, so the request must not be repeated as if it had not started.
        let waited = self.barrier(Receipt { position, ..receipt }).await;
        waited.map_err(|error| if matches!(error, StoreError::NoLeader) { StoreError::OUTCOME_UNKNOWN } else { error })
    }
}
