//! The store of a cluster's member: how it is opened, whether its commits are its own or another member's, and when readers see
//! them. Which member leads, and what most of them have on disk, is known above.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvd_journal::{Disk, Error, Options, Policy, Report, SharedState, Writer};
use kvd_types::{Now, Revision};

use crate::commit::queue::Batch;
use crate::commit::sequencer::Visibility;
use crate::commit::waiting::Halt;
use crate::config::Config;
use crate::durability::journal::Journal;
use crate::durability::recover::{self, Loading};
use crate::durability::replicated_log::ReplicatedLog;
use crate::store::Engine;

/// A member's store as a start finds it, and the end of its log.
pub struct Member {
    /// The store, as it was at `applied`. It follows.
    pub engine: Engine,
    /// The entry of the log up to which the store has everything. What comes after it is in the log.
    pub applied: Revision,
    /// What the members shared there.
    pub shared: SharedState,
    /// Where the log goes on.
    pub writer: Writer,
    /// What was found.
    pub report: Report,
}

impl Engine {
    /// Opens the store of a member: its newest snapshot alone, since of later entries only some may be decided.
    ///
    /// # Errors
    /// As [`recover`](Engine::recover); or the directory is of a store that is no member.
    pub fn recover_member(
        config: Config,
        disk: Arc<dyn Disk>,
        options: Options,
        now_ms: u64,
        threads: usize,
        progress: &(dyn Fn(Loading) + Sync),
    ) -> Result<Member, Error> {
        let config = Config { visibility: Visibility::WhenDurable, journal: true, ..config };
        // The log syncs by itself, and says so.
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
        // The cluster's time comes from the log. This machine's clock may be ahead, and the store's time never goes back.
        store.sequence.resume(shared.revision, Now::at(0));
        store.sequence.follow();
        let journal = Journal::of_member(&writer, report.journal_bytes, applied);
        assert!(store.durable.set(journal).is_ok(), "a store is recovered once");
        Ok(Member { engine, applied, shared, writer, report })
    }

    /// The log to ask for room. Before anyone else knows the store.
    ///
    /// # Panics
    /// The store is no member's, or has one already.
    pub fn set_log(&self, log: Arc<dyn ReplicatedLog>) {
        self.journal().set_log(log);
    }

    /// From now on the store decides, until [`take_back`](Engine::take_back).
    ///
    /// # Panics
    /// Some commits are not decided yet.
    pub fn lead(&self) {
        self.parts().sequence.lead();
    }

    /// Whether this store's own commits may change databases 1 to 15. They may until this says otherwise. A refused commit
    /// gets [`OlderMember`](kvd_types::Error::OlderMember).
    pub fn allow_databases(&self, is_allowed: bool) {
        self.parts().in_use.allow_others(is_allowed);
    }

    /// Makes history record at least `wall_ms` for this store's own commits. The expiry clock of an idle cluster stands still,
    /// so the store's time alone would date a write too early.
    pub fn set_history_time(&self, wall_ms: u64) {
        self.parts().history_time_ms.store(wall_ms, Ordering::Relaxed); // no partner: it publishes no other data
    }

    /// Whether commits are another store's.
    pub fn follows(&self) -> bool {
        self.parts().sequence.follows()
    }

    /// The newest commit, seen by readers or not.
    pub fn last(&self) -> Revision {
        self.parts().sequence.last()
    }

    /// These commits are decided: readers see them, then watches do. They are what the newest [`seal`](Engine::seal) has given,
    /// all of it.
    pub fn show(&self, decided: Vec<Batch>) {
        let store = self.parts();
        let Some(newest) = decided.last().map(|batch| batch.revision) else { return };
        store.sequence.make_visible(newest);
        store.sequence.note_unqueued(decided.iter().map(Batch::memory_bytes).sum());
        store.changes.add(decided.into_iter().map(|batch| (batch.revision, batch.encoded)).collect());
        store.waiting.wake(&store.sequence, Halt::None);
    }

    /// How long a snapshot becomes, about.
    pub fn snapshot_bytes(&self) -> u64 {
        self.parts().snapshot_bytes()
    }

    /// How far the log is on disk, and how many bytes it has got since the last time: for figures, and for when a snapshot is
    /// due.
    pub fn note_appended(&self, bytes: u64, durable: Revision) {
        self.journal().note_appended(bytes, durable);
    }
}
