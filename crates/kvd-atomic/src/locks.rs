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
use crate::footprint::LockSet;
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
    footprint: LockSet,
    turn: Sender<()>,
}

struct PreparedLock {
    name: AttemptId,
    age: Timestamp,
    footprint: LockSet,
    stage: Stage,
}

enum Stage {
    Queued {
        turn: Sender<()>,
        /// Whether this is the write's first lock, in which case waiting cannot cause a deadlock.
        is_first: bool,
    },
    Held,
    /// The write is decided and will not wait for any more locks.
    Ending,
}

impl PreparedLock {
    fn blocks(&self, age: Timestamp, footprint: &LockSet) -> bool {
        let is_ahead = !matches!(self.stage, Stage::Queued { .. }) || self.age < age && !failpoint!(QueueOvertaken);
        is_ahead && self.footprint.overlaps(footprint)
    }
}

impl WaitingRequest {
    fn blocks(&self, hold: &PreparedLock) -> bool {
        let is_ahead = self.age < hold.age && !failpoint!(QueueOvertaken) || failpoint!(WaiterBlocksAll);
        is_ahead && self.footprint.overlaps(&hold.footprint)
    }
}

impl LockTable {
    /// Registers a single-partition request. Returns its number and, if it must wait, a receiver to wait on.
    /// `footprint` must be sorted.
    pub(crate) fn enter(&mut self, footprint: LockSet, ages: &LamportClock) -> (u64, Option<Receiver<()>>) {
        self.numbers += 1;
        let number = self.numbers;
        if !self.holds.iter().any(|hold| hold.footprint.overlaps(&footprint)) {
            self.running.insert(number, footprint);
            return (number, None);
        }
        let (turn, awaited) = channel();
        self.waiting.push(WaitingRequest { number, age: ages.next(), footprint, turn });
        self.grant_waiters();
        (number, Some(awaited))
    }

    /// Removes a single-partition request that has finished or was cancelled.
    pub(crate) fn leave(&mut self, number: u64) {
        if self.running.remove(&number).is_none() {
            self.waiting.retain(|plain| plain.number != number);
        }
        if self.holds.iter().any(|hold| matches!(hold.stage, Stage::Queued { .. })) {
            self.grant_waiters();
        }
    }

    /// Requests a prepared lock, and returns a receiver that completes when it is granted.
    pub(crate) fn request(
        &mut self,
        name: AttemptId,
        age: Timestamp,
        footprint: LockSet,
        is_first: bool,
    ) -> Receiver<()> {
        let (turn, awaited) = channel();
        self.insert(PreparedLock { name, age, footprint, stage: Stage::Queued { turn, is_first } });
        self.grant_waiters();
        awaited
    }

    /// Restores a prepared lock that a previous leader granted.
    pub(crate) fn inherit(&mut self, name: AttemptId, age: Timestamp, footprint: LockSet) {
        self.insert(PreparedLock { name, age, footprint, stage: Stage::Held });
    }

    fn insert(&mut self, hold: PreparedLock) {
        self.summary.add(&hold.footprint);
        let at = self.holds.partition_point(|other| other.age <= hold.age);
        self.holds.insert(at, PreparedLock { footprint: hold.footprint.sorted(), ..hold });
    }

    pub(crate) fn has(&self, name: AttemptId) -> bool {
        self.holds.iter().any(|hold| hold.name == name)
    }

    /// Marks a lock's write as decided, which allows younger lock requests to wait for it.
    pub(crate) fn set_ending(&mut self, name: AttemptId) {
        let held = self.holds.iter_mut().filter(|hold| hold.name == name && matches!(hold.stage, Stage::Held));
        held.for_each(|hold| hold.stage = Stage::Ending);
    }

    /// Releases a prepared lock, or cancels the request for it.
    pub(crate) fn remove(&mut self, name: AttemptId) {
        self.remove_if(|hold| hold.name == name);
        self.grant_waiters();
    }

    /// Rejects all waiting requests.
    pub(crate) fn refuse_all(&mut self) {
        self.waiting.clear();
        self.remove_if(|hold| matches!(hold.stage, Stage::Queued { .. }));
    }

    fn remove_if(&mut self, is_meant: impl Fn(&PreparedLock) -> bool) {
        self.holds.extract_if(.., |hold| is_meant(hold)).for_each(|hold| self.summary.remove(&hold.footprint));
    }

    /// Grants every request that is no longer blocked. Failed sends are ignored, because a cancelled waiter removes its
    /// own entry.
    fn grant_waiters(&mut self) {
        loop {
            let is_free =
                |plain: &mut WaitingRequest| !self.holds.iter().any(|hold| hold.blocks(plain.age, &plain.footprint));
            for WaitingRequest { number, footprint, turn, .. } in self.waiting.extract_if(.., is_free) {
                self.running.insert(number, footprint);
                let _ = turn.send(());
            }
            let Some(refused) = (0..self.holds.len()).find(|at| !self.advance(*at)) else { return };
            self.summary.remove(&self.holds.remove(refused).footprint);
        }
    }

    /// Grants a queued lock if possible. Returns false if the request must be rejected to prevent a deadlock.
    fn advance(&mut self, at: usize) -> bool {
        let own = &self.holds[at];
        let Stage::Queued { is_first, .. } = own.stage else { return true };
        let ahead = || self.waiting.iter().filter(|plain| plain.blocks(own));
        if self.holds.iter().any(|hold| hold.blocks(own.age, &own.footprint))
            || ahead().next().is_some()
            || self.running.values().any(|footprint| footprint.overlaps(&own.footprint))
        {
            let mut older = self.holds.iter().filter(|hold| hold.age < own.age && !matches!(hold.stage, Stage::Ending));
            let is_awaited = |hold: &PreparedLock| {
                hold.blocks(own.age, &own.footprint)
                    || ahead().any(|plain| plain.age < own.age && hold.blocks(plain.age, &plain.footprint))
            };
            return is_first || !older.any(is_awaited);
        }
        if let Stage::Queued { turn, .. } = std::mem::replace(&mut self.holds[at].stage, Stage::Held) {
            let _ = turn.send(());
        }
        true
    }
}
