//! The lock table of one partition, with wait-die deadlock prevention.
//!
//! A prepared lock (`Hold`) is exclusive. Single-partition requests (`Plain`) share their keys, because the store
//! orders them.
//!
//! - Every request waits for prepared locks, and a prepared lock waits for running single-partition requests. No
//!   request can therefore see or modify a partly applied write.
//! - A request also waits for older queued requests, so the oldest write never starves.
//! - A lock request that would wait for an older lock is rejected, unless its write holds no locks yet. This prevents
//!   deadlocks.

use std::collections::BTreeMap;

use tokio::sync::oneshot::{Receiver, Sender, channel};

use crate::age::{Age, Ages};
use crate::footprint::Footprint;
use crate::message::Name;
use crate::planted::{self, Bug};

/// The lock table. It grants a request by sending on the request's channel, and rejects it by dropping the sender.
#[derive(Default)]
pub(crate) struct Locks {
    /// Running single-partition requests, by request number.
    running: BTreeMap<u64, Footprint>,
    waiting: Vec<Plain>,
    numbers: u64,
    /// Granted and queued prepared locks, oldest first.
    holds: Vec<Hold>,
}

struct Plain {
    number: u64,
    age: Age,
    footprint: Footprint,
    turn: Sender<()>,
}

struct Hold {
    name: Name,
    age: Age,
    footprint: Footprint,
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

impl Hold {
    fn blocks(&self, age: Age, footprint: &Footprint) -> bool {
        let is_ahead =
            !matches!(self.stage, Stage::Queued { .. }) || self.age < age && !planted::is(Bug::QueueOvertaken);
        is_ahead && self.footprint.overlaps(footprint)
    }
}

impl Plain {
    fn blocks(&self, hold: &Hold) -> bool {
        let is_ahead = self.age < hold.age && !planted::is(Bug::QueueOvertaken) || planted::is(Bug::WaiterBlocksAll);
        is_ahead && self.footprint.overlaps(&hold.footprint)
    }
}

impl Locks {
    /// Registers a single-partition request. Returns its number and, if it must wait, a receiver to wait on.
    /// `footprint` must be sorted.
    pub(crate) fn enter(&mut self, footprint: Footprint, ages: &Ages) -> (u64, Option<Receiver<()>>) {
        self.numbers += 1;
        let number = self.numbers;
        if !self.holds.iter().any(|hold| hold.footprint.overlaps(&footprint)) {
            self.running.insert(number, footprint);
            return (number, None);
        }
        let (turn, awaited) = channel();
        self.waiting.push(Plain { number, age: ages.next(), footprint, turn });
        self.settle();
        (number, Some(awaited))
    }

    /// Removes a single-partition request that has finished or was cancelled.
    pub(crate) fn leave(&mut self, number: u64) {
        if self.running.remove(&number).is_none() {
            self.waiting.retain(|plain| plain.number != number);
        }
        if self.holds.iter().any(|hold| matches!(hold.stage, Stage::Queued { .. })) {
            self.settle();
        }
    }

    /// Requests a prepared lock, and returns a receiver that completes when it is granted.
    pub(crate) fn ask(&mut self, name: Name, age: Age, footprint: Footprint, is_first: bool) -> Receiver<()> {
        let (turn, awaited) = channel();
        self.insert(Hold { name, age, footprint, stage: Stage::Queued { turn, is_first } });
        self.settle();
        awaited
    }

    /// Restores a prepared lock that a previous leader granted.
    pub(crate) fn inherit(&mut self, name: Name, age: Age, footprint: Footprint) {
        self.insert(Hold { name, age, footprint, stage: Stage::Held });
    }

    fn insert(&mut self, hold: Hold) {
        let at = self.holds.partition_point(|other| other.age <= hold.age);
        self.holds.insert(at, Hold { footprint: hold.footprint.sorted(), ..hold });
    }

    pub(crate) fn has(&self, name: Name) -> bool {
        self.holds.iter().any(|hold| hold.name == name)
    }

    /// Marks a lock's write as decided, which allows younger lock requests to wait for it.
    pub(crate) fn set_ending(&mut self, name: Name) {
        let held = self.holds.iter_mut().filter(|hold| hold.name == name && matches!(hold.stage, Stage::Held));
        held.for_each(|hold| hold.stage = Stage::Ending);
    }

    /// Releases a prepared lock, or cancels the request for it.
    pub(crate) fn remove(&mut self, name: Name) {
        self.holds.retain(|hold| hold.name != name);
        self.settle();
    }

    /// Rejects all waiting requests.
    pub(crate) fn refuse_all(&mut self) {
        self.waiting.clear();
        self.holds.retain(|hold| !matches!(hold.stage, Stage::Queued { .. }));
    }

    /// Grants every request that is no longer blocked. Failed sends are ignored, because a cancelled waiter removes its
    /// own entry.
    fn settle(&mut self) {
        loop {
            let is_free = |plain: &mut Plain| !self.holds.iter().any(|hold| hold.blocks(plain.age, &plain.footprint));
            for Plain { number, footprint, turn, .. } in self.waiting.extract_if(.., is_free) {
                self.running.insert(number, footprint);
                let _ = turn.send(());
            }
            let Some(refused) = (0..self.holds.len()).find(|at| !self.advance(*at)) else { return };
            self.holds.remove(refused);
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
            let is_awaited = |hold: &Hold| {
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
