//! A model of members that probe each other over a faulty network. It explores every set of broken directions among three and
//! four members, and a sample among five.

use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const ADDRESSES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The ticks after which every member has noticed a change, and has reported it to the others.
const SETTLED_TICKS: u32 = TICKS + 3;

/// The connections that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Affected {
    New,
    Existing,
    All,
}

/// The rule by which a leader chooses its successor.
#[derive(Clone, Copy)]
enum Rule {
    Shipped,
    /// The injected bug: the leader compares the broken links, and ignores that members notice an event at different times.
    FewerBroken,
}

struct World {
    members: Vec<Reachability>,
    /// The order in which the members tick.
    order: Vec<usize>,
    /// The directions that fail, as pairs of the connecting and the accepting member.
    broken: BTreeSet<(usize, usize)>,
    affected: Affected,
    stopped: Option<usize>,
    rule: Rule,
    /// Every member that has led, in order.
    leaders: Vec<usize>,
}

impl World {
    fn settled(size: usize, rule: Rule, random: &mut SmallRng) -> World {
        let mut order = Vec::from_iter(0..size);
        order.shuffle(random);
        let members = (0..size).map(|_| Reachability::default()).collect();
        let broken = BTreeSet::new();
        let affected = Affected::All;
        let mut world = World { members, order, broken, affected, stopped: None, rule, leaders: vec![0] };

        world.run(SETTLED_TICKS);
        world
    }

    fn leader(&self) -> usize {
        *self.leaders.last().unwrap()
    }

    fn others(&self, member: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.members.len()).filter(move |other| *other != member)
    }

    fn works(&self, from: usize, to: usize) -> bool {
        !self.broken.contains(&(from, to)) && ![Some(from), Some(to)].contains(&self.stopped)
    }

    /// Returns the number of members with which a member has a link in both directions.
    fn links(&self, member: usize) -> usize {
        self.others(member).filter(|other| self.works(member, *other) && self.works(*other, member)).count()
    }

    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for member in self.order.clone() {
                if self.stopped != Some(member) {
                    self.tick(member);
                }
            }
        }
    }

    fn tick(&mut self, from: usize) {
        let others = self.others(from).map(|other| ADDRESSES[other]).collect();
        self.members[from].tick(ADDRESSES[from], others);
        // The probes take time, so the leader decides before their responses arrive.
        self.choose_leader();

        let view = self.members[from].view();
        for to in self.others(from) {
            let is_unaffected = |unaffected| self.affected == unaffected && self.stopped.is_none();
            let opens = self.works(from, to) || is_unaffected(Affected::Existing);
            let answers = self.works(from, to) || is_unaffected(Affected::New);

            self.members[from].note_opened(ADDRESSES[to], if opens { Ok(()) } else { Err("timed out".to_owned()) });
            if answers {
                self.members[to].note_view(view.clone());
                let response = self.members[to].view();
                self.members[from].note_answer(ADDRESSES[to]);
                self.members[from].note_view(response);
            }
        }
        self.choose_leader();
    }

    fn choose_leader(&mut self) {
        let leader = &self.members[self.leader()];
        let views = match self.rule {
            Rule::Shipped => leader.better_members(),
            Rule::FewerBroken => {
                let views = ADDRESSES.iter().filter_map(|address| leader.view_of(address));
                views.filter(|view| view.broken_count() < leader.view().broken_count()).collect()
            }
        };

        let next = views.first().and_then(|view| ADDRESSES.iter().position(|address| *address == view.address));
        self.leaders.extend(next);
    }
}

/// Calls `check` for each explored fault, once the members have had the time to act on it.
fn for_each_fault(check: impl Fn(&World, &str)) {
    let mut random = SmallRng::seed_from_u64(1);
    for (size, affected) in
        [(3, Affected::New), (3, Affected::Existing), (3, Affected::All), (4, Affected::All), (5, Affected::All)]
    {
        let pairs = (0..size).flat_map(|from| (0..size).map(move |to| (from, to)));
        let pairs: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
        // A direction fails in a quarter of the sample.
        let sample = (0..200).map(|_| random.random::<u32>() & random.random::<u32>()).collect();
        let masks: Vec<u32> = if size < 5 { (0..1 << pairs.len()).collect() } else { sample };

        for mask in masks {
            let mut world = World::settled(size, Rule::Shipped, &mut random);
            let broken = pairs.iter().enumerate().filter(|(bit, _)| mask >> bit & 1 == 1);
            world.broken = broken.map(|(_, pair)| *pair).collect();
            world.affected = affected;

            world.run(SETTLED_TICKS);
            check(&world, &format!("{affected:?} connections fail in {:?}", world.broken));
        }
    }
}

