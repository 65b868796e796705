//! Deterministic simulation tests that run the real protocol code on simulated partitions in simulated time. A seed
//! reproduces any failure.
//!
//! `world` simulates lost log tails, deposed leaders and an unreliable network. `clients` generates requests, and
//! `history` checks the responses.

mod clients;
mod history;
mod world;

use futures_util::FutureExt as _;
use kvd_failpoints::{Fault, inject};
use tokio::runtime::{Builder, LocalOptions};

use self::clients::Workload;
use self::world::World;
use crate::lock_set::LockSet;
use crate::message::{AttemptId, KeyRequest, Message};

fn simulate<T>(future: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build_local(LocalOptions::default());
    runtime.unwrap().block_on(future)
}

fn run(workload: Workload, seed: u64) -> Result<(), String> {
    simulate(clients::run(workload, seed))
}

/// Returns the seeds to test. Set `KVD_SEEDS` to change their number.
fn seeds(default: u64) -> std::ops::Range<u64> {
    0..std::env::var("KVD_SEEDS").map_or(default, |seeds| seeds.parse().unwrap())
}

#[test]
fn histories_are_strictly_serializable_under_faults() {
    for seed in seeds(150) {
        assert_eq!(run(Workload::WithFaults, seed), Ok(()), "seed {seed}");
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn no_request_starves_under_contention() {
    for workload in [Workload::Crowded, Workload::Spread, Workload::Queues] {
        for seed in seeds(5) {
            assert_eq!(run(workload, seed), Ok(()), "seed {seed}");
        }
    }
}

#[test]
fn abort_right_after_prepare_unlocks_immediately() {
    simulate(async {
        let world = World::start(0, false);
        let id = AttemptId { primary: 0, leadership: 0, number: 1 };
        let hold =
            Message::Prepare(id, world.0.clocks[0].next(), KeyRequest { is_whole: true, ..KeyRequest::default() });

        tokio::join!(biased; world.leader(1).handle(hold), world.leader(1).handle(Message::Drop(id)));
        assert!(world.leadership(1).participant.latch(LockSet::Whole).now_or_never().is_some());
    });
}

#[test]
fn every_injected_bug_is_detected() {
    let wrong = "no order";
    let waits = "has waited";
    for (bug, workload, symptoms) in [
        (Fault::HoldRepeated, Workload::WithFaults, &["twice"][..]),
        (Fault::NameUsedAgain, Workload::WithFaults, &[wrong, "in part"]),
        (Fault::AnswerBeforeDecision, Workload::WithFaults, &["is lost"]),
        (Fault::DropUnderWay, Workload::WithFaults, &[wrong, "in part", "is lost"]),
        (Fault::DeposedSaysDrop, Workload::WithFaults, &[wrong, "in part", "is lost"]),
        (Fault::DeposedSaysReleased, Workload::WithFaults, &["in part", "is lost"]),
        (Fault::ForgottenEarly, Workload::WithFaults, &["in part", "is lost"]),
        (Fault::ComparedNotHeld, Workload::WithFaults, &[wrong]),
        (Fault::PrimaryNotLocked, Workload::WithFaults, &[wrong]),
        (Fault::CheckPassesHolds, Workload::WithFaults, &[wrong]),
        (Fault::UnlatchedPassesHolds, Workload::WithFaults, &[wrong]),
        (Fault::NewAge, Workload::Queues, &[waits]),
        (Fault::QueueOvertaken, Workload::Spread, &[waits]),
        (Fault::WaiterBlocksAll, Workload::Crowded, &[waits]),
    ] {
        inject(Some(bug));
        let mut violations =
            (0..if workload == Workload::WithFaults { 1_000 } else { 10 }).filter_map(|seed| run(workload, seed).err());
        let is_found = violations.any(|violation| symptoms.iter().any(|symptom| violation.contains(symptom)));
        assert!(is_found, "{bug:?} was not detected");
    }
}
