//! An exhaustively explored model of moving a partition's replicas, which calls the real decision functions.
//!
//! Nodes learn of a new layout at different times, status reports can be arbitrarily stale, and join requests can
//! arrive late. No voter's data may be deleted, three voters must remain, and the replicas must always be able to
//! converge on the last layout.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use kvd_cluster::{LeaderStep, MemberInfo, OwnStep, ReplicaStatus, leader_step, own_step};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

/// Node 3 takes over the replica and the leadership from node 0, and then returns both.
const LAYOUTS: [[usize; 3]; 3] = [[0, 1, 2], [3, 1, 2], [0, 1, 2]];

/// The nodes whose replicas move. Nodes 1 and 2 always keep their replicas and never lead.
const MOVING: [usize; 2] = [0, 3];

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    AsksOnlyBeforeClosing,
    RemovesAtOnce,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Replica {
    id: u64,
    /// Whether the replica is a voter according to its own log, which may be stale.
    votes: bool,
    phase: Phase,
}

/// The phases of deleting a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Hash)]
enum Phase {
    Open,
    Asked,
    Closed,
    AskedAgain,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// Maps each member ID to its node and whether it is a voter.
    members: BTreeMap<u64, (usize, bool)>,
    leader: u64,
    replicas: [Option<Replica>; 4],
    /// The index of the layout that each node currently uses.
    layouts: [usize; 4],
    /// In-flight join requests.
    entering: BTreeSet<(u64, usize)>,
}

impl State {
    fn first() -> State {
        let replica = |id| Some(Replica { id, votes: true, phase: Phase::Open });
        let members = (0..3).map(|node| (node as u64, (node, true))).collect();
        State {
            members,
            leader: 0,
            replicas: [replica(0), replica(1), replica(2), None],
            layouts: [0; 4],
            entering: [].into(),
        }
    }

    fn runs(&self, id: u64, node: usize) -> bool {
        self.replicas[node].is_some_and(|replica| replica.id == id && replica.phase < Phase::Closed)
    }

    fn is_safe(&self) -> bool {
        let voters = || self.members.iter().filter(|(_, (_, is_voter))| *is_voter);
        voters().count() >= 3
            && voters().all(|(id, (node, _))| self.replicas[*node].is_some_and(|replica| replica.id == *id))
    }

    fn is_at_rest(&self) -> bool {
        let nodes: BTreeSet<_> = self.members.values().copied().collect();
        nodes == [(0, true), (1, true), (2, true)].into()
            && self.members[&self.leader].0 == 0
            && self.replicas[3].is_none()
    }

    /// Renumbers the member IDs from 0, preserving their order, which keeps the state space finite.
    fn renumbered(mut self) -> State {
        let replica_ids = self.replicas.iter().flatten().map(|replica| replica.id);
        let ids: BTreeSet<u64> = replica_ids
            .chain(self.members.keys().copied())
            .chain(self.entering.iter().map(|request| request.0))
            .collect();

        let new = |id: u64| ids.range(..id).count() as u64;
        self.members = self.members.iter().map(|(id, member)| (new(*id), *member)).collect();
        self.entering = self.entering.iter().map(|(id, node)| (new(*id), *node)).collect();
        for replica in self.replicas.iter_mut().flatten() {
            replica.id = new(replica.id);
        }
        State { leader: new(self.leader), ..self }
    }

