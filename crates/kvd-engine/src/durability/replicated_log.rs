//! The log of a cluster, as the store of one of its members needs it. This is the seam between the store and whoever brings its
//! commits to the disks of most members; a store by itself has its own journal there.
//!
//! | | a store by itself | a member |
//! |---|---|---|
//! | what is queued is taken | by a round of `flusher` | by [`Engine::seal`](crate::Engine::seal) |
//! | a commit is decided | when it is on disk | when most members have it on disk: [`Engine::show`](crate::Engine::show) |
//! | or it is not | after a power cut | when another member leads: [`Engine::take_back`](crate::Engine::take_back) |
//! | a writer without room | runs a round itself | waits for [`ReplicatedLog::make_room`] |

use kvd_journal::SharedState;
use kvd_types::Revision;

/// What a member's store asks of its log.
pub trait ReplicatedLog: Send + Sync {
    /// Blocks until a writer that was refused room may ask again.
    fn make_room(&self);

    /// The newest entry whose commits the store has, all of them.
    fn applied(&self) -> Revision;

    /// Blocks until the store's commits up to this one are decided, and on this member's disk. Returns the newest entry then, and
    /// what the members share there; none when they were taken back, or when the member stops.
    fn decided(&self, commit: Revision) -> Option<(Revision, SharedState)>;
}
