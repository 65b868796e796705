//! Checks the rules of the cluster's time, in examples and in a model that explores every order of events. The model runs the
//! real `LeaderClock` through failovers, leadership transfers, overlapping proposals, and proposals that commit after their
//! leader is gone.

mod idle;
mod last_attempt;

use std::collections::{HashSet, VecDeque};

use super::*;

const STEP_MS: u64 = GRANT_MS / 2;
const BEGIN_MS: u64 = 10 * GRANT_MS;
const END_MS: u64 = BEGIN_MS + 7 * STEP_MS;

/// The most proposals in flight.
const PROPOSALS_MAX: usize = 2;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    JumpsToTheGrant,
    IgnoresTheGrant,
    LowersAnOverlappingGrant,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    /// Real time, which all system clocks and monotonic clocks show.
    real_ms: u64,
    leader: Option<LeaderClock>,
    /// The leader's time and the time grant in each log entry that is being replicated, oldest first.
    proposed: VecDeque<(u64, u64)>,
    grant: Grant,
    /// The latest cluster time that any client has observed through key expiry.
    seen_ms: u64,
    /// The largest lag of the leader's clock behind real time at a moment when a TTL was set.
    lag_ms: u64,
    elections: u8,
}

impl State {
    fn at(&self) -> Duration {
        Duration::from_millis(self.real_ms)
    }

    fn commit(&mut self) {
        let (now_ms, until_ms) = self.proposed.pop_front().unwrap();
        self.grant = Grant { now_ms, until_ms, applied: self.at() };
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
                // With an injected bug the clock is not slewed, so its time stays a multiple of the model's step.
                let agreed = (bug == Bug::None).then_some(next.real_ms);
                if let Some(clock) = &mut next.leader {
                    clock.advance(at, agreed);
                }
            });
        }
        if !self.proposed.is_empty() {
            step(&State::commit);
        }

        let Some(clock) = &self.leader else {
            let at = self.at();
            let agreed = Some(self.real_ms);
            let agreed = match bug {
                Bug::None | Bug::LowersAnOverlappingGrant => agreed,
                Bug::JumpsToTheGrant => agreed.max(Some(self.grant.until_ms)),
                // The buggy leader relies on its own system clock, which may be one step behind real time.
                Bug::IgnoresTheGrant => Some(self.real_ms - STEP_MS),
            };
            if self.elections < 3 && (self.grant.has_passed(at, agreed) || bug == Bug::IgnoresTheGrant) {
                step(&|next| {
                    next.leader = Some(LeaderClock::start(self.grant, at, agreed));
                    next.proposed.clear();
                    next.elections = self.elections + 1;
                });
            }
            return successors;
        };

        if self.proposed.len() < PROPOSALS_MAX {
            let is_alone = self.proposed.is_empty() || bug == Bug::LowersAnOverlappingGrant;
            step(&|next| next.proposed.push_back((clock.now_ms(), next.leader.as_mut().unwrap().propose(is_alone))));
        }
        step(&|next| next.leader.as_mut().unwrap().freeze(Duration::from_millis(2 * STEP_MS)));
        step(&|next| next.leader = None);
        successors
    }

    /// Lets clients read and write at the leader, and returns the property that they see violated.
    fn observe(&mut self) -> Result<(), &'static str> {
        let Some(clock) = &self.leader else { return Ok(()) };
        let now_ms = clock.now_ms();
        if !clock.is_held() {
            self.lag_ms = self.lag_ms.max(self.real_ms.saturating_sub(now_ms));
        }

        if now_ms < self.seen_ms {
            return Err("an expired key comes back");
        }
        self.seen_ms = now_ms;
        if now_ms + self.lag_ms > self.real_ms {
            return Err("a key expires early");
        }
        Ok(())
    }
}

/// Returns all violations that some order of events leads to.
fn explore(bug: Bug) -> HashSet<&'static str> {
    let grant = Grant { now_ms: BEGIN_MS, until_ms: BEGIN_MS, applied: Duration::from_millis(BEGIN_MS) };
    let proposed = VecDeque::new();
    let first = State { real_ms: BEGIN_MS, leader: None, proposed, grant, seen_ms: 0, lag_ms: 0, elections: 0 };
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

    assert!(seen.iter().any(|state| state.elections == 3 && state.seen_ms == END_MS), "the model gets stuck");
    violations
}

#[test]
fn no_order_of_failovers_and_transfers_expires_a_key_early_or_revives_it() {
    assert_eq!(explore(Bug::None), HashSet::new());
}

