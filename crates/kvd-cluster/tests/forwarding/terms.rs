//! A client writes a key twice through a follower, while two other members take turns as the leader.
//!
//! The follower gives up a write when it learns of a later term, and the client then sends the next one. A write can be delayed
//! for any time, on its way or on the leader. The rule: a write carries the term in which it was forwarded, and never starts in a
//! later one. A member that cannot start a write returns it, and only the follower sends it again.

use std::collections::BTreeSet;

use super::{Step, explore};

const TERMS_MAX: u8 = 4;
const WRITES: usize = 2;

const UNDONE: &str = "an abandoned write has undone a later one";
const REPEATED: &str = "a write has run twice";

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    /// A write waits until its receiver leads, in whichever term.
    IgnoresTerm,
    /// The term is not checked again after a write has waited on the leader.
    ChecksOnlyOnArrival,
    /// A former leader passes a write on to its successor, instead of returning it.
    ForwardsTwice,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Leadership {
    term: u8,
    member: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Write {
    /// The follower has the write, or the client has not sent it yet.
    Unsent,
    InFlight(Leadership),
    /// The receiver has accepted the write, which now waits for its body, for memory or for a lock.
    Waiting(Leadership),
    Returned,
    Finished,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    /// Only this leader has a quorum.
    current: Leadership,
    /// What the two members that can lead believe.
    known: [Leadership; 2],
    known_to_follower: Leadership,
    writes: [Write; WRITES],
    /// The write for which the client waits.
    awaited: usize,
    /// The last write that was committed.
    value: Option<usize>,
}

impl State {
    fn successors(&self, bug: Bug) -> Vec<Step<State>> {
        let mut steps = Vec::new();
        for member in 0..2 {
            if self.current.term < TERMS_MAX {
                let elected = Leadership { term: self.current.term + 1, member };
                steps.push(self.changed(|next| (next.current, next.known[member]) = (elected, elected)));
            }
            steps.push(self.changed(|next| next.known[member] = self.current));
        }

        steps.push(self.changed(|next| next.known_to_follower = self.current));
        steps.extend(self.step_of_follower());
        steps.extend((0..WRITES).filter_map(|number| self.step_of_receiver(number, bug)));
        steps
    }

    fn changed(&self, change: impl FnOnce(&mut State)) -> Step<State> {
        let mut next = self.clone();
        change(&mut next);
        Ok(next)
    }

    fn step_of_follower(&self) -> Option<Step<State>> {
        let leader = self.known_to_follower;
        match *self.writes.get(self.awaited)? {
            Write::Unsent | Write::Returned => {
                Some(self.changed(|next| next.writes[self.awaited] = Write::InFlight(leader)))
            }
            Write::InFlight(sent) | Write::Waiting(sent) if sent.term >= leader.term => None,
            // The follower responds, or gives up and reports an unknown outcome.
            _ => Some(self.changed(|next| next.awaited += 1)),
        }
    }

    fn step_of_receiver(&self, number: usize, bug: Bug) -> Option<Step<State>> {
        let (Write::InFlight(sent) | Write::Waiting(sent)) = self.writes[number] else { return None };
        let is_waiting = self.writes[number] == Write::Waiting(sent);
        let known = self.known[sent.member];
        let is_leader = known.member == sent.member;
        let checks_term = bug != Bug::IgnoresTerm && !(is_waiting && bug == Bug::ChecksOnlyOnArrival);

        let write = match (is_leader && (known.term <= sent.term || !checks_term), is_waiting) {
            (false, _) if bug == Bug::ForwardsTwice => Write::InFlight(known),
            (false, _) => Write::Returned,
            (true, false) => Write::Waiting(sent),
            // The commit of a deposed leader is discarded.
            (true, true) if known != self.current => return None,
            (true, true) => return Some(self.commit(number)),
        };
        Some(self.changed(|next| next.writes[number] = write))
    }

    fn commit(&self, number: usize) -> Step<State> {
        match self.value {
            Some(last) if last > number => Err(UNDONE),
            Some(last) if last == number => Err(REPEATED),
            _ => self.changed(|next| (next.value, next.writes[number]) = (Some(number), Write::Finished)),
        }
    }
}

fn violations(bug: Bug) -> BTreeSet<&'static str> {
    let first = Leadership { term: 1, member: 0 };
    let start = State {
        current: first,
        known: [first; 2],
        known_to_follower: first,
        writes: [Write::Unsent; WRITES],
        awaited: 0,
        value: None,
    };

    let (states, violations) = explore(start, |state| state.successors(bug));
    assert!(states.iter().any(|state| state.writes == [Write::Finished; WRITES]), "both writes must be able to finish");
    violations
}

#[test]
fn an_abandoned_write_never_undoes_a_later_one() {
    assert_eq!(violations(Bug::None), BTreeSet::new());
}

#[test]
fn each_part_of_the_rule_is_necessary() {
    for bug in [Bug::IgnoresTerm, Bug::ChecksOnlyOnArrival, Bug::ForwardsTwice] {
        assert_eq!(violations(bug), BTreeSet::from([UNDONE]));
    }
}
