//! A model of how a member that has lost data is replaced, explored in every order of events.
//!
//! Three machines run Raft with joint consensus. Elections and replication are single steps, and any machine may be slow or cut
//! off, so deposed leaders keep acting. Machine 1 is wiped or restored from an old copy at any moment. The rule: a member that
//! may have forgotten something rejoins under a new ID, catches up as a learner, and is swapped for its old ID in one joint
//! change.

use std::collections::{BTreeSet, HashSet};

/// The ID that machine 1 gets when it rejoins. The first IDs are the machines' numbers.
const NEW_ID: usize = 3;
const FIRST_VOTERS: u8 = 0b0111;
const TERMS_MAX: u8 = 3;
const WRITES_MAX: u8 = 2;

const LOST: &str = "a committed entry is lost";
const TWO_LEADERS: &str = "a term has two leaders";
const FRAGILE: &str = "one more failure stops the cluster";

#[derive(Clone, Copy, PartialEq)]
enum Scenario {
    Wiped,
    /// The current leader reaches the restored member before any candidate or deposed leader does.
    Restored,
    /// Any member may reach the restored member first. A restored directory looks like a restart, so no rule can
    /// prevent data loss in this case.
    RestoredUnnoticed,
}

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    ReusesId,
    KeepsOldVoter,
    CountsRestoredMember,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Entry {
    term: u8,
    /// The old and the new voters as bit sets, equal outside a joint configuration. `None` for a write.
    voters: Option<[u8; 2]>,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Machine {
    id: usize,
    term: u8,
    log: Vec<Entry>,
    /// On a leader, how many entries each ID has acknowledged.
    matched: Option<[usize; 4]>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    machines: [Machine; 3],
    committed: Vec<Entry>,
    /// The terms that had a leader, as a bit set.
    elected: u8,
    writes: u8,
    has_failed: bool,
    /// Machine 1 was restored, and only the current leader can reach it so far.
    is_shielded: bool,
}

impl Machine {
    fn voters(&self) -> [u8; 2] {
        self.log.iter().rev().find_map(|entry| entry.voters).unwrap_or([FIRST_VOTERS; 2])
    }

    fn is_quorum(&self, ids: u8) -> bool {
        self.voters().iter().all(|voters| 2 * (voters & ids).count_ones() > voters.count_ones())
    }

    fn freshness(&self) -> (u8, usize) {
        (self.log.last().map_or(0, |entry| entry.term), self.log.len())
    }
}

type Step = Result<State, &'static str>;

impl State {
    fn successors(&self, scenario: Scenario, bug: Bug) -> Vec<Step> {
        let mut steps = Vec::new();
        if !self.has_failed {
            let id = if scenario == Scenario::Wiped && bug != Bug::ReusesId { NEW_ID } else { 1 };
            let mut next = State { has_failed: true, is_shielded: scenario == Scenario::Restored, ..self.clone() };
            next.machines[1] = Machine { id, ..Machine::default() };
            steps.push(Ok(next));
        }

        for machine in 0..3 {
            for other in (0..3).filter(|other| *other != machine) {
                steps.extend(self.elect(machine, &[machine, other]));
                steps.extend(self.replicate(machine, other, bug));
            }
            steps.extend(self.elect(machine, &[0, 1, 2]));
            steps.extend(self.write(machine));
            steps.extend(self.change_voters(machine, bug));
        }
        steps
    }

    fn elect(&self, candidate: usize, electors: &[usize]) -> Option<Step> {
        let machine = &self.machines[candidate];
        let electorate = electors.iter().map(|at| &self.machines[*at]);
        let term = electorate.clone().map(|elector| elector.term).max()? + 1;
        let wins = machine.is_quorum(electorate.clone().map(|elector| 1 << elector.id).sum())
            && machine.voters().iter().any(|voters| voters & 1 << machine.id != 0)
            && electorate.clone().all(|elector| elector.freshness() <= machine.freshness());
        if !wins || term > TERMS_MAX || self.is_shielded && electors.contains(&1) {
            return None;
        }

        if self.elected & 1 << term != 0 {
            return Some(Err(TWO_LEADERS));
        }
        if !machine.log.starts_with(&self.committed) && self.elected < 1 << term {
            return Some(Err(LOST));
        }

        let mut next = State { elected: self.elected | 1 << term, ..self.clone() };
        for at in electors {
            next.machines[*at].term = term;
            next.machines[*at].matched = None;
        }
        next.machines[candidate].matched = Some([0; 4]);
        Some(Ok(next))
    }

    fn write(&self, leader: usize) -> Option<Step> {
        let Machine { term, matched, .. } = self.machines[leader];
        if matched.is_none() || self.writes >= WRITES_MAX {
            return None;
        }

        let mut next = State { writes: self.writes + 1, ..self.clone() };
        next.machines[leader].log.push(Entry { term, voters: None });
        Some(Ok(next))
    }

    fn replicate(&self, from: usize, to: usize, bug: Bug) -> Option<Step> {
        let leader = &self.machines[from];
        let follower = &self.machines[to];
        let mut matched = leader.matched?;
        let is_current = self.elected < 2 << leader.term;
        if follower.term > leader.term || self.is_shielded && to == 1 && !is_current {
            return None;
        }

        let mut next = State { is_shielded: self.is_shielded && to != 1, ..self.clone() };
        if follower.log.len() < matched[follower.id] {
            if bug != Bug::CountsRestoredMember {
                next.machines[to] = Machine { id: NEW_ID, ..Machine::default() };
            }
            return Some(Ok(next));
        }

        next.machines[to] = Machine { id: follower.id, term: leader.term, log: leader.log.clone(), matched: None };
        matched[follower.id] = leader.log.len();
        matched[leader.id] = leader.log.len();
        next.machines[from].matched = Some(matched);

        let holders = (0..4).filter(|id| matched[*id] == leader.log.len()).map(|id| 1 << id).sum();
        if leader.freshness().0 == leader.term && leader.is_quorum(holders) && !self.committed.starts_with(&leader.log)
        {
            if !leader.log.starts_with(&self.committed) {
                return Some(Err(LOST));
            }
            next.committed.clone_from(&leader.log);
        }
        Some(Ok(next))
    }

    /// Starts the joint configuration change that replaces the old ID once the learner has caught up, or completes a
    /// change that any leader has started.
    fn change_voters(&self, at: usize, bug: Bug) -> Option<Step> {
        let leader = &self.machines[at];
        let matched = leader.matched?;
        if leader.freshness().0 != leader.term || !self.committed.starts_with(&leader.log) {
            return None;
        }

        let voters = match leader.voters() {
            [old, new] if old != new => [new, new],
            [FIRST_VOTERS, _] if matched[NEW_ID] == leader.log.len() => {
                [FIRST_VOTERS, if bug == Bug::KeepsOldVoter { 0b1111 } else { 0b1101 }]
            }
            _ => return None,
        };

        let mut next = self.clone();
        next.machines[at].log.push(Entry { term: leader.term, voters: Some(voters) });

        let running: u8 = self.machines.iter().map(|machine| 1 << machine.id).sum();
        let survives = |failed: &Machine| next.machines[at].is_quorum(running & !(1 << failed.id));
        Some(if voters[0] == voters[1] && !self.machines.iter().all(survives) { Err(FRAGILE) } else { Ok(next) })
    }
}

/// Returns the violations that some order of events leads to, and whether some order completes a replacement.
fn explore(scenario: Scenario, bug: Bug) -> (BTreeSet<&'static str>, bool) {
    let machines = [0, 1, 2].map(|id| Machine { id, ..Machine::default() });
    let first = State { machines, committed: Vec::new(), elected: 0, writes: 0, has_failed: false, is_shielded: false };
    let mut seen = HashSet::new();
    let mut open = vec![first];
    let mut violations = BTreeSet::new();

    while let Some(state) = open.pop() {
        for step in state.successors(scenario, bug) {
            match step {
                Err(violation) => _ = violations.insert(violation),
                Ok(next) if seen.insert(next.clone()) => open.push(next),
                Ok(_) => {}
            }
        }
    }

    let is_replaced = seen.iter().any(|state| state.committed.iter().any(|entry| entry.voters == Some([0b1101; 2])));
    (violations, is_replaced)
}

#[test]
fn a_wiped_or_restored_member_is_replaced_without_losing_a_committed_entry() {
    for scenario in [Scenario::Wiped, Scenario::Restored] {
        assert_eq!(explore(scenario, Bug::None), (BTreeSet::new(), true));
    }
}

#[test]
fn the_model_finds_injected_bugs() {
    assert!(explore(Scenario::Wiped, Bug::ReusesId).0.is_superset(&[LOST, TWO_LEADERS].into()));
    assert!(explore(Scenario::Wiped, Bug::KeepsOldVoter).0.contains(FRAGILE));
    assert!(explore(Scenario::Restored, Bug::CountsRestoredMember).0.contains(LOST));
}

#[test]
fn a_restored_member_that_votes_before_the_leader_notices_can_lose_a_committed_entry() {
    assert!(explore(Scenario::RestoredUnnoticed, Bug::None).0.contains(LOST));
}
