//! The interface between a cluster member's store and the Raft log, which replaces the journal of a standalone server.
//!
//! | | standalone server | cluster member |
//! |---|---|---|
//! | queued commits are taken by | a flush in `flusher` | `Engine::seal` |
//! | a commit is final | when it is on disk | when a quorum has it on disk: `Engine::publish_committed` |
//! | a pending commit can be lost | in a power failure | on a leader change: `Engine::discard_uncommitted` |
//! | a writer without space | runs a flush itself | waits in [`ReplicatedLog::wait_for_space`] |

use kvd_journal::{Purpose, SharedState};
use kvd_types::Revision;

/// The operations that a member's store needs from the Raft log.
pub trait ReplicatedLog: Send + Sync {
    /// Blocks until a writer whose space reservation failed may retry.
    fn wait_for_space(&self);

    /// Returns whether a quorum has the disk space for all commits that have reserved it on this member.
    fn fits_quorum(&self, purpose: Purpose) -> bool;

    /// Returns whether the followers that this leader needs cannot allocate more disk space.
    fn is_quorum_full(&self) -> bool;

    /// Blocks while the followers allocate `bytes` more disk space. Returns `false` if they cannot.
    fn wait_for_quorum_space(&self, bytes: u64) -> bool;

    /// Returns the index of the newest log entry that is fully applied to the store.
    fn applied(&self) -> Revision;

    /// Returns the index of the newest log entry whose commits were ignored because a deposed leader made them, or 0.
    fn last_ignored(&self) -> Revision;

    /// Blocks until all commits up to `commit` are accepted by a quorum and on this member's disk. Returns the newest
    /// log index and the cluster state at that index, or `None` if the commits were discarded or the member is
    /// stopping.
    fn wait_committed(&self, commit: Revision) -> Option<(Revision, SharedState)>;
}
