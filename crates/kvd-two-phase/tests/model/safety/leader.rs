//! A partition leader's steps: handling messages, committing, and losing leadership.

use super::case::{Bug, Case};
use super::message::{AttemptId, Caller, Message, Response};
use super::operation::Changes;
use super::participant_state::{Lock, ParticipantState, Record};
use super::sorted::{insert, take};
use super::state::{Partition, State};
use crate::PARTITIONS;

impl State {
    fn new_name(&mut self, case: &Case, operation: u8, primary: usize) -> AttemptId {
        self.names[operation as usize] += 1;
        let number = if case.bug == Bug::NameUsedAgain {
            self.partitions[primary].leadership
        } else {
            self.names[operation as usize]
        };
        AttemptId { operation, primary: primary as u8, number }
    }

    /// Handles a message on the leader. Returns false if the message must wait.
    pub(super) fn receive(&mut self, case: &Case, partition: usize, message: Message) -> bool {
        let Partition { value, version, ref mut participant, .. } = self.partitions[partition];
        let new_lock = |name, has_key| Lock { name, has_key, is_logged: false, is_ending: false };

        let response = match message {
            Message::Begin(Caller(operation, _)) => {
                let has_key = !matches!(case.bug, Bug::PrimaryNotLocked | Bug::ComparedNotHeld);
                if has_key && !participant.is_free() {
                    return false;
                }
                let name = self.new_name(case, operation, partition);
                insert(&mut self.partitions[partition].participant.attempts, name);
                insert(&mut self.partitions[partition].participant.locks, new_lock(name, has_key));
                Some(Response::Begun(name, value))
            }
            Message::Prepare(_, name) if participant.lock(name).is_none() && !participant.is_free() => {
                // Wait-die: a lock request waits only for younger or committing transactions, so waits cannot form a
                // cycle.
                if !participant
                    .locks
                    .iter()
                    .any(|lock| lock.has_key && !lock.is_ending && lock.name.operation < name.operation)
                {
                    return false;
                }
                Some(Response::RetryLater)
            }
            Message::Prepare(_, name) => {
                if participant.lock(name).is_none() {
                    insert(&mut participant.locks, new_lock(name, case.bug != Bug::ComparedNotHeld));
                }
                insert(&mut participant.commits, message);
                None
            }
            Message::Decide(_, name, _) if take(&mut participant.attempts, &name) => {
                if let Some(lock) = participant.lock(name) {
                    lock.is_ending = true;
                }
                insert(&mut participant.commits, message);
                (case.bug == Bug::AnswerBeforeDecision).then_some(Response::Decided)
            }
            Message::Decide(..) => Some(Response::RetryLater),
            Message::Release(..) if participant.commits.contains(&message) => None,
            Message::Release(name, _) if participant.has_logged(name) => {
                participant.lock(name).expect("a logged prepare has a lock").is_ending = true;
                insert(&mut participant.commits, message);
                None
            }
            Message::Release(..) => Some(Response::Released),
            Message::Drop(name) => {
                participant.drop_attempt(name);
                None
            }
            Message::Read(_) if participant.is_free() => Some(Response::Looked(value, version)),
            Message::Validate(_, seen) if participant.is_free() || case.bug == Bug::CheckPassesHolds => {
                Some(if seen == version { Response::Unchanged } else { Response::RetryLater })
            }
            Message::Read(_) | Message::Validate(..) => return false,
        };

        self.responses.extend(response.map(|response| (partition as u8, message, response)));
        true
    }

