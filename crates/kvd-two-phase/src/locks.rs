//! The lock table of one partition, with wait-die deadlock prevention.
//!
//! A prepared lock (`PreparedLock`) is exclusive. Single-partition requests (`WaitingRequest`) share their keys,
//! because the store orders them.
//!
//! - Every request waits for prepared locks, and a prepared lock waits for running single-partition requests. No
//!   request can therefore see or modify a partly applied write.
//! - A request also waits for older queued requests, so the oldest write never starves.
//! - A lock request that would wait for an older lock is rejected, unless its write holds no locks yet. This prevents
//!   deadlocks.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvd_failpoints::failpoint;
use tokio::sync::oneshot::{Receiver, Sender, channel};

use crate::age::{LamportClock, Timestamp};
use crate::lock_set::LockSet;
use crate::lock_summary::LockSummary;
use crate::message::AttemptId;

/// The lock table. It grants a request by sending on the request's channel, and rejects it by dropping the sender.
#[derive(Default)]
pub(crate) struct LockTable {
    /// Running single-partition requests, by request number.
    running: BTreeMap<u64, LockSet>,
    waiting: Vec<WaitingRequest>,
    numbers: u64,
    /// Granted and queued prepared locks, oldest first.
    holds: Vec<PreparedLock>,
    /// Counts the keys of `holds`.
    pub(crate) summary: Arc<LockSummary>,
}

struct WaitingRequest {
    number: u64,
    age: Timestamp,
    lock_set: LockSet,
    sender: Sender<()>,
}

struct PreparedLock {
    id: AttemptId,
    age: Timestamp,
    lock_set: LockSet,
    stage: Stage,
}

enum Stage {
    Queued {
        sender: Sender<()>,
        /// Whether this is the write's first lock, in which case waiting cannot cause a deadlock.
        is_first: bool,
    },
    Held,
    /// The write is decided and will not wait for any more locks.
    Ending,
}

impl PreparedLock {
    fn blocks(&self, age: Timestamp, lock_set: &LockSet) -> bool {
        let is_ahead = !matches!(self.stage, Stage::Queued { .. }) || self.age < age && !failpoint!(QueueOvertaken);
        is_ahead && self.lock_set.overlaps(lock_set)
    }
}

impl WaitingRequest {
    fn blocks(&self, hold: &PreparedLock) -> bool {
        let is_ahead = self.age < hold.age && !failpoint!(QueueOvertaken) || failpoint!(WaiterBlocksAll);
        is_ahead && self.lock_set.overlaps(&hold.lock_set)
    }
}

impl LockTable {
    /// Registers a single-partition request. Returns its number and, if it must wait, a receiver to wait on.
    /// `lock_set` must be sorted.
    pub(crate) fn enter(&mut self, lock_set: LockSet, clock: &LamportClock) -> (u64, Option<Receiver<()>>) {
        self.numbers += 1;
        let number = self.numbers;
        if !self.holds.iter().any(|hold| hold.lock_set.overlaps(&lock_set)) {
            self.running.insert(number, lock_set);
            return (number, None);
        }

        let (sender, granted) = channel();
        self.waiting.push(WaitingRequest { number, age: clock.next(), lock_set, sender });
        self.grant_waiters();
        (number, Some(granted))
    }

    /// Removes a single-partition request that has finished or was cancelled.
    pub(crate) fn leave(&mut self, number: u64) {
        if self.running.remove(&number).is_none() {
            self.waiting.retain(|request| request.number != number);
        }
        if self.holds.iter().any(|hold| matches!(hold.stage, Stage::Queued { .. })) {
            self.grant_waiters();
        }
    }

    /// Requests a prepared lock, and returns a receiver that completes when it is granted.
    pub(crate) fn request(&mut self, id: AttemptId, age: Timestamp, lock_set: LockSet, is_first: bool) -> Receiver<()> {
        let (sender, granted) = channel();
        self.insert(PreparedLock { id, age, lock_set, stage: Stage::Queued { sender, is_first } });
        self.grant_waiters();
        granted
    }

    /// Restores a prepared lock that a previous leader granted.
    pub(crate) fn inherit(&mut self, id: AttemptId, age: Timestamp, lock_set: LockSet) {
        self.insert(PreparedLock { id, age, lock_set, stage: Stage::Held });
    }

    fn insert(&mut self, hold: PreparedLock) {
        self.summary.add(&hold.lock_set);
        let at = self.holds.partition_point(|other| other.age <= hold.age);
        self.holds.insert(at, PreparedLock { lock_set: hold.lock_set.sorted(), ..hold });
    }

    pub(crate) fn has(&self, id: AttemptId) -> bool {
        self.holds.iter().any(|hold| hold.id == id)
    }

    /// Marks a lock's write as decided, which allows younger lock requests to wait for it.
    pub(crate) fn set_ending(&mut self, id: AttemptId) {
        for hold in self.holds.iter_mut().filter(|hold| hold.id == id && matches!(hold.stage, Stage::Held)) {
            hold.stage = Stage::Ending;
        }
    }

    /// Releases a prepared lock, or cancels the request for it.
    pub(crate) fn remove(&mut self, id: AttemptId) {
        self.remove_if(|hold| hold.id == id);
        self.grant_waiters();
    }

    /// Rejects all waiting requests.
    pub(crate) fn refuse_all(&mut self) {
        self.waiting.clear();
        self.remove_if(|hold| matches!(hold.stage, Stage::Queued { .. }));
    }

    fn remove_if(&mut self, should_remove: impl Fn(&PreparedLock) -> bool) {
        for hold in self.holds.extract_if(.., |hold| should_remove(hold)) {
            self.summary.remove(&hold.lock_set);
        }
    }

    /// Grants every request that is no longer blocked. Failed sends are ignored, because a cancelled waiter removes its
    /// own entry.
    fn grant_waiters(&mut self) {
        loop {
            let is_free = |request: &mut WaitingRequest| {
                !self.holds.iter().any(|hold| hold.blocks(request.age, &request.lock_set))
            };
            for WaitingRequest { number, lock_set, sender, .. } in self.waiting.extract_if(.., is_free) {
                self.running.insert(number, lock_set);
                let _ = sender.send(());
            }

            let Some(refused) = (0..self.holds.len()).find(|at| !self.advance(*at)) else { return };
            self.summary.remove(&self.holds.remove(refused).lock_set);
        }
    }

    /// Grants a queued lock if possible. Returns false if the request must be rejected to prevent a deadlock.
    fn advance(&mut self, at: usize) -> bool {
        let lock = &self.holds[at];
        let Stage::Queued { is_first, .. } = lock.stage else { return true };

        let ahead = || self.waiting.iter().filter(|request| request.blocks(lock));
        if self.holds.iter().any(|hold| hold.blocks(lock.age, &lock.lock_set))
            || ahead().next().is_some()
            || self.running.values().any(|lock_set| lock_set.overlaps(&lock.lock_set))
        {
            let mut older =
                self.holds.iter().filter(|hold| hold.age < lock.age && !matches!(hold.stage, Stage::Ending));
            let is_awaited = |hold: &PreparedLock| {
                hold.blocks(lock.age, &lock.lock_set)
                    || ahead().any(|request| request.age < lock.age && hold.blocks(request.age, &request.lock_set))
            };
            return is_first || !older.any(is_awaited);
        }

        if let Stage::Queued { sender, .. } = std::mem::replace(&mut self.holds[at].stage, Stage::Held) {
            let _ = sender.send(());
        }
        true
    }
}