#[test]
fn leadership_goes_to_the_best_connected_member_and_requests_find_a_relay() {
    for_each_fault(|world, fault| {
        let links = Vec::from_iter(world.leaders.iter().map(|leader| world.links(*leader)));
        assert!(links.is_sorted_by(|before, after| before < after), "{fault}: the leaders were {:?}", world.leaders);

        let leader = world.leader();
        for other in world.others(leader).filter(|other| world.works(leader, *other)) {
            assert!(world.links(other) <= world.links(leader), "{fault}: {other} is better than {leader}");
            let is_worse = world.members[leader].is_worse(ADDRESSES[other]);
            assert_eq!(is_worse, world.links(other) < world.links(leader), "{fault}: {other} under {leader}");
        }

        for from in 0..world.members.len() {
            for to in world.others(from) {
                let is_relay = |via: &usize| *via != to && world.works(from, *via) && world.works(*via, to);
                let expected = world.others(from).find(is_relay).filter(|_| !world.works(from, to));
                let relay = world.members[from].relay_to(ADDRESSES[to]);
                assert_eq!(relay, expected.map(|via| ADDRESSES[via]), "{fault}: from {from} to {to}");
            }
        }
    });
}

#[test]
fn a_member_with_a_broken_link_stays_worse_while_probes_on_other_links_are_lost() {
    for seed in 0..200 {
        let mut random = SmallRng::seed_from_u64(seed);
        let size = random.random_range(3..=5);
        let mut world = World::settled(size, Rule::Shipped, &mut random);
        let cut = BTreeSet::from([(1, 2), (2, 1)]);
        world.broken = cut.clone();
        world.run(SETTLED_TICKS);

        let lost = (random.random_range(0..size), random.random_range(0..size));
        world.broken.insert(lost);
        for tick in 0..SETTLED_TICKS {
            world.run(1);
            world.broken = cut.clone();
            assert!(world.members[0].is_worse(ADDRESSES[1]), "seed {seed}: {tick} ticks after the loss of {lost:?}");
        }
        assert_eq!(world.leaders, [0], "seed {seed}");
    }
}

/// Stops, pauses or isolates a follower, and lets each of its links return up to two ticks late. Returns whether the leadership
/// has moved, or the leader has raised an alarm about a link or would refuse a transfer.
fn is_disturbed_by_an_outage(rule: Rule, seed: u64) -> bool {
    let mut random = SmallRng::seed_from_u64(seed);
    let size = random.random_range(3..=5);
    let mut world = World::settled(size, rule, &mut random);
    let follower = random.random_range(1..size);
    let mut has_alarm = false;
    let mut run = |world: &mut World, ticks| {
        for _ in 0..ticks {
            world.run(1);
            has_alarm |= ADDRESSES.iter().any(|address| !world.members[0].failures_of(address).is_empty());
            has_alarm |= ADDRESSES.iter().any(|address| world.members[0].is_worse(address));
        }
    };

    world.broken = world.others(follower).flat_map(|other| [(follower, other), (other, follower)]).collect();
    world.stopped = random.random_bool(0.7).then_some(follower);
    let outage_ticks = random.random_range(1..3 * TICKS);
    run(&mut world, outage_ticks);

    let has_restarted = world.stopped.take().is_some() && random.random();
    if has_restarted {
        world.members[follower] = Reachability::default();
    }
    for _ in 0..2 {
        world.broken.retain(|_| random.random());
        run(&mut world, 1);
    }
    world.broken.clear();
    run(&mut world, SETTLED_TICKS);

    // After a very short outage, a late link is broken although its member has never fallen silent. That alarm is true.
    (has_alarm && outage_ticks >= SILENT_TICKS) || world.leaders != [0]
}

#[test]
fn a_member_that_stops_or_returns_moves_no_leadership_and_raises_no_alarm() {
    assert_eq!((0..1_000).find(|seed| is_disturbed_by_an_outage(Rule::Shipped, *seed)), None);
}

#[test]
fn the_removal_of_a_running_member_moves_no_leadership() {
    for seed in 0..100 {
        let mut random = SmallRng::seed_from_u64(seed);
        let size = random.random_range(3..=5);
        let mut world = World::settled(size, Rule::Shipped, &mut random);

        // Each member drops the removed one at its own next tick.
        world.members.pop();
        world.order.retain(|member| *member != size - 1);
        world.run(SETTLED_TICKS);
        assert_eq!(world.leaders, [0], "seed {seed}");
    }
}

#[test]
fn the_model_detects_a_leader_that_compares_only_the_broken_links() {
    assert!((0..1_000).any(|seed| is_disturbed_by_an_outage(Rule::FewerBroken, seed)));
}