    /// Handles a message on a deposed leader, which has stale values, ignores locks, and can neither commit nor confirm
    /// its leadership.
    pub(super) fn receive_deposed(&mut self, case: &Case, index: usize, message: Message) {
        let (partition, Partition { value, version, ref mut participant, .. }) = self.deposed[index];
        let response = match message {
            Message::Begin(Caller(operation, _)) => {
                let name = self.new_name(case, operation, partition as usize);
                insert(&mut self.deposed[index].1.participant.attempts, name);
                Response::Begun(name, value)
            }
            Message::Decide(_, name, changes) if take(&mut participant.attempts, &name) => {
                if changes != [None; PARTITIONS] {
                    Response::Unknown
                } else if case.bug == Bug::DecideUnconfirmed {
                    Response::Decided
                } else {
                    Response::RetryLater
                }
            }
            Message::Release(name, _) if case.bug == Bug::DeposedSaysReleased && !participant.has_logged(name) => {
                Response::Released
            }
            Message::Read(_) => Response::Looked(value, version),
            Message::Validate(_, seen) if case.bug == Bug::CheckUnconfirmed && seen == version => Response::Unchanged,
            _ => Response::RetryLater,
        };

        self.responses.push((partition, message, response));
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
                for (count, change) in self.decided_writes[name.operation as usize].iter_mut().zip(changes) {
                    *count += change.is_some() as u8;
                }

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
        let Partition { value, ref mut participant, .. } = self.partitions[partition];
        take(&mut participant.commits, &commit);

        let response = match commit {
            Message::Prepare(_, name) => match participant.lock(name) {
                Some(lock) => {
                    lock.is_logged = true;
                    Response::Found(value)
                }
                None => {
                    insert(&mut participant.erased, Record::PreparedLock(name));
                    Response::RetryLater
                }
            },
            Message::Release(name, _) => {
                participant.locks.retain(|lock| lock.name != name);
                Response::Released
            }
            Message::Decide(_, name, _) => {
                if others.is_none_or(|changes| changes[partition].is_none()) {
                    participant.drop_attempt(name);
                }
                if let Some(changes) = others {
                    insert(&mut participant.decisions, (name, changes));
                }
                Response::Decided
            }
            _ => unreachable!("only a prepare, a release or a decision commits"),
        };

        self.responses.push((partition as u8, commit, response));
    }

    /// Makes the store reject a commit and notifies the leader.
    pub(super) fn refuse(&mut self, partition: usize, commit: Message) {
        take(&mut self.partitions[partition].participant.commits, &commit);
        if let Message::Prepare(_, name) | Message::Decide(_, name, _) = commit {
            self.partitions[partition].participant.drop_attempt(name);
        }
        self.responses.push((partition as u8, commit, Response::RetryLater));
    }

    /// Records on the primary partition that `partition` has released its lock.
    pub(super) fn released(&mut self, case: &Case, name: AttemptId, partition: usize) {
        let Partition { records, participant, .. } = &mut self.partitions[name.primary as usize];
        let Some(at) = participant.decisions.iter().position(|(other, _)| *other == name) else { return };
        participant.decisions[at].1[partition] = None;
        if participant.decisions[at].1 == [None; PARTITIONS] || case.bug == Bug::ForgottenEarly {
            participant.decisions.remove(at);
            let decisions =
                records.iter().filter(|record| matches!(record, Record::Decision(other, _) if *other == name));
            for record in decisions {
                insert(&mut participant.erased, *record);
            }
        }
    }

    /// Replaces the leader. `surviving` has one bit set for each in-flight commit that reaches the new leader's log.
    pub(super) fn change_leader(&mut self, case: &Case, partition: usize, surviving: u8) {
        let old = self.partitions[partition].clone();
        for (at, commit) in old.participant.commits.iter().enumerate() {
            if surviving & 1 << at != 0 {
                self.log(case, partition, *commit);
            }
            self.hear(case, partition, *commit, Response::Unknown);
        }

        self.partitions[partition].leadership += 1;
        self.partitions[partition].participant = ParticipantState::of(&self.partitions[partition].records, case);
        self.deposed.push((
            partition as u8,
            Partition { records: vec![], participant: ParticipantState { erased: vec![], ..old.participant }, ..old },
        ));
    }
}
