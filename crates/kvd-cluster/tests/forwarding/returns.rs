//! A Redis connection moves between a follower and the leader, while its client sends requests at any time.
//!
//! The follower relays everything from the first request that needs the leader. Whenever the leader has served its input and
//! keeps no state for the connection, it reports how much it has served. The follower takes the connection back if that is all
//! that it has relayed.

use std::collections::{BTreeSet, VecDeque};

use self::Request::{Exec, Multi, Read, Write};
use super::{Step, explore};

const REQUESTS: [Request; 9] = [Write, Read, Write, Write, Read, Multi, Read, Exec, Read];

const REORDERED: &str = "a response has overtaken another";
const ESCAPED: &str = "a command has run outside its transaction";

#[derive(Clone, Copy, PartialEq)]
enum Request {
    Read,
    Write,
    Multi,
    Exec,
}

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    IgnoresCount,
    ReportsInTransaction,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum FromLeader {
    /// The response to the request with this index.
    Response(usize),
    /// The leader has served this many requests.
    Notice(usize),
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct State {
    /// The numbers of requests that the follower has read, has relayed, and has answered.
    read: usize,
    relayed: usize,
    answered: usize,
    is_relaying: bool,
    to_leader: VecDeque<usize>,
    from_leader: VecDeque<FromLeader>,
    served: usize,
    is_in_transaction: bool,
}

impl State {
    fn successors(&self, bug: Bug) -> Vec<Step<State>> {
        let steps = [self.read_request(), self.serve(false, bug), self.serve(true, bug), self.receive(bug)];
        steps.into_iter().flatten().collect()
    }

    fn read_request(&self) -> Option<Step<State>> {
        let request = *REQUESTS.get(self.read)?;
        let mut next = State { read: self.read + 1, ..self.clone() };
        if request == Read && !self.is_relaying {
            return Some(if self.is_in_transaction { Err(ESCAPED) } else { next.answer(self.read) });
        }

        next.is_relaying = true;
        next.relayed += 1;
        next.to_leader.push_back(self.read);
        Some(Ok(next))
    }

    /// Serves a request on the leader. `ends_input` means that the leader has not received the following one yet.
    fn serve(&self, ends_input: bool, bug: Bug) -> Option<Step<State>> {
        let mut next = self.clone();
        let index = next.to_leader.pop_front()?;
        if next.to_leader.is_empty() && !ends_input {
            return None;
        }

        next.served += 1;
        next.is_in_transaction = REQUESTS[index] == Multi || self.is_in_transaction && REQUESTS[index] != Exec;
        next.from_leader.push_back(FromLeader::Response(index));
        if ends_input && (!next.is_in_transaction || bug == Bug::ReportsInTransaction) {
            next.from_leader.push_back(FromLeader::Notice(next.served));
        }
        Some(Ok(next))
    }

    fn receive(&self, bug: Bug) -> Option<Step<State>> {
        let mut next = self.clone();
        Some(match next.from_leader.pop_front()? {
            FromLeader::Response(index) => next.answer(index),
            FromLeader::Notice(served) => {
                next.is_relaying &= served != self.relayed && bug != Bug::IgnoresCount;
                Ok(next)
            }
        })
    }

    fn answer(self, index: usize) -> Step<State> {
        if index == self.answered { Ok(State { answered: index + 1, ..self }) } else { Err(REORDERED) }
    }
}

#[test]
fn a_connection_always_returns_and_keeps_its_order() {
    let (states, violations) = explore(State::default(), |state| state.successors(Bug::None));
    assert_eq!(violations, BTreeSet::new());

    for last in states.iter().filter(|state| state.successors(Bug::None).is_empty()) {
        assert_eq!((last.answered, last.is_relaying), (REQUESTS.len(), false));
    }
}

#[test]
fn each_condition_of_a_return_is_necessary() {
    for (bug, violation) in [(Bug::IgnoresCount, REORDERED), (Bug::ReportsInTransaction, ESCAPED)] {
        let (_, violations) = explore(State::default(), |state| state.successors(bug));
        assert!(violations.contains(violation), "{violations:?}");
    }
}
