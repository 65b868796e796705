//! Applies committed Raft entries to the store, and switches the store between leader and follower mode. A switch
//! always happens between two log entries.
//!
//! A leader executes writes first and replicates them afterwards in batches. A follower applies the writes from the
//! log.
//!
//! A **leadership** starts with a dedicated entry, whose index is the leadership ID. Every member ignores a batch from
//! an earlier leadership period. A batch from the current leadership period that does not start at the next revision
//! proves that this member's store differs from the leader's, and halts the member.
//!
//! | Entry | On the leader | On a follower |
//! |---|---|---|
//! | starts a leadership period | uncommitted writes are discarded | |
//! | batch of the current leadership period | its writes, already executed, become visible | its writes are applied |

mod proposals;

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use kvd_engine::{Batch, Engine, NotApplied, Worker};
use kvd_failpoints::failpoint;
use kvd_journal::SharedState;
use kvd_types::collections::{Edit, decode};
use kvd_types::{Effect, Kind, Now, Revision};
use minicbor::bytes::ByteVec;
use openraft::EntryPayload;
use tokio::sync::watch;
use tracing::{Span, error, info};

pub(crate) use self::proposals::BYTES_IN_FLIGHT_MAX;
use self::proposals::SealedGroup;
use crate::clock::peer_clocks::Clocks;
use crate::clock::timekeeper::Timekeeper;
use crate::leases::Leases;
use crate::protocol::control::{
    ClusterMetadata, ControlEntry, LeadershipStart, LogPosition, Members, OLDEST_PEER, RaftBatch, apply_mark,
};
use crate::protocol::divergence::check_opening;
use crate::protocol::halt::Halt;
use crate::protocol::layout::Layout;
use crate::protocol::libraries;
use crate::protocol::replicated::{ReplicatedEntries, access_mode_in};
use crate::protocol::types::{Entry, Outcome, Proposal};
use crate::raft::checksums::Checksums;
use crate::runtime::offload::offload;

/// Removing this many members of a collection can take long enough to delay the runtime's other tasks.
const MANY_MEMBERS: usize = 4_096;

/// A period during which this member is the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    /// The leadership ID, which is the index of the log entry that started the leadership.
    pub(crate) number: u64,
    /// The term in which this member was elected.
    pub(crate) term: u64,
    pub(crate) began: Instant,
}

/// The last applied log entry whose commits are visible to readers, and the revision of those commits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VisibleState {
    pub(crate) at: LogPosition,
    pub(crate) revision: u64,
}

/// Applies the Raft log to the store and tracks this member's leadership.
pub(crate) struct LogApplier {
    engine: Engine,
    pub(crate) time: Timekeeper,
    pub(crate) checksums: Checksums,
    pub(crate) leases: Leases,
    state: Mutex<State>,
    /// Notified when an entry is applied or leadership ends. Used with the `state` mutex.
    progress: Condvar,
    /// This member's current leadership period, or `None` on a follower.
    leadership: watch::Sender<Option<Leadership>>,
    /// Counts the changes of `leadership` and `members`.
    generation: AtomicU64,
    /// Set at shutdown, while `state` is locked. Tasks read it without the lock, which a slow entry can hold for seconds.
    is_ending: AtomicBool,
    visible: watch::Sender<VisibleState>,
    members: watch::Sender<Arc<Members>>,
    layout: watch::Sender<Option<Arc<Layout>>>,
    /// A copy of the replicated entries, which can be read while a slow entry holds the lock.
    pub(crate) entries: watch::Sender<ReplicatedEntries>,
    /// The highest feature level in the applied entries.
    pub(crate) levels: watch::Sender<u32>,
    on_entries: OnEntries,
    /// Counts unfinished leader operations: each [`LeadershipGuard`](crate::LeadershipGuard) holds a clone.
    pub(crate) unfinished: Arc<()>,
    /// The tracing span that adds the partition to log lines.
    pub(crate) span: Span,
}