#[test]
fn the_model_finds_injected_bugs() {
    assert!(explore(Bug::JumpsToTheGrant).contains("a key expires early"));
    assert!(explore(Bug::IgnoresTheGrant).contains("an expired key comes back"));
    assert!(explore(Bug::LowersAnOverlappingGrant).contains("an expired key comes back"));
}

#[test]
fn a_successor_need_not_wait_after_a_transfer() {
    let ms = Duration::from_millis;
    let mut clock = LeaderClock::start(Grant { now_ms: 5_000, until_ms: 5_000, applied: ms(0) }, ms(0), None);
    let until_ms = clock.propose(true);
    clock.granted(until_ms);
    clock.advance(ms(100), None);
    assert!(!Grant { now_ms: 5_000, until_ms, applied: ms(0) }.has_passed(ms(100), Some(5_100)));

    clock.freeze(ms(1_000));
    assert!(clock.must_lower(until_ms));
    let lowered = Grant { now_ms: clock.now_ms(), until_ms: clock.propose(true), applied: ms(101) };
    assert!(lowered.has_passed(ms(101), None));
}

#[test]
fn a_leader_starts_at_the_agreed_time_after_a_long_outage() {
    let grant = Grant { now_ms: 4_000, until_ms: 5_000, applied: Duration::ZERO };
    assert_eq!(LeaderClock::start(grant, Duration::ZERO, Some(60_000)).now_ms(), 60_000);
}

#[test]
fn a_quorum_of_clocks_must_agree() {
    assert_eq!(agreed(vec![5_000], 1), Some(5_000));
    assert_eq!(agreed(vec![5_000, 1], 3), None, "two clocks that disagree are not a quorum");
    assert_eq!(agreed(vec![5_000, 9_000_000, 5_900], 3), Some(5_900));
    assert_eq!(agreed(vec![1, 5_000, 5_100, 5_200, 9_000], 5), Some(5_100));
    assert_eq!(agreed(vec![5_000], 3), None);
}

#[test]
fn time_follows_the_agreed_time_without_shortening_times_to_live() {
    let ms = Duration::from_millis;
    assert_eq!(advanced(ms(1_000), ms(100), None), ms(1_100));
    assert_eq!(advanced(ms(1_000), ms(2_000), Some(ms(3_500))), ms(3_001));
    assert_eq!(advanced(ms(1_000), ms(100), Some(ms(500))), ms(1_090));
}

#[test]
fn time_jumps_only_to_clocks_that_stay_ahead_or_are_far_ahead() {
    let mut clock = LeaderClock::start(Grant { now_ms: 0, until_ms: 0, applied: Duration::ZERO }, Duration::ZERO, None);
    // Each case lists the elapsed seconds, how many seconds the agreed time is ahead, and the leader's expected time.
    for (at, ahead, expected) in
        [(1, 5, 1), (20, 5, 20), (21, 0, 21), (22, 5, 22), (51, 5, 51), (52, 5, 57), (53, 99, 152)]
    {
        clock.advance(Duration::from_secs(at), Some((at + ahead) * 1_000));
        assert_eq!(clock.wanted.as_secs(), expected, "after {at} s");
    }
}

#[test]
fn an_idle_leader_runs_past_the_logged_grant_and_its_next_entry_covers_that_time() {
    let ms = Duration::from_millis;
    let mut clock = LeaderClock::start(Grant { now_ms: 5_000, until_ms: 5_000, applied: ms(0) }, ms(0), None);
    clock.extend(clock.idle_limit_ms());
    clock.advance(ms(1_000), None);
    assert_eq!((clock.now_ms(), clock.needs_grant()), (6_000, false));

    clock.advance(ms(9_000), None);
    assert_eq!((clock.now_ms(), clock.is_held()), (7_000, true));

    clock.extend(clock.idle_limit_ms());
    let until_ms = clock.propose(true);
    clock.advance(ms(20_000), None);
    assert_eq!((clock.now_ms(), until_ms), (15_000, 15_000));
}

#[test]
fn an_idle_leader_stays_frozen_during_a_transfer() {
    let ms = Duration::from_millis;
    let mut clock = LeaderClock::start(Grant { now_ms: 5_000, until_ms: 6_000, applied: ms(0) }, ms(0), None);
    clock.freeze(ms(1_000));
    clock.extend(clock.idle_limit_ms());
    clock.advance(ms(500), None);
    assert_eq!(clock.now_ms(), 5_000);
}
