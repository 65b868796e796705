//! Which request waits for which, in one partition. A *hold* has its keys alone. *Plain* requests, those of one partition, share
//! theirs: the store orders them.
//!
//! | rule | so that |
//! |---|---|
//! | a request waits for holds, and a hold for plain requests that run | no request sees or changes half of a write |
//! | it also waits for older requests that wait | the oldest write gets its turn |
//! | a hold that would wait for an older hold is refused, unless its write has nothing yet | waits form no circle |

use std::collections::BTreeMap;

use tokio::sync::oneshot::{Receiver, Sender, channel};

use crate::age::{Age, Ages};
use crate::footprint::Footprint;
use crate::message::Name;
use crate::planted::{self, Bug};

/// A request has its turn when its receiver gets a message. It is refused when the sender is dropped.
#[derive(Default)]
pub(crate) struct Locks {
    /// Plain requests, by their numbers.
    running: BTreeMap<u64, Footprint>,
    waiting: Vec<Plain>,
    numbers: u64,
    /// The oldest first.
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
        /// Its write holds nothing, so it can be in no circle.
        is_first: bool,
    },
    Held,
    /// Its write is decided, and waits for no lock any more.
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
    /// A plain request comes. Returns its number, and its turn if it must wait. The footprint is sorted.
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

    /// A plain request ends, or gives up.
    pub(crate) fn leave(&mut self, number: u64) {
        if self.running.remove(&number).is_none() {
            self.waiting.retain(|plain| plain.number != number);
        }
        if self.holds.iter().any(|hold| matches!(hold.stage, Stage::Queued { .. })) {
            self.settle();
        }
    }

    /// A hold is asked for. Returns its turn.
    pub(crate) fn ask(&mut self, name: Name, age: Age, footprint: Footprint, is_first: bool) -> Receiver<()> {
        let (turn, awaited) = channel();
        self.insert(Hold { name, age, footprint, stage: Stage::Queued { turn, is_first } });
        self.settle();
        awaited
    }

    /// A hold that an earlier leader has granted.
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

    /// From now on younger holds may wait for this one.
    pub(crate) fn set_ending(&mut self, name: Name) {
        let held = self.holds.iter_mut().filter(|hold| hold.name == name && matches!(hold.stage, Stage::Held));
        held.for_each(|hold| hold.stage = Stage::Ending);
    }

    /// Ends a hold, or the wait for it.
    pub(crate) fn remove(&mut self, name: Name) {
        self.holds.retain(|hold| hold.name != name);
        self.settle();
    }

    /// Refuses all that wait.
    pub(crate) fn refuse_all(&mut self) {
        self.waiting.clear();
        self.holds.retain(|hold| !matches!(hold.stage, Stage::Queued { .. }));
    }

    /// Gives every request its turn that can have it. A receiver that is gone leaves by itself.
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

    /// Grants a queued hold if it can. Returns false if the hold must be refused.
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