/// A callback that receives all replicated entries at startup and after each change.
pub type OnEntries = Box<dyn Fn(&ReplicatedEntries) + Send + Sync>;

struct State {
    worker: Worker,
    /// The index of the last applied entry. `revision` is the last commit up to that entry.
    index: u64,
    revision: u64,
    /// The index of the last entry whose commits were ignored, or 0.
    last_ignored: u64,
    metadata: ClusterMetadata,
    /// The random number that identifies the entry with which this member proposed to start its leadership.
    awaited: Option<u64>,
    /// Set while this member is the leader.
    leader: Option<LeaderState>,
    /// The number of threads that wait on `progress`. If it is 0, the system call to notify them is skipped.
    waiting: usize,
}

/// State that exists only on the leader.
struct LeaderState {
    leadership_id: u64,
    /// The commits that are being replicated, oldest first.
    in_flight: VecDeque<SealedGroup>,
    /// The time in the last proposed entry.
    proposed_ms: u64,
}

impl LogApplier {
    pub(crate) fn new(
        engine: Engine,
        clocks: Arc<Clocks>,
        at: Revision,
        shared: &SharedState,
        metadata: ClusterMetadata,
        on_entries: OnEntries,
    ) -> LogApplier {
        on_entries(&metadata.entries);
        engine.set_read_only(access_mode_in(&metadata.entries));
        if let Some(opening) = metadata.opening {
            engine.begin_timeline(shared.revision, opening.random as u32);
        }

        let levels = watch::Sender::new(metadata.level);
        let worker = engine.worker();
        let revision = shared.revision.0;
        let visible = VisibleState { at: LogPosition { term: metadata.term, index: at.0 }, revision };
        let visible = watch::Sender::new(visible);
        let members = watch::Sender::new(Arc::new(metadata.members.clone()));
        let layout = watch::Sender::new(metadata.layout.clone().map(Arc::new));
        let entries = watch::Sender::new(metadata.entries.clone());
        let time = Timekeeper::new(engine.clone(), clocks, members.subscribe(), (metadata.now_ms, metadata.until_ms));

        let state =
            State { worker, index: at.0, revision, last_ignored: 0, metadata, awaited: None, leader: None, waiting: 0 };
        let state = Mutex::new(state);
        let leadership = watch::Sender::new(None);
        let leases = Leases::default();
        leases.marks.note_applied(at.0);
        LogApplier {
            engine,
            time,
            checksums: Checksums::default(),
            leases,
            state,
            progress: Condvar::new(),
            leadership,
            generation: AtomicU64::new(0),
            is_ending: AtomicBool::new(false),
            visible,
            members,
            layout,
            entries,
            levels,
            on_entries,
            unfinished: Arc::default(),
            span: Span::current(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        match self.state.try_lock() {
            Ok(state) => state,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            // Slow work can hold the lock, and this thread may be the only one that sends heartbeats.
            Err(TryLockError::WouldBlock) => offload(|| self.state.lock().unwrap_or_else(PoisonError::into_inner)),
        }
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied(&self) -> u64 {
        self.state().index
    }

    /// Returns the index of the last entry whose commits were ignored because a deposed leader made them, or 0.
    pub(crate) fn last_ignored(&self) -> u64 {
        self.state().last_ignored
    }

    /// Returns the feature level that all members support.
    pub(crate) fn level(&self) -> u32 {
        self.stored_level().max(OLDEST_PEER.level)
    }

    /// Returns the highest feature level in the applied entries.
    pub(crate) fn stored_level(&self) -> u32 {
        *self.levels.borrow()
    }

    /// Returns whether the store has commits that readers cannot see yet.
    pub(crate) fn has_invisible_commits(&self) -> bool {
        self.engine.last() > self.engine.revision()
    }

    pub(crate) fn voters_count(&self) -> usize {
        self.members.borrow().voters_count()
    }

    /// Returns the index of the last applied entry and the cluster metadata at that index.
    pub(crate) fn metadata(&self) -> (u64, ClusterMetadata) {
        let state = self.state();
        (state.index, state.metadata.clone())
    }

    /// Applies the next committed entry. An error means that the store cannot continue, for example because it has
    /// diverged.
    pub(crate) fn apply(&self, entry: &Entry) -> io::Result<Outcome> {
        let mut state = self.state();
        let at = LogPosition::from(&entry.log_id);
        let outcome = match &entry.payload {
            EntryPayload::Blank => Outcome::Done,
            EntryPayload::Membership(membership) => {
                state.metadata.members = Members::from(membership);
                state.metadata.members_at = Some(at);
                self.members.send_replace(Arc::new(state.metadata.members.clone()));
                self.next_generation();
                self.change_layout(&mut state.metadata, |_| {});
                Outcome::Done
            }
            EntryPayload::Normal(proposal) => match ControlEntry::of(&proposal.encoded)? {
                ControlEntry::StartLeadership(awaited, previous) => {
                    check_opening(state.metadata.opening, previous).map_err(io::Error::other)?;
                    self.begin_leadership(&mut state, at, awaited)?
                }
                ControlEntry::Round(batch) => self.apply_batch(&mut state, batch, &[], proposal)?,
                ControlEntry::MarkedBatch(batch, marks) => self.apply_batch(&mut state, batch, &marks, proposal)?,
                ControlEntry::AllocateId => Outcome::Done,
                ControlEntry::Checkpoint => {
                    self.checksums.start(&self.engine, at.index, state.revision);
                    Outcome::Done
                }
                ControlEntry::Placement(placement) => {
                    self.change_layout(&mut state.metadata, |layout| layout.placement = placement)
                }
                ControlEntry::Leaves(id) => {
                    self.change_layout(&mut state.metadata, |layout| layout.leaving.extend([id]))
                }
                ControlEntry::ChangeEntries(changes) => {
                    libraries::apply_changes(&mut state.metadata.entries, changes);
                    self.entries.send_replace(state.metadata.entries.clone());
                    self.engine.set_read_only(access_mode_in(&state.metadata.entries));
                    offload(|| (self.on_entries)(&state.metadata.entries));
                    Outcome::Done
                }
                ControlEntry::Level(level) => {
                    state.metadata.level = state.metadata.level.max(level);
                    self.levels.send_replace(state.metadata.level);
                    info!(parent: &self.span, level, "all members support a new feature level");
                    Outcome::Done
                }
                #[cfg(feature = "next")]
                ControlEntry::MadeUp => {
                    info!("applied a test entry of the next version");
                    Outcome::Done
                }
                ControlEntry::Blank | ControlEntry::Members(_) => {
                    return Err(io::Error::other(
                        "the entry's payload does not match \
                     its type",
                    ));
                }
            },
        };

        let last_index = std::mem::replace(&mut state.index, at.index);
        state.metadata.enter_term(at.term, last_index);
        self.publish_visible(&state);

        if state.waiting > 0 {
            self.progress.notify_all();
        }
        Ok(outcome)
    }

    /// Publishes the last applied entry, unless it is in the middle of a batch that the leader has split. The leader's readers
    /// see such a batch only with its last entry, and followers must not see a part of it earlier.
    fn publish_visible(&self, state: &State) {
        if self.engine.revision().0 >= state.revision {
            let at = LogPosition { term: state.metadata.term, index: state.index };
            self.leases.marks.note_applied(at.index);
            self.visible.send_replace(VisibleState { at, revision: state.revision });
        }
    }

    fn change_layout(&self, metadata: &mut ClusterMetadata, change: impl FnOnce(&mut Layout)) -> Outcome {
        let Some(layout) = &mut metadata.layout else { return Outcome::Void };
        change(layout);
        layout.leaving.retain(|id| metadata.members.peer(*id).is_some());
        self.layout.send_replace(Some(Arc::new(layout.clone())));
        Outcome::Done
    }

    /// Returns the desired replica placement, or `None` if the cluster has no partitions.
    pub(crate) fn layout(&self) -> Option<Arc<Layout>> {
        self.layout.borrow().clone()
    }

    fn begin_leadership(&self, state: &mut State, at: LogPosition, awaited: u64) -> io::Result<Outcome> {
        self.end_leadership(state)?;

        let leadership_id = at.index;
        state.metadata.leadership_id = leadership_id;
        state.metadata.opening = Some(LeadershipStart { index: leadership_id, random: awaited });
        self.engine.begin_timeline(Revision(state.revision), awaited as u32);

        // The previous leader's last time grant may not have expired yet. In that case the proposer waits and retries.
        if state.awaited.take_if(|random| *random == awaited).is_some() && !self.is_ending() && self.time.may_lead() {
            self.time.lead();
            state.leader = Some(LeaderState { leadership_id, in_flight: VecDeque::new(), proposed_ms: 0 });
            self.engine.become_leader();
            self.set_leadership(Some(Leadership { number: leadership_id, term: at.term, began: Instant::now() }));
            info!(parent: &self.span, leadership = leadership_id, revision = state.revision, "this member is now the leader");
        }
        Ok(Outcome::Done)
    }

    fn apply_batch(
        &self,
        state: &mut State,
        batch: RaftBatch,
        marks: &[ByteVec],
        proposal: &Proposal,
    ) -> io::Result<Outcome> {
        // A deposed leader's batch may arrive after its successor's first entry.
        if batch.leadership_id < state.metadata.leadership_id {
            state.last_ignored = state.index + 1;
            return Ok(Outcome::Void);
        }

        if batch.leadership_id != state.metadata.leadership_id || batch.first != state.revision + 1 {
            let revision = state.revision;
            let leader_revision = batch.first - 1;
            return Err(Halt::diverged(format!(
                "it is at revision {revision}, but the leader was at revision {leader_revision} at the same position in the log"
            )));
        }

        marks.iter().try_for_each(|mark| apply_mark(&mut state.metadata.records, mark))?;
        if let Some(leader) = state.leader.as_mut().filter(|leader| leader.leadership_id == batch.leadership_id) {
            if let Some(group) = leader.in_flight.pop_front_if(|group| group.last == batch.last) {
                self.engine.publish_committed(group.commits);
            }
        } else {
            // The batch is not from a leadership period that this member currently holds, so apply its commits.
            self.end_leadership(state)?;
            let commits = proposal.encoded.commits();
            // A leader that keeps no history writes no commit timestamps. Fall back to the batch's time, which is the same on
            // every member.
            let mut apply = || self.engine.apply_all(&mut state.worker, &commits, batch.now_ms);
            let is_slow = self.engine.is_throttled() || commits.iter().flat_map(|commit| &commit.effects).any(is_slow);
            let applied = if is_slow { offload(apply) } else { apply() };
            applied.map_err(|(revision, error)| diverged(revision, &error))?;

            // Advance the clock only after applying, so that readers see the time and the data change together.
            self.engine.tick_to(Now::at(batch.now_ms));
            self.engine.publish_committed(self.engine.seal().1);
            self.engine.limit_follower_memory(&mut state.worker, |work| offload(work));
        }

        state.revision = batch.last;
        state.metadata.now_ms = batch.now_ms;
        state.metadata.until_ms = batch.until_ms;
        self.time.applied(batch.now_ms, batch.until_ms);
        Ok(Outcome::Done)
    }

    /// Ends this member's leadership, if any, and rolls the store back to the committed state.
    fn end_leadership(&self, state: &mut State) -> io::Result<()> {
        let Some(leader) = state.leader.take() else { return Ok(()) };
        self.set_leadership(None);
        self.time.follow();
        failpoint!(UncommittedKept, return Ok(()));

        offload(|| self.discard_uncommitted(state, leader))
    }

    fn discard_uncommitted(&self, state: &mut State, leader: LeaderState) -> io::Result<()> {
        let groups = if failpoint!(LaterBatchesKept) { 1 } else { leader.in_flight.len() };
        let sealed: Vec<Batch> = leader.in_flight.into_iter().take(groups).flat_map(|group| group.commits).collect();
        self.engine.discard_uncommitted(&mut state.worker, &sealed);

        // If a batch was split into several entries, some may be committed but not yet visible. Apply those again.
        for batch in sealed.iter().take_while(|batch| batch.revision.0 <= state.revision) {
            let time_ms = batch.encoded().time_ms();
            let applied = self.engine.apply_at(&mut state.worker, batch.revision, time_ms, &batch.effects());
            applied.map_err(|error| diverged(batch.revision, &error))?;
        }

        self.engine.publish_committed(self.engine.seal().1);
        self.publish_visible(state);

        let leadership = leader.leadership_id;
        let revision = state.revision;
        info!(parent: &self.span, leadership, revision, "this member is no longer the leader");
        Ok(())
    }

    /// Returns the control entry that starts a leadership period, and remembers its random number to recognize the entry
    /// later.
    pub(crate) fn prepare_leadership(&self, awaited: u64) -> ControlEntry {
        let mut state = self.state();
        state.awaited = Some(awaited);
        ControlEntry::StartLeadership(awaited, state.metadata.opening)
    }

    /// Returns this member's current leadership period, or `None` on a follower.
    pub(crate) fn current_leadership(&self) -> Option<Leadership> {
        *self.leadership.borrow()
    }

    fn set_leadership(&self, leadership: Option<Leadership>) {
        self.leadership.send_replace(leadership);
        self.next_generation();
    }

    fn next_generation(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst); // SeqCst: pairs with the load in `generation`
    }

    /// Returns a number that changes after the leadership or the membership has changed, and before the store does.
    #[inline]
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst) // SeqCst: pairs with the increment in `next_generation`
    }

