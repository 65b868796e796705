//! A partition leader's in-memory two-phase commit state: its lock table, its prepared locks, and the attempts and
//! decisions for which it is the primary. Every state transition is atomic and does not wait.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kvd_failpoints::failpoint;
use minicbor::bytes::ByteVec;
use minicbor::decode;
use tokio::sync::oneshot::Receiver;
use tokio::time::Instant;

use crate::age::{LamportClock, Timestamp};
use crate::lock_set::LockSet;
use crate::lock_summary::{LockSummary, Unlocked};
use crate::locks::LockTable;
use crate::message::{AttemptId, Change, PerPartition};
use crate::record::{Record, RecordUpdates};

/// How long a prepared lock is held before the participant asks the primary whether it is still needed.
const ASK_AFTER: Duration = Duration::from_millis(100);

/// How long record deletions wait to join another commit before they are committed separately.
const ERASE_AFTER: Duration = Duration::from_millis(500);

/// The two-phase commit state of one partition during one leadership period. All threads of a node share it.
pub struct ParticipantState {
    pub(crate) partition: u16,
    leadership: u64,
    pub(crate) clock: Arc<LamportClock>,
    summary: Arc<LockSummary>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    locks: LockTable,
    holds: BTreeMap<AttemptId, PreparedLock>,
    attempts: BTreeMap<AttemptId, Attempt>,
    last_attempt_number: u64,
    /// For each committed write, the partitions that have not yet applied it.
    decisions: BTreeMap<AttemptId, PerPartition<Unreleased>>,
    /// Obsolete records to delete in the next commit. It is harmless if a later leader still finds them.
    erased: RecordUpdates,
    /// When pending record deletions were first noticed.
    erased_since: Option<Instant>,
}

struct PreparedLock {
    /// When to ask the primary about this lock next. `None` while a query is in flight.
    asks_at: Option<Instant>,
    is_releasing: bool,
}

struct Attempt {
    lease: Duration,
    /// When the lease expires. `None` while the attempt waits for locks or is committing.
    ends_at: Option<Instant>,
}

struct Unreleased {
    change: Change,
    is_sent: bool,
}

/// The latch of a single-partition request. No cross-partition write can lock its keys until it is dropped.
pub struct LatchGuard {
    participant: Arc<ParticipantState>,
    number: u64,
}

/// Background work that is due: queries, retries and record deletions.
#[derive(Default)]
pub(crate) struct Due {
    pub(crate) asks: Vec<AttemptId>,
    pub(crate) releases: Vec<(AttemptId, u16, Change)>,
    pub(crate) has_erased: bool,
}

impl ParticipantState {
    /// Restores the state from the logged records when leadership starts. Fails if a record was written by a newer
    /// version.
    pub fn new(
        partition: u16,
        leadership: u64,
        clock: &Arc<LamportClock>,
        records: &BTreeMap<ByteVec, ByteVec>,
    ) -> Result<Arc<ParticipantState>, decode::Error> {
        let mut state = State::default();
        for (key, value) in records {
            match minicbor::decode(key)? {
                Record::PreparedLock(id) => {
                    let (age, lock_set): (Timestamp, LockSet) = minicbor::decode(value)?;
                    clock.observe(age.count);
                    state.locks.inherit(id, age, lock_set);
                    state.holds.insert(id, PreparedLock { asks_at: Some(Instant::now()), is_releasing: false });
                }
                Record::Decision(id) => drop(state.decisions.insert(id, unreleased(minicbor::decode(value)?, false))),
            }
        }

        let summary = Arc::clone(&state.locks.summary);
        Ok(Arc::new(ParticipantState {
            partition,
            leadership,
            clock: Arc::clone(clock),
            summary,
            state: Mutex::new(state),
        }))
    }

    /// Returns the leadership ID.
    pub fn leadership(&self) -> u64 {
        self.leadership
    }

    /// Returns whether [`Leader::maintain`](crate::Leader::maintain) has nothing to do.
    pub fn is_idle(&self) -> bool {
        let State { holds, attempts, decisions, erased, .. } = &*self.state();
        holds.is_empty() && attempts.is_empty() && decisions.is_empty() && erased.is_empty()
    }

