//! Implements the engine's interface to the replicated log.

use std::sync::mpsc::channel;
use std::sync::{Arc, Weak};

use kvd_engine::ReplicatedLog;
use kvd_journal::{Purpose, SharedState};
use kvd_types::Revision;
use tokio::runtime::Handle;

use crate::log::Log;
use crate::net::quorum_space::QuorumSpace;
use crate::raft::applier::LogApplier;
use crate::runtime::offload::offload;

pub(crate) struct MemberLog {
    /// Weak, because the applier holds the engine and a strong reference would form a cycle.
    pub(crate) applier: Weak<LogApplier>,
    pub(crate) log: Log,
    pub(crate) quorum_space: Arc<QuorumSpace>,
    pub(crate) runtime: Handle,
}

impl ReplicatedLog for MemberLog {
    fn wait_for_space(&self) {
        self.log.ensure_space();
    }

    fn fits_quorum(&self, purpose: Purpose) -> bool {
        self.quorum_space.fits(purpose)
    }

    fn is_quorum_full(&self) -> bool {
        self.quorum_space.is_full()
    }

    fn wait_for_quorum_space(&self, bytes: u64) -> bool {
        let space = Arc::clone(&self.quorum_space);
        let (done, allocated) = channel();
        self.runtime.spawn(async move { done.send(space.allocate(bytes).await) });
        // If the member has stopped, the caller's next reservation fails.
        offload(|| allocated.recv()).unwrap_or(true)
    }

    fn applied(&self) -> Revision {
        // A member that has shut down takes no snapshots.
        self.applier.upgrade().map_or(Revision(0), |applier| Revision(applier.applied()))
    }

    fn last_ignored(&self) -> Revision {
        self.applier.upgrade().map_or(Revision(0), |applier| Revision(applier.last_ignored()))
    }

    fn wait_committed(&self, commit: Revision) -> Option<(Revision, SharedState)> {
        let (index, shared) = self.applier.upgrade()?.decided(commit)?;
        self.log.wait_for(index.0).then_some((index, shared))
    }
}
