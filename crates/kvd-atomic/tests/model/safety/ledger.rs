//! What a leader remembers, and what the next leader finds of it in the log. It knows no other partition's state.

use super::case::{Bug, Case};
use super::message::{Message, Name};
use super::operation::Changes;
use super::sorted::{insert, take};
use crate::PARTITIONS;

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Lock {
    /// The attempt that holds.
    pub(super) name: Name,
    /// False only by a planted mistake.
    pub(super) has_key: bool,
    /// The log has the hold, so the hold outlasts the leader.
    pub(super) is_logged: bool,
    /// The last commit is under way, so even a younger hold may wait for this one.
    pub(super) is_ending: bool,
}

/// What a log has, and every new leader finds.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) enum Record {
    Hold(Name),
    Decision(Name, Changes),
}

/// What a leader remembers in one reign.
#[derive(Clone, Default, Hash)]
pub(super) struct Ledger {
    /// Only a new leader can find more than one: the log may still have a dropped hold.
    pub(super) locks: Vec<Lock>,
    /// Attempts that are under way, and not being decided.
    pub(super) attempts: Vec<Name>,
    /// The changes that are still to be released.
    pub(super) decisions: Vec<(Name, Changes)>,
    /// The messages whose commit, or confirmation, is under way.
    pub(super) commits: Vec<Message>,
    /// Records that the leader has done with, and that the log still has.
    pub(super) erased: Vec<Record>,
}

impl Ledger {
    /// What a new leader starts with.
    pub(super) fn of(records: &[Record], case: &Case) -> Ledger {
        let mut ledger = Ledger::default();
        for record in records {
            match *record {
                Record::Hold(name) => ledger.locks.push(Lock {
                    name,
                    has_key: case.bug != Bug::ComparedNotHeld,
                    is_logged: true,
                    is_ending: false,
                }),
                Record::Decision(name, changes) => ledger.decisions.push((name, changes)),
            }
        }
        ledger
    }

    pub(super) fn is_free(&self) -> bool {
        self.locks.iter().all(|lock| !lock.has_key)
    }

    pub(super) fn lock(&mut self, name: Name) -> Option<&mut Lock> {
        self.locks.iter_mut().find(|lock| lock.name == name)
    }

    pub(super) fn has_logged(&self, name: Name) -> bool {
        self.locks.iter().any(|lock| lock.name == name && lock.is_logged)
    }

    /// Whether home answers "keep" when the hold in `partition` asks.
    pub(super) fn needs(&self, name: Name, partition: usize, case: &Case) -> bool {
        let is_deciding =
            self.commits.iter().any(|commit| matches!(commit, Message::Decide(_, other, _) if *other == name));
        (self.attempts.contains(&name) || is_deciding) && case.bug != Bug::DropUnderWay
            || self.decisions.iter().any(|(other, changes)| *other == name && changes[partition].is_some())
    }

    pub(super) fn drop_attempt(&mut self, name: Name) {
        take(&mut self.attempts, &name);
        if self.has_logged(name) {
            insert(&mut self.erased, Record::Hold(name));
        }
        self.locks.retain(|lock| lock.name != name);
    }

    /// The releases that home still owes, each with its receiver.
    pub(super) fn releases(&self) -> impl Iterator<Item = (usize, Message)> + '_ {
        self.decisions.iter().flat_map(|(name, changes)| {
            (0..PARTITIONS).filter_map(|partition| Some((partition, Message::Release(*name, changes[partition]?))))
        })
    }
}
