//! Checks the rules of overlapping batches and pipelined appends between distant members. Each rule has a bug that its test
//! detects.

use std::time::Duration;

use futures_util::future::join_all;
use kvd_engine::Engine;
use kvd_failpoints::{Fault, inject_in_process};
use tokio::task::JoinHandle;

use crate::members::faults::INJECTION_LOCK;
use crate::members::group::{Group, LONG_ELECTION, overlaps, read, write};
use crate::members::time::{pass, until};

const ONE_WAY: Duration = Duration::from_millis(10);

const WRITERS: u64 = 8;

/// Starts a group in which batches have begun to overlap, and returns it with its leader's store.
async fn distant_group() -> (Group, Engine) {
    let group = Group::of_three_apart(1, LONG_ELECTION, ONE_WAY).await;
    let engine = group.running[&group.leader().await].engine.clone();

    let before = overlaps();
    let has_overlapped = async || {
        write_concurrently(&engine, 2, "warm-up").await;
        (overlaps() > before).then_some(())
    };
    until("overlapping batches", has_overlapped).await;
    (group, engine)
}

/// Lets each writer set a key of its own `count` times, and returns the number of writes that failed.
async fn write_concurrently(engine: &Engine, count: usize, value: &str) -> usize {
    let writer = async |number: u64| {
        pass(number * 3).await;
        let mut failures = 0;
        for _ in 0..count {
            failures += usize::from(write(engine, &format!("key {number}"), value).await.is_err());
        }
        failures
    };
    join_all((0..WRITERS).map(writer)).await.into_iter().sum()
}

/// Runs a scenario on a new group, with `fault` injected.
async fn run<T>(fault: Option<Fault>, scenario: impl AsyncFnOnce(&mut Group, Engine) -> T) -> T {
    let (mut group, engine) = distant_group().await;
    inject_in_process(fault);
    let outcome = scenario(&mut group, engine).await;
    inject_in_process(None);

    for id in [1, 2, 3] {
        group.stop(id).await;
    }
    outcome
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_appends_stay_in_order_so_no_entry_is_sent_twice() {
    const COUNT: usize = 20;
    const VALUE_BYTES: usize = 20_000;
    let has_resent = async |group: &mut Group, engine: Engine| {
        group.settle().await;
        let before = group.network.appended_bytes();
        assert_eq!(write_concurrently(&engine, COUNT, &"v".repeat(VALUE_BYTES)).await, 0);
        group.settle().await;

        // The headers of all messages are smaller than three values.
        let values = (group.network.appended_bytes() - before) / VALUE_BYTES;
        values > 2 * WRITERS as usize * COUNT + 3
    };

    let _alone = INJECTION_LOCK.write().await;
    assert!(!run(None, has_resent).await);

    // The bug only allows appends to overtake each other, so the writes are repeated until two do.
    let resends = async |group: &mut Group, engine: Engine| {
        until("an entry that is sent twice", async || has_resent(group, engine.clone()).await.then_some(())).await;
    };
    run(Some(Fault::AppendsUnordered), resends).await;
}

/// Writes up to `rounds` batches whose entries need several appends, so that the first entries commit long before the batch is
/// visible. Returns whether a follower was ahead of the leader's readers.
async fn is_follower_ahead(group: &Group, engine: &Engine, rounds: usize) -> bool {
    // The writes queue up behind the first batch of each round.
    group.network.set_delay(10 * ONE_WAY);
    let value = "v".repeat(900 << 10);
    let names = Vec::from_iter((0..16).map(|number| format!("large {number}")));
    let writing = async {
        for _ in 0..rounds {
            // Otherwise, each write would wait for the followers to allocate space, and form a batch of its own.
            engine.ensure_capacity(&mut engine.worker(), 16 << 20).unwrap();
            join_all(names.iter().map(|name| write(engine, name, &value))).await;
        }
    };

    let watching = async {
        // The followers are read first, so a leader that merely advances meanwhile is not behind them.
        while group.running.values().all(|member| member.engine.revision() <= engine.revision()) {
            pass(1).await;
        }
    };
    tokio::select! {
        () = writing => false,
        () = watching => true,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_follower_is_ahead_of_the_leaders_readers() {
    let _alone = INJECTION_LOCK.write().await;
    assert!(!run(None, async |group, engine| is_follower_ahead(group, &engine, 2).await).await);

    let bug = Some(Fault::CommitAnnouncedEarly);
    assert!(run(bug, async |group, engine| is_follower_ahead(group, &engine, 10).await).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_batch_follows_one_that_raft_has_rejected() {
    // A batch without its predecessor halts the members.
    let has_halted = async |group: &mut Group, engine: Engine| {
        let is_halted = || group.running.values().any(|member| member.cluster.halt().is_some());
        let mut rejections = 0;
        let has_enough = async || {
            rejections += usize::from(write_concurrently(&engine, 1, "v").await > 0);
            (rejections >= 20 || is_halted()).then_some(())
        };
        until("rejected batches", has_enough).await;
        is_halted()
    };

    let _alone = INJECTION_LOCK.write().await;
    assert!(!run(Some(Fault::SecondBatchRejected), has_halted).await);
    assert!(run(Some(Fault::ProposedAfterRejection), has_halted).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_fails_every_batch_in_flight() {
    let _alone = INJECTION_LOCK.write().await;
    let scenario = async |group: &mut Group, engine: Engine| {
        let leader = group.leader().await;
        for other in [1, 2, 3] {
            group.network.cut(leader, other);
            group.network.cut(other, leader);
        }

        // A slow leader can put any number of writes into its first batch, so writes continue until a second batch is in flight
        // or the first one has ended.
        let before = overlaps();
        let mut writes: Vec<JoinHandle<_>> = Vec::new();
        let has_enough = async || {
            if overlaps() > before || writes.first().is_some_and(JoinHandle::is_finished) {
                return Some(());
            }

            let engine = engine.clone();
            let name = format!("key {}", writes.len() as u64 % WRITERS);
            writes.push(tokio::spawn(async move { write(&engine, &name, "lost").await }));
            None
        };
        until("a second batch, or the end of the first", has_enough).await;
        let has_overlapped = overlaps() > before;
        for outcome in join_all(writes).await {
            assert!(outcome.unwrap().is_err());
        }

        let others = group.running.iter().filter(|(id, _)| **id != leader);
        let others: Vec<_> = others.map(|(_, member)| &member.cluster).collect();
        until("the next leader", async || others.iter().any(|member| member.is_leader()).then_some(())).await;

        group.network.heal();
        group.settle().await;
        for (member, number) in
            group.running.values().flat_map(|member| (0..WRITERS).map(move |number| (member, number)))
        {
            assert_eq!(read(&member.engine, &format!("key {number}")).as_deref(), Some("warm-up"));
        }
        has_overlapped
    };

    // A leader stops overlapping batches if its recent ones were slow, and a leader that is cut off cannot revise that decision.
    // On a starved CPU, the scenario therefore needs several attempts.
    until("a second batch in flight", async || run(None, scenario).await.then_some(())).await;
}
