//! Explores every interleaving of a few pushes and blocking pops on the real queues. The lists are counters, and each step is
//! atomic in the engine, because it holds either the bucket locks or the lock of the queues. For streams, the counters are
//! the entries that a consumer group has not received.

use std::collections::HashSet;

use kvd_types::{Key, Kind};

use super::{Queues, Wakeup};

const GROUP: &[u8] = b"group";

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    /// A client joins the queues after its attempt, and does not try again.
    JoinsAfterItsAttempt,
    LeavesWithoutWaking,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Pushing(usize),
    /// The actor has committed to this list, and has not woken anyone yet. A served client then leaves with its ID, if it has
    /// one.
    Waking(usize, Option<u64>),
    Starting,
    Joining,
    Waiting(u64),
    Attempting(u64),
    FoundNothing(u64),
    Served(u64),
    Done,
}

#[derive(Clone, Debug)]
struct World {
    queues: Queues,
    kind: Kind,
    lengths: [u8; 2],
    /// The lists that each actor waits for, and its next step.
    actors: Vec<(&'static [usize], Step)>,
}

fn key(list: usize) -> Key<'static> {
    Key::new(vec![list as u8]).unwrap()
}

impl World {
    /// Pops from the first list that has a member. A pop of the last member deletes the list, and wakes nobody.
    fn pop(&mut self, lists: &[usize], id: Option<u64>) -> Option<Step> {
        let list = *lists.iter().find(|list| self.lengths[**list] > 0)?;
        self.lengths[list] -= 1;
        Some(if self.lengths[list] > 0 { Step::Waking(list, id) } else { id.map_or(Step::Done, Step::Served) })
    }

    fn leave(&mut self, id: u64, is_served: bool, bug: Option<Bug>) -> Step {
        match bug {
            Some(Bug::LeavesWithoutWaking) => drop(self.queues.remove(id)),
            _ => drop(self.queues.leave(id, is_served)),
        }
        Step::Done
    }

    /// Returns the world after an actor's next step, or `None` if the actor is asleep or done.
    fn after_step(mut self, actor: usize, bug: Option<Bug>) -> Option<World> {
        let (lists, step) = self.actors[actor];
        let keys: Vec<_> = lists.iter().copied().map(key).collect();

        self.actors[actor].1 = match step {
            Step::Pushing(list) => {
                self.lengths[list] += 1;
                Step::Waking(list, None)
            }
            Step::Waking(list, id) => {
                let is_consumer = self.kind == Kind::Stream && !lists.is_empty();
                let wakeup = if is_consumer { Wakeup::Group(GROUP.to_vec()) } else { Wakeup::Kind(self.kind) };
                self.queues.wake(&key(list), &wakeup);
                id.map_or(Step::Done, Step::Served)
            }
            Step::Starting if self.queues.are_contested(keys.iter(), self.kind) => Step::Joining,
            Step::Starting => self.pop(lists, None).unwrap_or(Step::Joining),
            Step::Joining => {
                let group = (self.kind == Kind::Stream).then(|| GROUP.to_vec());
                let id = self.queues.join(keys, self.kind, group);
                let skips_attempt = bug == Some(Bug::JoinsAfterItsAttempt) && self.queues.begin_turn(id);
                if skips_attempt { Step::FoundNothing(id) } else { Step::Waiting(id) }
            }
            Step::Waiting(id) => self.queues.begin_turn(id).then_some(Step::Attempting(id))?,
            Step::Attempting(id) => self.pop(lists, Some(id)).unwrap_or(Step::FoundNothing(id)),
            Step::FoundNothing(id) => {
                self.queues.end_turn(id);
                Step::Waiting(id)
            }
            Step::Served(id) => self.leave(id, true, bug),
            Step::Done => return None,
        };

        Some(self)
    }

    /// Returns the world after the first actor has timed out or disconnected, if it is waiting.
    fn after_timeout(mut self, bug: Option<Bug>) -> Option<World> {
        let (Step::Waiting(id) | Step::Attempting(id)) = self.actors[0].1 else { return None };
        self.actors[0].1 = self.leave(id, false, bug);
        Some(self)
    }
}

/// Returns a state in which nothing can happen any more, although a client waits for a list that has members.
fn find_lost_wake_up(kind: Kind, bug: Option<Bug>) -> Option<World> {
    let scenarios: [(&[&[usize]], [usize; 2]); 3] =
        [(&[&[0], &[0], &[0]], [0, 0]), (&[&[0, 1], &[1]], [0, 1]), (&[&[1], &[0, 1]], [1, 1])];
    let mut worlds = Vec::from(scenarios.map(|(clients, pushes)| {
        let clients = clients.iter().map(|lists| (*lists, Step::Starting));
        let actors = clients.chain(pushes.map(|list| (&[][..], Step::Pushing(list)))).collect();
        World { queues: Queues::default(), kind, lengths: [0; 2], actors }
    }));

    let mut seen = HashSet::new();
    while let Some(world) = worlds.pop() {
        let steps: Vec<_> = (0..world.actors.len()).filter_map(|actor| world.clone().after_step(actor, bug)).collect();

        let starves =
            |(lists, step): &(&[usize], Step)| *step != Step::Done && lists.iter().any(|list| world.lengths[*list] > 0);
        if steps.is_empty() && world.actors.iter().any(starves) {
            return Some(world);
        }

        let successors = steps.into_iter().chain(world.after_timeout(bug));
        worlds.extend(successors.filter(|next| seen.insert(format!("{next:?}"))));
    }

    None
}

#[test]
fn no_interleaving_loses_a_wake_up() {
    for kind in [Kind::List, Kind::Stream] {
        let lost = find_lost_wake_up(kind, None);
        assert!(lost.is_none(), "{lost:#?}");
    }
}

#[test]
fn the_model_finds_injected_bugs() {
    for kind in [Kind::List, Kind::Stream] {
        assert!(find_lost_wake_up(kind, Some(Bug::JoinsAfterItsAttempt)).is_some());
        assert!(find_lost_wake_up(kind, Some(Bug::LeavesWithoutWaking)).is_some());
    }
}
