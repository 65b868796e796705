//! Clients use one connection between a follower and the leader in turn, and can leave at any time.
//!
//! Each side marks the end of a session, and discards its input up to the other side's mark. The leader then either closes the
//! connection or reports that it is ready. Only after that report does the follower begin the next session.

use std::collections::{BTreeSet, VecDeque};

use super::{Step, explore};

const CLIENTS: u8 = 3;
const REQUESTS_MAX: u8 = 2;

const MISDELIVERED: &str = "a client has got the response of another";
const IMPERSONATED: &str = "a request has run in the session of another client";
const REFUSED: &str = "a client has got a connection that the leader was closing";

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    /// The follower reuses the connection as soon as its client has left.
    KeepsResponses,
    /// The leader is ready as soon as it has ended a session, although further requests can be on their way.
    KeepsRequests,
    /// The follower takes the end of the responses for the leader's consent.
    SkipsReady,
}

/// A number identifies a client.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Frame {
    Begin(u8),
    Data(u8),
    End,
    Ready,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Follower {
    Idle,
    Relaying { requests: u8 },
    Discarding,
    AwaitingReady,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Leader {
    Idle,
    Serving(u8),
    Discarding,
    Deciding,
    Closed,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    /// The latest client that has got the connection.
    client: u8,
    follower: Follower,
    leader: Leader,
    to_leader: VecDeque<Frame>,
    from_leader: VecDeque<Frame>,
}

impl State {
    fn successors(&self, bug: Bug) -> Vec<Step<State>> {
        let mut steps = self.steps_of_client(bug);
        steps.extend(self.receive_on_follower(bug));
        steps.extend(self.decisions_of_leader(bug));
        steps.extend(self.receive_on_leader());
        steps
    }

    fn with_follower(&self, follower: Follower, sent: Frame) -> Step<State> {
        let mut next = State { follower, ..self.clone() };
        next.to_leader.push_back(sent);
        Ok(next)
    }

    fn with_leader(&self, leader: Leader, sent: Frame) -> Step<State> {
        let mut next = State { leader, ..self.clone() };
        next.from_leader.push_back(sent);
        Ok(next)
    }

    fn steps_of_client(&self, bug: Bug) -> Vec<Step<State>> {
        match self.follower {
            Follower::Idle if self.leader == Leader::Closed => vec![Err(REFUSED)],
            Follower::Idle if self.client < CLIENTS => {
                let next = State { client: self.client + 1, ..self.clone() };
                vec![next.with_follower(Follower::Relaying { requests: 0 }, Frame::Begin(next.client))]
            }
            Follower::Relaying { requests } => {
                let left = if bug == Bug::KeepsResponses { Follower::Idle } else { Follower::Discarding };
                let mut steps = vec![self.with_follower(left, Frame::End)];
                if requests < REQUESTS_MAX {
                    let relaying = Follower::Relaying { requests: requests + 1 };
                    steps.push(self.with_follower(relaying, Frame::Data(self.client)));
                }
                steps
            }
            _ => Vec::new(),
        }
    }

    fn receive_on_follower(&self, bug: Bug) -> Option<Step<State>> {
        let mut next = self.clone();
        let ended = if bug == Bug::SkipsReady { Follower::Idle } else { Follower::AwaitingReady };
        match (self.follower, next.from_leader.pop_front()?) {
            (Follower::Relaying { .. }, Frame::Data(client)) if client != self.client => {
                return Some(Err(MISDELIVERED));
            }
            (Follower::Relaying { .. }, Frame::End) => return Some(next.with_follower(ended, Frame::End)),
            (Follower::Discarding, Frame::End) => next.follower = ended,
            (Follower::AwaitingReady, Frame::Ready) => next.follower = Follower::Idle,
            _ => {}
        }
        Some(Ok(next))
    }

    /// The leader can end a session first, as it does for QUIT, and need not keep the connection.
    fn decisions_of_leader(&self, bug: Bug) -> Vec<Step<State>> {
        match self.leader {
            Leader::Serving(_) if bug == Bug::KeepsRequests => vec![self.with_leader(Leader::Deciding, Frame::End)],
            Leader::Serving(_) => vec![self.with_leader(Leader::Discarding, Frame::End)],
            Leader::Deciding => {
                vec![self.with_leader(Leader::Idle, Frame::Ready), Ok(State { leader: Leader::Closed, ..self.clone() })]
            }
            _ => Vec::new(),
        }
    }

    fn receive_on_leader(&self) -> Option<Step<State>> {
        if matches!(self.leader, Leader::Deciding | Leader::Closed) {
            return None;
        }

        let mut next = self.clone();
        match (self.leader, next.to_leader.pop_front()?) {
            (Leader::Idle, Frame::Begin(client)) => next.leader = Leader::Serving(client),
            (Leader::Serving(owner), Frame::Data(client)) if owner == client => {
                next.from_leader.push_back(Frame::Data(client));
            }
            // An idle leader would take the request's bytes for the description of a client.
            (Leader::Idle | Leader::Serving(_), Frame::Data(_)) => return Some(Err(IMPERSONATED)),
            (Leader::Serving(_), Frame::End) => return Some(next.with_leader(Leader::Deciding, Frame::End)),
            (Leader::Discarding, Frame::End) => next.leader = Leader::Deciding,
            _ => {}
        }
        Some(Ok(next))
    }
}

fn start() -> State {
    let (to_leader, from_leader) = Default::default();
    State { client: 0, follower: Follower::Idle, leader: Leader::Idle, to_leader, from_leader }
}

#[test]
fn a_session_carries_nothing_of_the_previous_one() {
    let (states, violations) = explore(start(), |state| state.successors(Bug::None));
    assert_eq!(violations, BTreeSet::new());
    assert!(states.iter().any(|state| state.leader == Leader::Serving(CLIENTS)), "the last client must be served");

    for last in states.iter().filter(|state| state.successors(Bug::None).is_empty()) {
        let is_reusable = last.follower == Follower::Idle && last.to_leader.is_empty() && last.from_leader.is_empty();
        assert!(is_reusable || last.leader == Leader::Closed, "the two sides wait for each other");
    }
}

#[test]
fn each_step_between_two_sessions_is_necessary() {
    let cases = [(Bug::KeepsResponses, MISDELIVERED), (Bug::KeepsRequests, IMPERSONATED), (Bug::SkipsReady, REFUSED)];
    for (bug, violation) in cases {
        let (_, violations) = explore(start(), |state| state.successors(bug));
        assert!(violations.contains(violation), "{violations:?}");
    }
}
