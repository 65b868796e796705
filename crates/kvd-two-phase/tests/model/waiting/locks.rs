//! A model of one partition's lock table, which queues, grants or rejects requests. The methods mirror those in
//! `src/locks.rs`.

use super::case::{Bug, Case};
use super::state::{Stage, State};

pub(super) struct Locks<'case> {
    pub(super) case: &'case Case,
    /// The state of all attempts. The methods identify an attempt by its index in this array.
    pub(super) state: &'case mut State,
    pub(super) partition: usize,
}

impl Locks<'_> {
    fn stage(&self, attempt: usize) -> Stage {
        self.state[attempt].stages[self.partition]
    }

    fn is_older(&self, attempt: usize, other: usize) -> bool {
        self.state[attempt].age < self.state[other].age
    }

    fn overlaps(&self, attempt: usize, other: usize) -> bool {
        self.case.requests[attempt / 2].keys[self.partition] & self.case.requests[other / 2].keys[self.partition] != 0
    }

    fn all(&self, stages: &'static [Stage]) -> impl Iterator<Item = usize> + '_ {
        (0..self.state.len()).filter(|attempt| stages.contains(&self.stage(*attempt)))
    }

    fn holds(&self) -> impl Iterator<Item = usize> + '_ {
        self.all(&[Stage::Queued, Stage::Held, Stage::Ending])
    }

    fn hold_blocks(&self, hold: usize, other: usize) -> bool {
        let is_ahead =
            self.stage(hold) != Stage::Queued || self.is_older(hold, other) && self.case.bug != Bug::QueueOvertaken;
        is_ahead && self.overlaps(hold, other)
    }

    fn plain_blocks(&self, plain: usize, hold: usize) -> bool {
        let is_ahead =
            self.is_older(plain, hold) && self.case.bug != Bug::QueueOvertaken || self.case.bug == Bug::WaiterBlocksAll;
        is_ahead && self.overlaps(plain, hold)
    }

    /// Sets an attempt's stage in this partition, then grants or rejects waiting requests.
    pub(super) fn set(&mut self, attempt: usize, stage: Stage) {
        self.state[attempt].stages[self.partition] = stage;
        loop {
            let is_free = |plain: &usize| !self.holds().any(|hold| self.hold_blocks(hold, *plain));
            for plain in self.all(&[Stage::Waiting]).filter(is_free).collect::<Vec<_>>() {
                self.state[plain].stages[self.partition] = Stage::Running;
                self.state[plain].age = 0;
            }

            let mut queued: Vec<_> = self.all(&[Stage::Queued]).collect();
            queued.sort_by_key(|hold| self.state[*hold].age);
            let Some(refused) = queued.into_iter().find(|hold| !self.advance(*hold)) else { return };
            self.state[refused].stages[self.partition] = Stage::Refused;
        }
    }

    /// Grants a queued lock if possible. Returns false if the request must be rejected.
    fn advance(&mut self, attempt: usize) -> bool {
        let ahead = || self.all(&[Stage::Waiting]).filter(|plain| self.plain_blocks(*plain, attempt));
        if self.holds().any(|hold| self.hold_blocks(hold, attempt))
            || ahead().next().is_some()
            || self.all(&[Stage::Running]).any(|plain| self.overlaps(plain, attempt))
        {
            let mut older =
                self.holds().filter(|hold| self.is_older(*hold, attempt) && self.stage(*hold) != Stage::Ending);
            let is_awaited = |hold| {
                self.hold_blocks(hold, attempt)
                    || ahead().any(|plain| self.is_older(plain, attempt) && self.hold_blocks(hold, plain))
            };
            let is_first = self.state[attempt].primary as usize == self.partition;
            return is_first || !older.any(is_awaited);
        }

        self.state[attempt].stages[self.partition] = Stage::Held;
        true
    }
}
