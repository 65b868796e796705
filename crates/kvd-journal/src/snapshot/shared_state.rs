//! The cluster metadata in a member's snapshot. See "Snapshots of members" in `docs/internals/format.md`.

use bytes::{Buf, Bytes};
use kvd_types::Revision;

use crate::batch::take;

/// The replicated state other than keys, as of one Raft log index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedState {
    /// The revision of the last commit. It differs from the log index, because an entry holds any number of commits.
    pub revision: Revision,
    /// The cluster's metadata, which is opaque to the journal.
    pub note: Bytes,
}

impl SharedState {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        [&self.revision.0.to_le_bytes()[..], &self.note].concat()
    }

    pub(super) fn parse(body: &Bytes) -> Result<SharedState, &'static str> {
        let revision = Revision(take(&mut &body[..], 8)?.get_u64_le());
        Ok(SharedState { revision, note: body.slice(8..) })
    }
}
