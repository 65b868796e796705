//! Deterministic simulation tests that run the real protocol code on simulated partitions in simulated time. A seed
//! reproduces any failure.
//!
//! `world` simulates lost log tails, deposed leaders and an unreliable network. `clients` generates requests, and
//! `history` checks the responses.

mod clients;
mod history;
mod world;

use futures_util::FutureExt as _;
use tokio::runtime::{Builder, LocalOptions};

use self::clients::Work;
use self::world::World;
use crate::footprint::Footprint;
use crate::message::{Message, Name, Want};
use crate::planted::{Bug, PLANTED};

fn simulate<T>(future: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build_local(LocalOptions::default());
    runtime.unwrap().block_on(future)
}

fn run(work: Work, seed: u64) -> Result<(), String> {
    simulate(clients::run(work, seed))
}

/// Returns the seeds to test. Set `KVD_SEEDS` to change their number.
fn seeds(default: u64) -> std::ops::Range<u64> {
    0..std::env::var("KVD_SEEDS").map_or(default, |seeds| seeds.parse().unwrap())
}

#[test]
fn histories_are_strictly_serializable_under_faults() {
    seeds(150).for_each(|seed| assert_eq!(run(Work::WithFaults, seed), Ok(()), "seed {seed}"));
}

#[test]
fn no_request_starves_under_contention() {
    for work in [Work::Crowded, Work::Spread, Work::Queues] {
        seeds(5).for_each(|seed| assert_eq!(run(work, seed), Ok(()), "seed {seed}"));
    }
}

#[test]
fn abort_right_after_prepare_unlocks_immediately() {
    simulate(async {
        let (world, name) = (World::start(0, false), Name { home: 0, reign: 0, number: 1 });
        let hold = Message::Hold(name, world.0.ages[0].next(), Want { is_whole: true, ..Want::default() });
        tokio::join!(biased; world.leader(1).answer(hold), world.leader(1).answer(Message::Drop(name)));
        assert!(world.reign(1).ledger.pass(Footprint::Whole).now_or_never().is_some());
    });
}

#[test]
fn every_injected_bug_is_detected() {
    let (wrong, waits) = ("no order", "has waited");
    for (bug, work, symptoms) in [
        (Bug::HoldRepeated, Work::WithFaults, &["twice"][..]),
        (Bug::NameUsedAgain, Work::WithFaults, &[wrong, "in part"]),
        (Bug::AnswerBeforeDecision, Work::WithFaults, &["is lost"]),
        (Bug::DropUnderWay, Work::WithFaults, &[wrong, "in part", "is lost"]),
        (Bug::DeposedSaysDrop, Work::WithFaults, &[wrong, "in part", "is lost"]),
        (Bug::DeposedSaysReleased, Work::WithFaults, &["in part", "is lost"]),
        (Bug::ForgottenEarly, Work::WithFaults, &["in part", "is lost"]),
        (Bug::ComparedNotHeld, Work::WithFaults, &[wrong]),
        (Bug::HomeNotHeld, Work::WithFaults, &[wrong]),
        (Bug::CheckPassesHolds, Work::WithFaults, &[wrong]),
        (Bug::NewAge, Work::Queues, &[waits]),
        (Bug::QueueOvertaken, Work::Spread, &[waits]),
        (Bug::WaiterBlocksAll, Work::Crowded, &[waits]),
    ] {
        PLANTED.set(Some(bug));
        let mut flaws = (0..if work == Work::WithFaults { 1_000 } else { 10 }).filter_map(|seed| run(work, seed).err());
        let is_found = flaws.any(|flaw| symptoms.iter().any(|symptom| flaw.contains(symptom)));
        assert!(is_found, "{bug:?} was not detected");
    }
}