    /// Rejects all waiting requests after leadership is lost, so that they retry on the new leader.
    pub fn end(&self) {
        self.state().locks.refuse_all();
    }

    /// Waits until a single-partition request may use these keys. Returns `None` if leadership is lost.
    pub async fn latch(self: &Arc<Self>, lock_set: LockSet) -> Option<LatchGuard> {
        let lock_set = lock_set.sorted();
        let (number, granted) = self.state().locks.enter(lock_set, &self.clock);
        let latch = LatchGuard { participant: Arc::clone(self), number };
        if let Some(granted) = granted {
            granted.await.ok()?;
        }
        Some(latch)
    }

    /// Returns a stamp unless one of the keys may have a prepared lock. A read needs no latch if this returns the same stamp
    /// before and after it. This takes no lock and writes no shared memory.
    #[inline]
    pub fn unlocked<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> Option<Unlocked> {
        self.summary.check(keys)
    }

    /// Locks the state. Poisoning is ignored, because the state is consistent between any two steps.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Assigns an ID to a new attempt, and requests its locks on this partition.
    pub(crate) fn begin(&self, age: Timestamp, lock_set: LockSet, lease: Duration) -> (AttemptId, Receiver<()>) {
        let mut state = self.state();
        state.last_attempt_number += 1;
        let number = if failpoint!(NameUsedAgain) { age.count } else { state.last_attempt_number };
        let id = AttemptId { primary: self.partition, leadership: self.leadership, number };
        state.attempts.insert(id, Attempt { lease, ends_at: None });
        (id, state.locks.request(id, age, lock_set, true))
    }

    /// Starts the lease of an attempt that has acquired its locks, or extends an existing lease.
    pub(crate) fn renew(&self, id: AttemptId, is_first: bool) {
        if let Some(attempt) =
            self.state().attempts.get_mut(&id).filter(|attempt| is_first || attempt.ends_at.is_some())
        {
            attempt.ends_at = Some(Instant::now() + attempt.lease);
        }
    }

    /// Returns whether the attempt is still active. If so, stops its lease from expiring, so that only its commit can
    /// end it.
    pub(crate) fn begin_deciding(&self, id: AttemptId) -> bool {
        let mut state = self.state();
        let is_active = state.attempts.get_mut(&id).and_then(|attempt| attempt.ends_at.take()).is_some();
        if is_active {
            state.locks.set_ending(id);
        }
        is_active
    }

    /// Records that the commit decision is logged. The caller must send `Release` to the partitions in `others`.
    pub(crate) fn decided(&self, id: AttemptId, others: PerPartition<Change>) {
        let mut state = self.state();
        state.attempts.remove(&id);
        if !others.contains_key(&self.partition) {
            state.drop_hold(id);
        }
        if !others.is_empty() {
            state.decisions.insert(id, unreleased(others, true));
        }
    }

    /// Records the result of sending a `Release`. A failed release is retried later.
    pub(crate) fn release_ended(&self, id: AttemptId, partition: u16, is_released: bool) {
        let mut state = self.state();
        let Some(parts) = state.decisions.get_mut(&id) else { return };
        if !is_released {
            if let Some(part) = parts.get_mut(&partition) {
                part.is_sent = false;
            }
            return;
        }

        parts.remove(&partition);
        if parts.is_empty() || failpoint!(ForgottenEarly) {
            state.decisions.remove(&id);
            state.erased.extend(Record::Decision(id).erase());
        }
    }

    /// Returns whether `partition` must keep its prepared lock for this attempt.
    pub(crate) fn needs(&self, id: AttemptId, partition: u16) -> bool {
        let state = self.state();
        state.attempts.contains_key(&id) && !failpoint!(DropUnderWay)
            || state.decisions.get(&id).is_some_and(|parts| parts.contains_key(&partition))
    }

