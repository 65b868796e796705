//! A partition leader's steps: handling messages, committing, and losing leadership.

use super::case::{Bug, Case};
use super::message::{AttemptId, Caller, Message, Response};
use super::operation::Changes;
use super::participant_state::{Lock, ParticipantState, Record};
use super::sorted::{insert, take};
use super::state::{Partition, State};
use crate::PARTITIONS;

impl State {
    fn new_name(&mut self, case: &Case, operation: u8, home: usize) -> AttemptId {
        self.names[operation as usize] += 1;
        let number = if case.bug == Bug::NameUsedAgain {
            self.partitions[home].leadership
        } else {
            self.names[operation as usize]
        };
        AttemptId { operation, primary: home as u8, number }
    }

    /// Handles a message on the leader. Returns false if the message must wait.
    pub(super) fn receive(&mut self, case: &Case, partition: usize, message: Message) -> bool {
        let Partition { value, version, ref mut ledger, .. } = self.partitions[partition];
        let new_lock = |name, has_key| Lock { name, has_key, is_logged: false, is_ending: false };
        let answer = match message {
            Message::Begin(Caller(operation, _)) => {
                let has_key = !matches!(case.bug, Bug::HomeNotHeld | Bug::ComparedNotHeld);
                if has_key && !ledger.is_free() {
                    return false;
                }
                let name = self.new_name(case, operation, partition);
                insert(&mut self.partitions[partition].ledger.attempts, name);
                insert(&mut self.partitions[partition].ledger.locks, new_lock(name, has_key));
                Some(Response::Begun(name, value))
            }
            Message::Prepare(_, name) if ledger.lock(name).is_none() && !ledger.is_free() => {
                // Wait-die: a lock request waits only for younger or committing transactions, so waits cannot form a
                // cycle.
                if !ledger
                    .locks
                    .iter()
                    .any(|lock| lock.has_key && !lock.is_ending && lock.name.operation < name.operation)
                {
                    return false;
                }
                Some(Response::RetryLater)
            }
            Message::Prepare(_, name) => {
                if ledger.lock(name).is_none() {
                    insert(&mut ledger.locks, new_lock(name, case.bug != Bug::ComparedNotHeld));
                }
                insert(&mut ledger.commits, message);
                None
            }
            Message::Decide(_, name, _) if take(&mut ledger.attempts, &name) => {
                ledger.lock(name).into_iter().for_each(|lock| lock.is_ending = true);
                insert(&mut ledger.commits, message);
                (case.bug == Bug::AnswerBeforeDecision).then_some(Response::Decided)
            }
            Message::Decide(..) => Some(Response::RetryLater),
            Message::Release(..) if ledger.commits.contains(&message) => None,
            Message::Release(name, _) if ledger.has_logged(name) => {
                ledger.lock(name).expect("a logged prepare has a lock").is_ending = true;
                insert(&mut ledger.commits, message);
                None
            }
            Message::Release(..) => Some(Response::Released),
            Message::Drop(name) => {
                ledger.drop_attempt(name);
                None
            }
            Message::Read(_) if ledger.is_free() => Some(Response::Looked(value, version)),
            Message::Validate(_, seen) if ledger.is_free() || case.bug == Bug::CheckPassesHolds => {
                Some(if seen == version { Response::Unchanged } else { Response::RetryLater })
            }
            Message::Read(_) | Message::Validate(..) => return false,
        };
        self.answers.extend(answer.map(|answer| (partition as u8, message, answer)));
        true
    }

    /// Handles a message on a deposed leader, which has stale values, ignores locks, and can neither commit nor confirm
    /// its leadership.
    pub(super) fn receive_deposed(&mut self, case: &Case, which: usize, message: Message) {
        let (partition, Partition { value, version, ref mut ledger, .. }) = self.deposed[which];
        let answer = match message {
            Message::Begin(Caller(operation, _)) => {
                let name = self.new_name(case, operation, partition as usize);
                insert(&mut self.deposed[which].1.ledger.attempts, name);
                Response::Begun(name, value)
            }
            Message::Decide(_, name, changes) if take(&mut ledger.attempts, &name) => {
                match changes == [None; PARTITIONS] {
                    true if case.bug == Bug::DecideUnconfirmed => Response::Decided,
                    true => Response::RetryLater,
                    false => Response::Unknown,
                }
            }
            Message::Release(name, _) if case.bug == Bug::DeposedSaysReleased && !ledger.has_logged(name) => {
                Response::Released
            }
            Message::Read(_) => Response::Looked(value, version),
            Message::Validate(_, seen) if case.bug == Bug::CheckUnconfirmed && seen == version => Response::Unchanged,
            _ => Response::RetryLater,
        };
        self.answers.push((partition, message, answer));
    }