    /// Subscribes to changes of this member's leadership.
    pub(crate) fn watch_leadership(&self) -> watch::Receiver<Option<Leadership>> {
        self.leadership.subscribe()
    }

    /// Waits until `revision` is visible to readers on this member.
    pub(crate) async fn wait_visible(&self, revision: Revision) {
        // Cannot fail, because `self` holds the sender.
        let _ = self.visible.subscribe().wait_for(|visible| visible.revision >= revision.0).await;
    }

    /// Waits up to `within` for the entry at `index` to be applied.
    pub(crate) async fn wait_applied(&self, index: u64, within: Duration) {
        let _ = tokio::time::timeout(within, self.visible().wait_for(|visible| visible.at.index >= index)).await;
    }

    pub(crate) fn last_applied(&self) -> LogPosition {
        self.visible.borrow().at
    }

    /// Subscribes to changes of the last applied entry and the visible revision.
    pub(crate) fn visible(&self) -> watch::Receiver<VisibleState> {
        self.visible.subscribe()
    }

    /// Returns the membership as of the last applied entry.
    pub(crate) fn members(&self) -> Arc<Members> {
        Arc::clone(&self.members.borrow())
    }

    /// Steps down as leader, for example after losing the quorum.
    pub(crate) fn step_down(&self) {
        let mut state = self.state();
        state.awaited = None;
        if let Err(error) = self.end_leadership(&mut state) {
            error!(parent: &self.span, "{error}");
        }
        drop(state);
        self.progress.notify_all();
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.is_ending.load(Ordering::SeqCst) // SeqCst: pairs with the store in `shutdown`
    }