    /// Requests a prepared lock. Returns `None` if the attempt already has one.
    pub(crate) fn prepare(&self, id: AttemptId, age: Timestamp, lock_set: LockSet) -> Option<Receiver<()>> {
        let mut state = self.state();
        (!state.locks.has(id)).then(|| state.locks.request(id, age, lock_set, false))
    }

    /// Records that a prepared lock is logged. Returns false if it was dropped in the meantime.
    pub(crate) fn logged(&self, id: AttemptId) -> bool {
        let mut state = self.state();
        let is_held = state.locks.has(id);
        state.holds.insert(id, PreparedLock { asks_at: Some(Instant::now() + ASK_AFTER), is_releasing: false });
        if !is_held {
            state.drop_hold(id);
        }
        is_held
    }

    /// Schedules another query to the primary for a lock that is still held.
    pub(crate) fn ask_again(&self, id: AttemptId) {
        if let Some(hold) = self.state().holds.get_mut(&id) {
            hold.asks_at = Some(Instant::now());
        }
    }

    /// Starts releasing a lock. Returns `Some(false)` if a release is already running, and `None` if the lock does not
    /// exist.
    pub(crate) fn begin_release(&self, id: AttemptId) -> Option<bool> {
        let mut state = self.state();
        let was_releasing = std::mem::replace(&mut state.holds.get_mut(&id)?.is_releasing, true);
        state.locks.set_ending(id);
        Some(!was_releasing)
    }

    /// Finishes a release, and unlocks the keys if its commit succeeded.
    pub(crate) fn end_release(&self, id: AttemptId, is_committed: bool) {
        let mut state = self.state();
        if is_committed {
            state.holds.remove(&id);
            state.locks.remove(id);
        } else if let Some(hold) = state.holds.get_mut(&id) {
            hold.is_releasing = false;
        }
    }

    /// Removes an attempt and its locks from this partition.
    pub(crate) fn drop_attempt(&self, id: AttemptId) {
        let mut state = self.state();
        state.attempts.remove(&id);
        state.drop_hold(id);
    }

    /// Takes the pending record deletions, to include them in the next commit.
    pub(crate) fn take_erased(&self) -> RecordUpdates {
        let mut state = self.state();
        state.erased_since = None;
        std::mem::take(&mut state.erased)
    }

    /// Requeues record deletions after a failed commit.
    pub(crate) fn erase_later(&self, erased: RecordUpdates) {
        self.state().erased.extend(erased);
    }

    /// Aborts attempts whose lease has expired, and returns the work that is due. That work is marked as in flight.
    pub(crate) fn take_due(&self) -> Due {
        let mut state = self.state();
        let now = Instant::now();
        let mut due = Due::default();

        let ended: Vec<_> =
            state.attempts.extract_if(.., |_, attempt| attempt.ends_at.is_some_and(|end| end <= now)).collect();
        for (id, _) in ended {
            state.drop_hold(id);
        }

        for (id, hold) in &mut state.holds {
            due.asks.extend(hold.asks_at.take_if(|at| *at <= now).map(|_| *id));
        }

        for (id, parts) in &mut state.decisions {
            for (partition, part) in parts.iter_mut().filter(|(_, part)| !part.is_sent) {
                part.is_sent = true;
                due.releases.push((*id, *partition, part.change.clone()));
            }
        }

        let has_erased = !state.erased.is_empty() && now - *state.erased_since.get_or_insert(now) >= ERASE_AFTER;
        Due { has_erased, ..due }
    }
}

impl State {
    fn drop_hold(&mut self, id: AttemptId) {
        if self.holds.remove(&id).is_some() {
            self.erased.extend(Record::PreparedLock(id).erase());
        }
        self.locks.remove(id);
    }
}

impl Drop for LatchGuard {
    fn drop(&mut self) {
        self.participant.state().locks.leave(self.number);
    }
}

fn unreleased(changes: PerPartition<Change>, is_sent: bool) -> PerPartition<Unreleased> {
    changes.into_iter().map(|(partition, change)| (partition, Unreleased { change, is_sent })).collect()
}
