//! A model of three nodes that explores every order of probes, joins and lost disks.
//!
//! The first node runs [`Survey`], and may run twice. Any empty node may join any cluster at any time, which includes everything
//! that the rules allow.

use std::collections::HashSet;

use super::*;

const NODES: usize = 3;

/// The index of the second process that answers at the first address.
const TWIN: usize = NODES;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    SilenceIsEmpty,
    OneRound,
    ServesEarly,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Process {
    id: u64,
    /// The cluster whose data is on the disk.
    cluster: Option<usize>,
    survey: Survey,
    /// The answers of the current round so far.
    answers: Vec<Option<Probe>>,
    may_create: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    processes: Vec<Process>,
    /// For each cluster, whether it has served clients.
    has_served: Vec<bool>,
    lost_disks_left: u64,
}

fn empty(process: u64) -> Probe {
    Probe { process, state: NodeState::Empty(String::new()) }
}

fn started(id: u64) -> Process {
    Process { id, cluster: None, survey: Survey::new(empty(id)), answers: Vec::new(), may_create: false }
}

impl World {
    /// Returns the number of addresses at which a process has the data of `cluster`.
    fn copies(&self, cluster: usize) -> usize {
        let holders = (0..self.processes.len()).filter(|at| self.processes[*at].cluster == Some(cluster));
        BTreeSet::from_iter(holders.map(|at| at % NODES)).len()
    }

    fn with(&self, change: impl FnOnce(&mut World)) -> World {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    fn successors(&self, bug: Bug) -> Vec<World> {
        let mut next = Vec::new();
        for (at, process) in self.processes.iter().enumerate() {
            if process.cluster.is_some() {
                if self.lost_disks_left > 0 {
                    next.push(self.with(|world| {
                        world.processes[at] = started(10 * world.lost_disks_left + at as u64);
                        world.lost_disks_left -= 1;
                    }));
                }
                continue;
            }

            let store = |world: &mut World, cluster| {
                world.processes[at] = Process { cluster: Some(cluster), ..started(process.id) }
            };
            if process.may_create {
                next.push(self.with(|world| {
                    store(world, world.has_served.len());
                    world.has_served.push(false);
                }));
                continue;
            }

            let existing = (0..self.has_served.len()).filter(|cluster| self.copies(*cluster) > 0);
            next.extend(existing.map(|cluster| self.with(|world| store(world, cluster))));
            if at % NODES == 0 {
                next.extend(
                    self.possible_answers(process.answers.len(), bug)
                        .map(|answer| self.with(|world| world.processes[at].receive(answer, bug))),
                );
            }
        }

        let needed = if bug == Bug::ServesEarly { 2 } else { NODES };
        let complete = (0..self.has_served.len()).filter(|cluster| self.copies(*cluster) >= needed);
        next.extend(complete.map(|cluster| self.with(|world| world.has_served[cluster] = true)));
        next
    }

    fn possible_answers(&self, address: usize, bug: Bug) -> impl Iterator<Item = Option<Probe>> {
        let answer = |process: &Process| match process.cluster {
            Some(_) => Some(Probe { process: process.id, state: NodeState::Forming }),
            None => Some(empty(process.id)),
        };
        let silence = (bug == Bug::SilenceIsEmpty).then(|| empty(100 + address as u64));
        self.processes.iter().skip(address).step_by(NODES).map(answer).chain([silence])
    }

    fn violation(&self) -> Option<&'static str> {
        let served = || (0..self.has_served.len()).filter(|cluster| self.has_served[*cluster]);
        if served().filter(|cluster| self.copies(*cluster) > NODES / 2).count() > 1 {
            return Some("two clusters serve");
        }

        let has_twin = self.processes.len() > TWIN;
        let creates = self.processes.iter().any(|process| process.may_create);
        (creates && !has_twin && served().any(|cluster| self.copies(cluster) > 0))
            .then_some("a cluster is created beside surviving data")
    }
}

impl Process {
    fn receive(&mut self, answer: Option<Probe>, bug: Bug) {
        self.answers.push(answer);
        if self.answers.len() == NODES {
            let answers = std::mem::take(&mut self.answers);
            if bug == Bug::OneRound {
                self.survey.step(&answers);
            }
            self.may_create = self.survey.step(&answers) == FormationStep::Create;
        }
    }
}

/// Returns the first violation, or else whether any cluster gets to serve.
fn explore(processes: u64, lost_disks: u64, bug: Bug) -> Result<bool, &'static str> {
    let first =
        World { processes: (0..processes).map(started).collect(), has_served: Vec::new(), lost_disks_left: lost_disks };
    let mut seen = HashSet::from([first.clone()]);
    let mut open = vec![first];
    while let Some(world) = open.pop() {
        world.violation().map_or(Ok(()), Err)?;
        open.extend(world.successors(bug).into_iter().filter(|next| seen.insert(next.clone())));
    }
    Ok(seen.iter().any(|world| world.has_served.contains(&true)))
}

#[test]
fn no_cluster_is_created_while_any_data_survives() {
    assert_eq!(explore(3, 3, Bug::None), Ok(true));
    for bug in [Bug::SilenceIsEmpty, Bug::OneRound] {
        assert_eq!(explore(3, 3, bug), Err("a cluster is created beside surviving data"));
    }
}

#[test]
fn at_most_one_cluster_serves_if_the_first_node_runs_twice() {
    assert_eq!(explore(4, 0, Bug::None), Ok(true));
    assert_eq!(explore(4, 0, Bug::ServesEarly), Err("two clusters serve"));
}

#[test]
fn each_obstacle_is_named() {
    let other = Probe { process: 3, state: NodeState::Empty("other".to_owned()) };
    for (answers, obstacle) in [
        ([Some(empty(1)), None], Obstacle::Silent(vec![1])),
        ([Some(empty(2)), Some(empty(3))], Obstacle::NotListed),
        ([Some(empty(1)), Some(other)], Obstacle::OtherSettings(1, "other".to_owned())),
        ([Some(empty(1)), Some(empty(1))], Obstacle::SameProcess),
        ([Some(empty(2)), Some(empty(1))], Obstacle::Creation),
    ] {
        let mut survey = Survey::new(empty(1));
        for _ in 0..3 {
            assert_eq!(survey.step(&answers), FormationStep::Wait(obstacle.clone()));
        }
    }
}