    /// Shuts the applier down and wakes all waiters.
    pub(crate) fn shutdown(&self) {
        let state = self.state();
        self.is_ending.store(true, Ordering::SeqCst); // SeqCst: pairs with the load in `is_ending`
        drop(state);

        self.checksums.end();
        self.step_down();
        // Wake the tasks that wait for a leadership change.
        self.set_leadership(None);
    }

    /// Waits until `commit` is committed, and returns the applied index and the shared state for a snapshot. Unlike
    /// [`kvd_engine::ReplicatedLog::wait_committed`], it does not wait for the local fsync.
    pub(crate) fn decided(&self, commit: Revision) -> Option<(Revision, SharedState)> {
        let mut state = self.state();
        while state.revision < commit.0 {
            // On a follower no writes are in flight, so do not wait for a commit that the store lacks.
            if self.is_ending() || state.leader.is_none() && self.engine.last() < commit {
                return None;
            }
            state.waiting += 1;
            state = self.progress.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.waiting -= 1;
        }

        let shared = SharedState { revision: Revision(state.revision), note: state.metadata.to_bytes() };
        Some((Revision(state.index), shared))
    }
}

/// Returns whether an effect can take long to apply although it is small. A member may have only one thread for its heartbeats.
fn is_slow(effect: &Effect<'_>) -> bool {
    let is_large_cut = |edit| matches!(edit, Ok(Edit::Cut { count, .. }) if count >= MANY_MEMBERS);
    match effect {
        // The patch may have to split a large string into pages, or to pad it with zeros.
        Effect::Patch { kind: Kind::PagedString, .. } => true,
        Effect::Patch { edits, .. } => decode(edits).any(is_large_cut),
        Effect::Put { .. } | Effect::Delta { .. } | Effect::Delete { .. } | Effect::Clear(_) => false,
    }
}

