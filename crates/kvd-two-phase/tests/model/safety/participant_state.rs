//! A leader's in-memory transaction state, and the log records from which the next leader rebuilds it.

use super::case::{Bug, Case};
use super::message::{AttemptId, Message};
use super::operation::Changes;
use super::sorted::{insert, take};
use crate::PARTITIONS;

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Lock {
    /// The attempt that holds the lock.
    pub(super) name: AttemptId,
    /// Whether the key is really locked. Only an injected bug makes this false.
    pub(super) has_key: bool,
    /// Whether the lock is in the log and therefore survives a leader change.
    pub(super) is_logged: bool,
    /// Whether the final commit is in flight. If so, even a younger transaction may wait for this lock.
    pub(super) is_ending: bool,
}

/// A log record, which survives leader changes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) enum Record {
    PreparedLock(AttemptId),
    Decision(AttemptId, Changes),
}

/// The in-memory state of one leadership period.
#[derive(Clone, Default, Hash)]
pub(super) struct ParticipantState {
    /// The locks on the partition's key. Only a new leader can have several, because the log may still contain an
    /// aborted lock.
    pub(super) locks: Vec<Lock>,
    /// Active attempts whose decision has not started.
    pub(super) attempts: Vec<AttemptId>,
    /// The changes that are still to be released.
    pub(super) decisions: Vec<(AttemptId, Changes)>,
    /// The messages whose commit or leadership confirmation is in flight.
    pub(super) commits: Vec<Message>,
    /// Obsolete records that have not yet been removed from the log.
    pub(super) erased: Vec<Record>,
}

impl ParticipantState {
    /// Rebuilds the state of a new leader from the log.
    pub(super) fn of(records: &[Record], case: &Case) -> ParticipantState {
        let mut participant = ParticipantState::default();
        for record in records {
            match *record {
                Record::PreparedLock(name) => participant.locks.push(Lock {
                    name,
                    has_key: case.bug != Bug::ComparedNotHeld,
                    is_logged: true,
                    is_ending: false,
                }),
                Record::Decision(name, changes) => participant.decisions.push((name, changes)),
            }
        }
        participant
    }

    pub(super) fn is_free(&self) -> bool {
        self.locks.iter().all(|lock| !lock.has_key)
    }

    pub(super) fn lock(&mut self, name: AttemptId) -> Option<&mut Lock> {
        self.locks.iter_mut().find(|lock| lock.name == name)
    }

    pub(super) fn has_logged(&self, name: AttemptId) -> bool {
        self.locks.iter().any(|lock| lock.name == name && lock.is_logged)
    }

    /// Returns whether the primary partition replies "keep" to a status query from the lock in `partition`.
    pub(super) fn needs(&self, name: AttemptId, partition: usize, case: &Case) -> bool {
        let is_deciding =
            self.commits.iter().any(|commit| matches!(commit, Message::Decide(_, other, _) if *other == name));
        (self.attempts.contains(&name) || is_deciding) && case.bug != Bug::DropUnderWay
            || self.decisions.iter().any(|(other, changes)| *other == name && changes[partition].is_some())
    }

    pub(super) fn drop_attempt(&mut self, name: AttemptId) {
        take(&mut self.attempts, &name);
        if self.has_logged(name) {
            insert(&mut self.erased, Record::PreparedLock(name));
        }
        self.locks.retain(|lock| lock.name != name);
    }

    /// Returns the releases that the primary partition still has to send, each with its destination.
    pub(super) fn releases(&self) -> impl Iterator<Item = (usize, Message)> + '_ {
        self.decisions.iter().flat_map(|(name, changes)| {
            (0..PARTITIONS).filter_map(|partition| Some((partition, Message::Release(*name, changes[partition]?))))
        })
    }
}
