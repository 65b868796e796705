//! A model of a quiescent leader, which runs past the grant in the log while no key can expire. The members have no agreed time,
//! so a successor knows only the log and the node heartbeats that have reached it.

use std::collections::{HashSet, VecDeque};

use super::{BEGIN_MS, PROPOSALS_MAX, STEP_MS};
use crate::clock::{Duration, Grant, LeaderClock};

const END_MS: u64 = BEGIN_MS + 7 * STEP_MS;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    IgnoresStoredKeys,
    IgnoresPendingWrites,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    real_ms: u64,
    leader: Option<LeaderClock>,
    /// The time of the leader's store, which stays where it is when the clock's limit is lowered.
    store_ms: u64,
    grant: Grant,
    /// The leader's time and the time grant in each log entry that is being replicated, and whether it contains `written`.
    proposed: VecDeque<(u64, u64, bool)>,
    /// The expiry of a write that is not committed yet, and whether it has been proposed.
    written: Option<(u64, bool)>,
    /// The earliest expiry of a committed key.
    expiry_ms: u64,
    /// Whether a client has seen that key expire.
    has_expired: bool,
    elections: u8,
}

impl State {
    fn at(&self) -> Duration {
        Duration::from_millis(self.real_ms)
    }

    fn propose(&mut self) {
        let clock = self.leader.as_mut().unwrap();
        let has_write = self.written.is_some_and(|(_, is_proposed)| !is_proposed);
        self.proposed.push_back((clock.now_ms(), clock.propose(self.proposed.is_empty()), has_write));
        self.written = self.written.map(|(expiry_ms, _)| (expiry_ms, true));
    }

    fn commit(&mut self) {
        let (now_ms, until_ms, has_write) = self.proposed.pop_front().unwrap();
        self.grant = Grant { now_ms, until_ms, applied: self.at() };
        if let Some((expiry_ms, _)) = self.written.take_if(|_| has_write) {
            self.expiry_ms = self.expiry_ms.min(expiry_ms);
        }
        if let Some(clock) = &mut self.leader {
            clock.granted(until_ms);
        }
    }

    fn successors(&self, bug: Bug) -> Vec<State> {
        let mut successors = Vec::new();
        let mut step = |change: &dyn Fn(&mut State)| {
            let mut next = self.clone();
            change(&mut next);
            successors.push(next);
        };

        if self.real_ms < END_MS {
            step(&|next| {
                next.real_ms += STEP_MS;
                let at = next.at();
                if let Some(clock) = &mut next.leader {
                    clock.advance(at, None);
                }
            });
        }
        if !self.proposed.is_empty() {
            step(&State::commit);
        }

        let Some(clock) = &self.leader else {
            if self.elections < 2 && self.grant.has_passed(self.at(), None) {
                step(&|next| {
                    next.leader = Some(LeaderClock::start(self.grant, self.at(), None));
                    next.proposed.clear();
                    next.written = None;
                    next.elections += 1;
                });
            }
            return successors;
        };

        step(&|next| (next.leader, next.store_ms) = (None, 0));
        if self.proposed.len() < PROPOSALS_MAX {
            step(&State::propose);
        }
        if self.written.is_none() && !clock.is_held() && !self.has_expired {
            for ttl_ms in [STEP_MS, 3 * STEP_MS] {
                step(&|next| next.written = Some((self.store_ms + ttl_ms, false)));
            }
        }

        // A proposal without a write can commit at any moment, also just after the clock was extended.
        let until_ms = clock.idle_limit_ms();
        let is_settled = self.written.is_none() || bug == Bug::IgnoresPendingWrites;
        if is_settled && (until_ms < self.expiry_ms || bug == Bug::IgnoresStoredKeys) {
            step(&|next| next.leader.as_mut().unwrap().extend(until_ms));
        }
        if self.written.is_none() && self.proposed.is_empty() && clock.now_ms() < self.expiry_ms {
            step(&|next| next.grant.note_time(clock.now_ms(), self.at()));
        }
        successors
    }

    /// Lets a client read the key at the leader, and returns the property that it sees violated.
    fn observe(&mut self) -> Result<(), &'static str> {
        let Some(clock) = &self.leader else { return Ok(()) };
        self.store_ms = self.store_ms.max(clock.now_ms());

        let is_expired = self.store_ms >= self.expiry_ms;
        if self.has_expired && !is_expired {
            return Err("an expired key comes back");
        }
        self.has_expired = is_expired;
        if self.store_ms > self.real_ms { Err("a key expires early") } else { Ok(()) }
    }
}

/// Returns all violations that some order of events leads to.
fn explore(bug: Bug) -> HashSet<&'static str> {
    let first = State {
        real_ms: BEGIN_MS,
        leader: None,
        store_ms: 0,
        grant: Grant { now_ms: BEGIN_MS, until_ms: BEGIN_MS, applied: Duration::from_millis(BEGIN_MS) },
        proposed: VecDeque::new(),
        written: None,
        expiry_ms: BEGIN_MS + 5 * STEP_MS,
        has_expired: false,
        elections: 0,
    };
    let mut seen = HashSet::new();
    let mut open = vec![first];
    let mut violations = HashSet::new();

    while let Some(state) = open.pop() {
        for mut next in state.successors(bug) {
            match next.observe() {
                Err(violation) => _ = violations.insert(violation),
                Ok(()) if seen.insert(next.clone()) => open.push(next),
                Ok(()) => {}
            }
        }
    }

    let is_past_grant =
        |state: &State| state.leader.as_ref().is_some_and(|clock| clock.now_ms() > state.grant.until_ms);
    assert!(seen.iter().any(is_past_grant), "no leader runs past its grant");
    assert!(seen.iter().any(|state| state.elections == 2 && state.has_expired), "the model gets stuck");
    violations
}

#[test]
fn no_failover_of_an_idle_leader_expires_a_key_early_or_revives_it() {
    assert_eq!(explore(Bug::None), HashSet::new());
}

#[test]
fn the_model_finds_a_leader_that_runs_past_an_expiry() {
    assert!(explore(Bug::IgnoresStoredKeys).contains("an expired key comes back"));
    assert!(explore(Bug::IgnoresPendingWrites).contains("an expired key comes back"));
}