fn diverged(revision: Revision, error: &NotApplied) -> io::Error {
    let reason = format!("commit {revision} of the log cannot be applied: {error}");
    // The other errors also occur in a store that is closing, and a restart fixes them.
    if *error == NotApplied::Diverged { Halt::diverged(reason) } else { io::Error::other(reason) }
}

#[cfg(test)]
mod tests {
    use kvd_engine::Config;
    use kvd_journal::LogEntry;
    use kvd_types::Key;

    use super::*;
    use crate::protocol::entry::from_log;

    #[test]
    fn small_patches_with_much_work_count_as_slow() {
        for (kind, edit, expected) in [
            (Kind::PagedString, Edit::Write { offset: 0, bytes: b"1" }, true),
            (Kind::SortedSet, Edit::Cut { rank: 0, count: MANY_MEMBERS }, true),
            (Kind::SortedSet, Edit::Cut { rank: 0, count: MANY_MEMBERS - 1 }, false),
            (Kind::List, Edit::Insert { rank: 0, value: b"1" }, false),
        ] {
            let mut edits = Vec::new();
            edit.encode(&mut edits);
            let patch = Effect::Patch { key: Key::empty(), kind, base: None, edits: edits.into(), expires_at_ms: None };
            assert_eq!(is_slow(&patch), expected, "{edit:?}");
        }
    }

    #[test]
    fn replicated_entries_are_readable_while_an_entry_holds_the_lock() {
        let metadata = ClusterMetadata::default();
        let shared = SharedState { revision: Revision(0), note: metadata.to_bytes() };
        let engine = Engine::open(Config::default());
        let applier = LogApplier::new(engine, Arc::default(), Revision(0), &shared, metadata, Box::new(|_| {}));

        let change =
            ControlEntry::ChangeEntries(ReplicatedEntries::from([("zone:a".to_owned(), Some("#east".to_owned()))]));
        let entry = LogEntry { index: Revision(1), term: 1, encoded: change.entry([]) };
        applier.apply(&from_log(entry).unwrap()).unwrap();

        let _lock = applier.state();
        assert_eq!(applier.entries.borrow()["zone:a"].as_deref(), Some("#east"));
    }
}