    fn next(&self, bug: Bug) -> Vec<State> {
        let mut next = Vec::new();
        let mut step = |change: &dyn Fn(&mut State)| {
            let mut state = self.clone();
            change(&mut state);
            next.push(state.renumbered());
        };

        for node in MOVING {
            step(&|state| state.layouts[node] = (self.layouts[node] + 1).min(LAYOUTS.len() - 1));
            self.own_steps(node, bug, &mut step);
        }

        for &(id, node) in &self.entering {
            // The leader adds a learner, promotes it once it has responded, or abandons the request.
            step(&|state| _ = state.entering.remove(&(id, node)));
            match self.members.get(&id) {
                None if self.members.len() < 5 => step(&|state| _ = state.members.insert(id, (node, false))),
                Some(_) if self.runs(id, node) => step(&|state| _ = state.members.insert(id, (node, true))),
                _ => {}
            }
        }

        let wanted = LAYOUTS[self.layouts[self.members[&self.leader].0]];
        let describe = |(&id, &(node, is_voter)): (&u64, &(usize, bool))| MemberInfo {
            id,
            address: NODES[node].to_owned(),
            is_leader: id == self.leader,
            is_voter: is_voter || bug == Bug::RemovesAtOnce,
            behind: Some(0),
            last_contact: self.runs(id, node).then_some(Duration::ZERO),
            clock_ahead_ms: None,
            has_problem: false,
        };
        let members: Vec<_> = self.members.iter().map(describe).collect();
        match leader_step(&members, &wanted.map(|node| NODES[node]), |_| true) {
            Some(LeaderStep::Remove(id)) => step(&|state| _ = state.members.remove(&id)),
            Some(LeaderStep::TransferLeadership(id)) => step(&|state| state.leader = id),
            None => {}
        }
        next
    }

    fn own_steps(&self, node: usize, bug: Bug, step: &mut impl FnMut(&dyn Fn(&mut State))) {
        let is_wanted = LAYOUTS[self.layouts[node]].contains(&node);
        let Some(replica) = self.replicas[node] else {
            if own_step(is_wanted, None) == Some(OwnStep::Copy) {
                let new = Replica { id: 99, votes: false, phase: Phase::Open };
                step(&|state| state.replicas[node] = Some(new));
            }
            return;
        };

        let mut set = |replica: Option<Replica>| step(&|state| state.replicas[node] = replica);
        let listed = self.members.get(&replica.id).map(|member| member.1);
        let is_out = listed.is_none() || bug == Bug::AsksOnlyBeforeClosing;
        match replica.phase {
            Phase::Open => {}
            Phase::Asked => return set(Some(Replica { phase: Phase::Closed, ..replica })),
            Phase::Closed if is_out => return set(Some(Replica { phase: Phase::AskedAgain, ..replica })),
            Phase::Closed => return set(Some(Replica { phase: Phase::Open, ..replica })),
            Phase::AskedAgain => return set(None),
        }

        if let Some(is_voter) = listed {
            set(Some(Replica { votes: is_voter, ..replica }));
        }
        // The status report is either current or predates the replica's join.
        for reported in [listed, None] {
            match own_step(is_wanted, Some(ReplicaStatus { votes: replica.votes, listed: reported })) {
                Some(OwnStep::Enter) if self.entering.iter().all(|request| request.1 != node) => {
                    step(&|state| _ = state.entering.insert((replica.id, node)));
                }
                Some(OwnStep::Drop) if listed.is_none() => {
                    step(&|state| state.replicas[node] = Some(Replica { phase: Phase::Asked, ..replica }));
                }
                _ => {}
            }
        }
    }
}

/// Returns all reachable states with their predecessors, or the first unsafe state.
fn explore(bug: Bug) -> Result<HashMap<State, Vec<State>>, Box<State>> {
    let mut predecessors = HashMap::from([(State::first(), Vec::new())]);
    let mut open = vec![State::first()];
    while let Some(state) = open.pop() {
        if !state.is_safe() {
            return Err(Box::new(state));
        }
        for next in state.next(bug) {
            if !predecessors.contains_key(&next) {
                open.push(next.clone());
            }
            predecessors.entry(next).or_default().push(state.clone());
        }
    }
    Ok(predecessors)
}

#[test]
fn three_voters_keep_their_data_and_replicas_converge() {
    let mut states = explore(Bug::None).unwrap();
    assert!(states.keys().any(|state| state.members[&state.leader].0 == 3 && state.replicas[0].is_none()));

    let is_end = |state: &&State| state.is_at_rest() && MOVING.iter().all(|node| state.layouts[*node] == 2);
    let mut open: Vec<State> = states.keys().filter(is_end).cloned().collect();
    while let Some(state) = open.pop() {
        open.extend(states.remove(&state).into_iter().flatten());
    }
    assert_eq!(states.keys().next(), None, "this state cannot reach the final layout");
}

#[test]
fn injected_bugs_are_detected() {
    for bug in [Bug::AsksOnlyBeforeClosing, Bug::RemovesAtOnce] {
        assert!(explore(bug).is_err());
    }
}