    /// Appends a commit to the log. For a decision, returns the changes that still have to be released.
    fn log(&mut self, case: &Case, partition: usize, commit: Message) -> Option<Changes> {
        match commit {
            Message::Prepare(_, name) => {
                take(&mut self.partitions[partition].records, &Record::PreparedLock(name));
                insert(&mut self.partitions[partition].records, Record::PreparedLock(name));
            }
            Message::Release(name, value) => {
                take(&mut self.partitions[partition].records, &Record::PreparedLock(name));
                self.write(name.operation, partition, value);
            }
            Message::Decide(_, name, mut changes) => {
                (0..PARTITIONS)
                    .for_each(|other| self.meant[name.operation as usize][other] += changes[other].is_some() as u8);
                if let Some(value) =
                    changes[partition].take_if(|_| !case.operations[name.operation as usize].is_whole())
                {
                    self.write(name.operation, partition, value);
                }
                if changes != [None; PARTITIONS] {
                    insert(&mut self.partitions[partition].records, Record::Decision(name, changes));
                    return Some(changes);
                }
            }
            _ => unreachable!("only a prepare, a release or a decision commits"),
        }
        None
    }

    /// Completes a commit successfully and notifies the leader.
    pub(super) fn commit(&mut self, case: &Case, partition: usize, commit: Message) {
        let others = self.log(case, partition, commit);
        let Partition { value, ref mut ledger, .. } = self.partitions[partition];
        take(&mut ledger.commits, &commit);
        let answer = match commit {
            Message::Prepare(_, name) => match ledger.lock(name) {
                Some(lock) => {
                    lock.is_logged = true;
                    Response::Found(value)
                }
                None => {
                    insert(&mut ledger.erased, Record::PreparedLock(name));
                    Response::RetryLater
                }
            },
            Message::Release(name, _) => {
                ledger.locks.retain(|lock| lock.name != name);
                Response::Released
            }
            Message::Decide(_, name, _) => {
                if others.is_none_or(|changes| changes[partition].is_none()) {
                    ledger.drop_attempt(name);
                }
                others.into_iter().for_each(|changes| insert(&mut ledger.decisions, (name, changes)));
                Response::Decided
            }
            _ => unreachable!("only a prepare, a release or a decision commits"),
        };
        self.answers.push((partition as u8, commit, answer));
    }

    /// Makes the store reject a commit and notifies the leader.
    pub(super) fn refuse(&mut self, partition: usize, commit: Message) {
        take(&mut self.partitions[partition].ledger.commits, &commit);
        if let Message::Prepare(_, name) | Message::Decide(_, name, _) = commit {
            self.partitions[partition].ledger.drop_attempt(name);
        }
        self.answers.push((partition as u8, commit, Response::RetryLater));
    }

    /// Records on the primary partition that `partition` has released its lock.
    pub(super) fn released(&mut self, case: &Case, name: AttemptId, partition: usize) {
        let Partition { records, ledger, .. } = &mut self.partitions[name.primary as usize];
        let Some(at) = ledger.decisions.iter().position(|(other, _)| *other == name) else { return };
        ledger.decisions[at].1[partition] = None;
        if ledger.decisions[at].1 == [None; PARTITIONS] || case.bug == Bug::ForgottenEarly {
            ledger.decisions.remove(at);
            let own = records.iter().filter(|record| matches!(record, Record::Decision(other, _) if *other == name));
            own.for_each(|record| insert(&mut ledger.erased, *record));
        }
    }

    /// Replaces the leader. `surviving` has one bit set for each in-flight commit that reaches the new leader's log.
    pub(super) fn change_leader(&mut self, case: &Case, partition: usize, surviving: u8) {
        let old = self.partitions[partition].clone();
        for (at, commit) in old.ledger.commits.iter().enumerate() {
            if surviving & 1 << at != 0 {
                self.log(case, partition, *commit);
            }
            self.hear(case, partition, *commit, Response::Unknown);
        }
        self.partitions[partition].leadership += 1;
        self.partitions[partition].ledger = ParticipantState::of(&self.partitions[partition].records, case);
        self.deposed.push((
            partition as u8,
            Partition { records: vec![], ledger: ParticipantState { erased: vec![], ..old.ledger }, ..old },
        ));
    }
}
