//! The engine API for cluster members: recovery, switching between leader and follower, and making commits visible. The
//! Raft layer above decides leadership and what is committed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvd_journal::{Disk, Error, Options, Policy, Report, SharedState, Writer};
use kvd_types::{Now, Revision};

use crate::commit::queue::Batch;
use crate::commit::sequencer::Visibility;
use crate::commit::waiting::Halt;
use crate::config::Config;
use crate::durability::disk_usage;
use crate::durability::journal::Journal;
use crate::durability::recover::{self, Loading};
use crate::durability::replicated_log::ReplicatedLog;
use crate::store::Engine;

/// The recovered store and log writer of a cluster member.
pub struct Member {
    /// The store as of log entry `applied`, in follower mode.
    pub engine: Engine,
    /// The index of the last log entry that the store contains. Later entries are only in the log.
    pub applied: Revision,
    /// The cluster state as of `applied`.
    pub shared: SharedState,
    /// The writer that appends to the log.
    pub writer: Writer,
    /// The recovery report.
    pub report: Report,
}

impl Engine {
    /// Opens a member's store from its newest snapshot only, because later log entries may not be committed.
    ///
    /// Fails like [`recover`](Engine::recover), or if the directory does not belong to a cluster member.
    pub fn recover_member(
        config: Config,
        disk: Arc<dyn Disk>,
        options: Options,
        now_ms: u64,
        threads: usize,
        progress: &(dyn Fn(Loading) + Sync),
    ) -> Result<Member, Error> {
        let config = Config { visibility: Visibility::WhenDurable, journal: true, ..config };
        // The Raft log issues and reports its own fsyncs.
        let options = Options { policy: Policy::Off, ..options };

        let (engine, replayed, shared) = recover::member(config, disk, options, threads, progress)?;
        let report = replayed.report().clone();
        let (applied, shared) = shared.expect("a member has a snapshot");
        let writer = replayed.resume(now_ms)?;

        let store = engine.parts();
        let jumps = recover::known_jumps(&report, shared.revision);
        store.changes.resume(shared.revision, &jumps);
        if !store.history.is_loaded() {
            store.history.begin_at(shared.revision);
        }
        store.history.resume(jumps);
        // Cluster time comes from the log. The local clock may be ahead, and the store's time can never go back.
        store.sequencer.resume(shared.revision, Now::at(0));
        store.sequencer.follow();

        let journal = Journal::for_member(&writer, report.journal_bytes, shared.revision);
        assert!(store.durable.set(journal).is_ok(), "a store is recovered once");
        Ok(Member { engine, applied, shared, writer, report })
    }

    /// Sets the Raft log, on which writers wait when it has no free space. Call this before the store is shared.
    ///
    /// Panics if the store is not a cluster member or already has a log.
    pub fn set_log(&self, log: Arc<dyn ReplicatedLog>) {
        self.journal().set_log(log);
    }

    /// Switches to leader mode, in which the store makes its own commits until
    /// [`discard_uncommitted`](Engine::discard_uncommitted).
    ///
    /// Panics if some commits are still undecided.
    pub fn become_leader(&self) {
        self.parts().sequencer.lead();
    }

    /// Makes this store's own commits fail with [`NotLeader`](kvd_types::Error::NotLeader), so that the earlier ones can all be
    /// replicated before a transfer of the leadership. This lasts until [`accept_commits`](Engine::accept_commits), or until the
    /// store becomes the leader again.
    pub fn refuse_commits(&self) {
        self.parts().sequencer.refuse_commits();
    }

    /// Undoes [`refuse_commits`](Engine::refuse_commits) if the store is still the leader.
    pub fn accept_commits(&self) {
        self.parts().sequencer.accept_commits();
    }

    #[inline]
    pub fn refuses_commits(&self) -> bool {
        self.parts().sequencer.refuses_commits()
    }

    /// Sets a lower bound for the history timestamps of this store's own commits. The expiry clock of an idle cluster
    /// does not advance, so the store's time alone would date a write too early.
    pub fn set_history_time(&self, wall_ms: u64) {
        self.parts().history_time_ms.store(wall_ms, Ordering::Relaxed); // Relaxed: it publishes no other data
    }

    /// Returns whether the store is in follower mode, in which it only applies the leader's commits.
    pub fn is_follower(&self) -> bool {
        self.parts().sequencer.follows()
    }

    /// Returns the revision of the newest commit, even if it is not visible yet.
    pub fn last(&self) -> Revision {
        self.parts().sequencer.last()
    }

    /// Returns the number of commits that wait for the next [`seal`](Engine::seal).
    pub fn unsealed_commits(&self) -> u64 {
        let sequencer = &self.parts().sequencer;
        sequencer.queued_after(sequencer.sealed())
    }

    /// Publishes commits that a quorum has accepted, first to readers and then to watches. `decided` must be the
    /// oldest group in flight, complete.
    pub fn publish_committed(&self, decided: Vec<Batch>) {
        let store = self.parts();
        let Some(newest) = decided.last().map(|batch| batch.revision) else { return };
        store.sequencer.make_visible(newest);
        store.sequencer.note_unqueued(decided.iter().map(Batch::memory_bytes).sum());
        store.changes.add(decided.into_iter().map(Batch::into_change).collect());
        store.waiting.wake(&store.sequencer, Halt::None);
    }

    /// Returns the estimated size of a snapshot, in bytes.
    pub fn snapshot_bytes(&self) -> u64 {
        self.parts().snapshot_bytes()
    }

    /// Records the log's durable position and the bytes appended since the last call, for statistics and snapshot
    /// scheduling.
    pub fn note_appended(&self, bytes: u64, durable: Revision) {
        self.journal().note_appended(bytes, durable);
        disk_usage::update_after_append(self.parts(), self.journal());
    }
}
