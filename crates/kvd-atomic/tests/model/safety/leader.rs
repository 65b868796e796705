//! The steps of a leader: it takes messages, commits, and loses its place to another leader.
//! It does not choose which step comes next.

use super::case::{Bug, Case};
use super::ledger::{Ledger, Lock, Record};
use super::message::{Answer, Caller, Message, Name};
use super::operation::Changes;
use super::sorted::{insert, take};
use super::state::{Partition, State};
use crate::PARTITIONS;

impl State {
    fn new_name(&mut self, case: &Case, operation: u8, home: usize) -> Name {
        self.names[operation as usize] += 1;
        let number =
            if case.bug == Bug::NameUsedAgain { self.partitions[home].reign } else { self.names[operation as usize] };
        Name { operation, home: home as u8, number }
    }

    /// The leader takes a message. Returns false if the message must wait.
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
                Some(Answer::Begun(name, value))
            }
            Message::Hold(_, name) if ledger.lock(name).is_none() && !ledger.is_free() => {
                // A hold waits only for younger or ending ones, so no circle of waits can form.
                if !ledger
                    .locks
                    .iter()
                    .any(|lock| lock.has_key && !lock.is_ending && lock.name.operation < name.operation)
                {
                    return false;
                }
                Some(Answer::NotNow)
            }
            Message::Hold(_, name) => {
                if ledger.lock(name).is_none() {
                    insert(&mut ledger.locks, new_lock(name, case.bug != Bug::ComparedNotHeld));
                }
                insert(&mut ledger.commits, message);
                None
            }
            Message::Decide(_, name, _) if take(&mut ledger.attempts, &name) => {
                ledger.lock(name).into_iter().for_each(|lock| lock.is_ending = true);
                insert(&mut ledger.commits, message);
                (case.bug == Bug::AnswerBeforeDecision).then_some(Answer::Decided)
            }
            Message::Decide(..) => Some(Answer::NotNow),
            Message::Release(..) if ledger.commits.contains(&message) => None,
            Message::Release(name, _) if ledger.has_logged(name) => {
                ledger.lock(name).expect("a logged hold has a lock").is_ending = true;
                insert(&mut ledger.commits, message);
                None
            }
            Message::Release(..) => Some(Answer::Released),
            Message::Drop(name) => {
                ledger.drop_attempt(name);
                None
            }
            Message::Look(_) if ledger.is_free() => Some(Answer::Looked(value, version)),
            Message::Check(_, seen) if ledger.is_free() || case.bug == Bug::CheckPassesHolds => {
                Some(if seen == version { Answer::Unchanged } else { Answer::NotNow })
            }
            Message::Look(_) | Message::Check(..) => return false,
        };
        self.answers.extend(answer.map(|answer| (partition as u8, message, answer)));
        true
    }

    /// A deposed leader takes a message. It has old values, and can neither commit nor confirm. No lock stops it.
    pub(super) fn receive_deposed(&mut self, case: &Case, which: usize, message: Message) {
        let (partition, Partition { value, version, ref mut ledger, .. }) = self.deposed[which];
        let answer = match message {
            Message::Begin(Caller(operation, _)) => {
                let name = self.new_name(case, operation, partition as usize);
                insert(&mut self.deposed[which].1.ledger.attempts, name);
                Answer::Begun(name, value)
            }
            Message::Decide(_, name, changes) if take(&mut ledger.attempts, &name) => {
                match changes == [None; PARTITIONS] {
                    true if case.bug == Bug::DecideUnconfirmed => Answer::Decided,
                    true => Answer::NotNow,
                    false => Answer::Unknown,
                }
            }
            Message::Release(name, _) if case.bug == Bug::DeposedSaysReleased && !ledger.has_logged(name) => {
                Answer::Released
            }
            Message::Look(_) => Answer::Looked(value, version),
            Message::Check(_, seen) if case.bug == Bug::CheckUnconfirmed && seen == version => Answer::Unchanged,
            _ => Answer::NotNow,
        };
        self.answers.push((partition, message, answer));
    }

    /// A commit reaches the log. Returns the changes that a decision leaves to be released.
    fn log(&mut self, case: &Case, partition: usize, commit: Message) -> Option<Changes> {
        match commit {
            Message::Hold(_, name) => {
                take(&mut self.partitions[partition].records, &Record::Hold(name));
                insert(&mut self.partitions[partition].records, Record::Hold(name));
            }
            Message::Release(name, value) => {
                take(&mut self.partitions[partition].records, &Record::Hold(name));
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
            _ => unreachable!("only a hold, a release or a decision commits"),
        }
        None
    }

    /// A commit succeeds, and the leader learns it.
    pub(super) fn commit(&mut self, case: &Case, partition: usize, commit: Message) {
        let others = self.log(case, partition, commit);
        let Partition { value, ref mut ledger, .. } = self.partitions[partition];
        take(&mut ledger.commits, &commit);
        let answer = match commit {
            Message::Hold(_, name) => match ledger.lock(name) {
                Some(lock) => {
                    lock.is_logged = true;
                    Answer::Found(value)
                }
                None => {
                    insert(&mut ledger.erased, Record::Hold(name));
                    Answer::NotNow
                }
            },
            Message::Release(name, _) => {
                ledger.locks.retain(|lock| lock.name != name);
                Answer::Released
            }
            Message::Decide(_, name, _) => {
                if others.is_none_or(|changes| changes[partition].is_none()) {
                    ledger.drop_attempt(name);
                }
                others.into_iter().for_each(|changes| insert(&mut ledger.decisions, (name, changes)));
                Answer::Decided
            }
            _ => unreachable!("only a hold, a release or a decision commits"),
        };
        self.answers.push((partition as u8, commit, answer));
    }

    /// The store refuses a commit, and the leader learns it.
    pub(super) fn refuse(&mut self, partition: usize, commit: Message) {
        take(&mut self.partitions[partition].ledger.commits, &commit);
        if let Message::Hold(_, name) | Message::Decide(_, name, _) = commit {
            self.partitions[partition].ledger.drop_attempt(name);
        }
        self.answers.push((partition as u8, commit, Answer::NotNow));
    }

    /// Home hears that partition `partition` has released.
    pub(super) fn released(&mut self, case: &Case, name: Name, partition: usize) {
        let Partition { records, ledger, .. } = &mut self.partitions[name.home as usize];
        let Some(at) = ledger.decisions.iter().position(|(other, _)| *other == name) else { return };
        ledger.decisions[at].1[partition] = None;
        if ledger.decisions[at].1 == [None; PARTITIONS] || case.bug == Bug::ForgottenEarly {
            ledger.decisions.remove(at);
            let own = records.iter().filter(|record| matches!(record, Record::Decision(other, _) if *other == name));
            own.for_each(|record| insert(&mut ledger.erased, *record));
        }
    }

    /// `surviving` has a bit for each commit under way that the next leader finds.
    pub(super) fn change_leader(&mut self, case: &Case, partition: usize, surviving: u8) {
        let old = self.partitions[partition].clone();
        for (at, commit) in old.ledger.commits.iter().enumerate() {
            if surviving & 1 << at != 0 {
                self.log(case, partition, *commit);
            }
            self.hear(case, partition, *commit, Answer::Unknown);
        }
        self.partitions[partition].reign += 1;
        self.partitions[partition].ledger = Ledger::of(&self.partitions[partition].records, case);
        self.deposed.push((
            partition as u8,
            Partition { records: vec![], ledger: Ledger { erased: vec![], ..old.ledger }, ..old },
        ));
    }
}
