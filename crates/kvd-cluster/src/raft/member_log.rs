//! Implements the engine's interface to the replicated log.

use std::sync::Weak;

use kvd_engine::ReplicatedLog;
use kvd_journal::SharedState;
use kvd_types::Revision;

use crate::log::Log;
use crate::raft::applier::LogApplier;

pub(crate) struct MemberLog {
    /// Weak, because the applier holds the engine and a strong reference would form a cycle.
    pub(crate) applier: Weak<LogApplier>,
    pub(crate) log: Log,
}

impl ReplicatedLog for MemberLog {
    fn wait_for_space(&self) {
        self.log.ensure_space();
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
