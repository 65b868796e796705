//! Races the pipelines whose writes pass the sequencer together with other writers, readers, clears, the clock and the flusher.
//! Every write of a pipeline must behave like a commit of its own.

use std::sync::Arc;

use kvd_engine::{Config, Engine};
use kvd_failpoints::Fault;
use kvd_journal::{Options, Policy};
use kvd_testkit::disk::SimDisk;
use kvd_types::{Command, Condition, Delete, Epoch, Reply};

use crate::client::{
    Client, Journal, increment, key, open_with_two_far_apart, put, put_if, put_until, spawn, with_two_far_apart,
};
use crate::run::{catches, passes};

/// Opens a store with a real journal, so that its commits use the workers' lanes.
pub(crate) fn open(disk: &SimDisk) -> Engine {
    let options = Options { epoch: Epoch(1), entropy: 1, segment_bytes: 16 << 10, policy: Policy::Interval(1_000) };
    let config = Config { segment_buckets_max: 1, ..Config::default() };
    Engine::recover(config, Arc::new(disk.clone()), options, 0, 1, &|_| {}).unwrap().0
}

fn set(number: u64, value: u64) -> Command<'static> {
    Command::Set(put(number, value))
}

/// Two pipelines increment two keys in opposite orders. Neither may block the other forever or lose an increment.
fn opposite_orders() {
    let disk = SimDisk::new();
    let (engine, x, y) = with_two_far_apart(open(&disk));
    let writers = [(x, y), (y, x)]
        .map(|(a, b)| spawn(&engine, move |client| client.pipeline(&[increment(a, 1), increment(b, 1)])));
    for writer in writers {
        writer.join().unwrap();
    }

    let mut client = Client::new(&engine);
    assert_eq!([x, y].map(|number| client.get(number).unwrap().0), [2, 2]);
    Journal::on_disk(&engine, &disk);
}

/// Readers must see a pipeline's writes in order, and a view must keep the versions that the pipeline replaces.
fn beside_readers() {
    let disk = SimDisk::new();
    let (engine, x, y) = with_two_far_apart(open(&disk));
    Client::new(&engine).multi_set(&[(x, 1), (y, 1)]);

    let writer =
        spawn(&engine, move |client| client.pipeline(&[set(x, 2), set(y, 2), Command::Delete(Delete::new(key(x)))]));
    let viewer = spawn(&engine, move |client| {
        let view = client.engine.view().unwrap();
        client.look(&view, &[x, y])
    });
    let reader = spawn(&engine, move |client| {
        let later = client.get(y);
        let earlier = client.get(x);
        assert!(
            later.unwrap().0 == 1 || earlier.is_none_or(|(value, _)| value == 2),
            "{later:?} was visible before {earlier:?}"
        );
        client.multi_get(&[x, y])
    });

    writer.join().unwrap();
    let seen = [viewer, reader].map(|reader| reader.join().unwrap());
    let journal = Journal::on_disk(&engine, &disk);
    for seen in &seen {
        journal.check(seen);
    }
}

/// Maintenance prunes several keys with one copy of the read points. It must keep the versions of a view that opens later.
fn pruning_beside_a_new_view() {
    let (engine, x, y) = open_with_two_far_apart();
    let mut client = Client::new(&engine);
    client.multi_set(&[(x, 1), (y, 1)]);
    let view = engine.view().unwrap();
    client.multi_set(&[(x, 2), (y, 2)]);
    drop(view);

    let pruner = spawn(&engine, Client::maintain);
    let viewer = spawn(&engine, move |client| {
        client.pipeline(&[set(x, 3), set(y, 3)]);
        let view = client.engine.view().unwrap();
        client.pipeline(&[set(x, 4), set(y, 4)]);
        client.look(&view, &[x, y])
    });

    pruner.join().unwrap();
    let seen = viewer.join().unwrap();
    Journal::of(&engine).check(&seen);
}

/// A write that changes nothing must be true at the revision of its reply, also between the commits of a pipeline.
fn with_a_write_that_changes_nothing() {
    let disk = SimDisk::new();
    let (engine, x, y) = with_two_far_apart(open(&disk));
    let writer = spawn(&engine, move |client| client.pipeline(&[Command::Delete(Delete::new(key(x))), set(y, 1)]));
    let other = spawn(&engine, move |client| client.pipeline(&[set(x, 1)]));

    let [replies, other_replies] = [writer, other].map(|writer| writer.join().unwrap());
    let Reply::Deleted { revision: deleted_at, found } = replies[0] else { panic!("{replies:?}") };
    let Reply::Set { revision: set_at, .. } = other_replies[0] else { panic!("{other_replies:?}") };
    assert_eq!(found, set_at <= deleted_at);
    Journal::on_disk(&engine, &disk);
}

/// Inserts keys while another writer splits segments and clears the store. The keys must match the journal.
fn beside_splits_and_a_clear() {
    let disk = SimDisk::new();
    let (engine, x, y) = with_two_far_apart(open(&disk));
    let writer = spawn(&engine, move |client| client.pipeline(&[set(x, 1), set(y, 1), set(3, 1), set(4, 1)]));
    let other = spawn(&engine, |client| (client.multi_set(&[(5, 1), (6, 1), (7, 1), (8, 1)]), client.clear()));
    writer.join().unwrap();
    other.join().unwrap();
    Journal::on_disk(&engine, &disk);
}

/// A key that a reader has seen expire must not be revived by a write that required it to exist.
fn beside_the_clock() {
    let engine = open(&SimDisk::new());
    Client::new(&engine).try_set(put_until(1, 1, 10)).unwrap();

    let writer = spawn(&engine, |client| {
        let commands = [Command::Set(put_if(1, 2, Condition::Exists)), set(2, 2)];
        client.engine.execute_batch(&mut client.worker, &commands, Default::default(), |_, _, _| {});
    });
    let reader = spawn(&engine, |client| {
        client.engine.tick(10);
        client.get(1)
    });

    writer.join().unwrap();
    if reader.join().unwrap().is_none() {
        assert_eq!(Client::new(&engine).get(1), None, "an expired key has come back");
    }
}

/// Two workers write to their lanes and the shared queue while the flusher takes them. A restart must find every commit.
fn beside_the_flusher() {
    let disk = SimDisk::new();
    let engine = open(&disk);

    let first = spawn(&engine, |client| (client.pipeline(&[set(1, 1), set(2, 1)]), client.set(1, 2)).0);
    let second = spawn(&engine, |client| {
        client.clear();
        client.pipeline(&[set(2, 3), increment(3, 1)])
    });
    for _ in 0..2 {
        engine.flush(0).unwrap();
    }
    for replies in [first, second].map(|writer| writer.join().unwrap()) {
        assert!(matches!(replies[0], Reply::Set { .. }));
    }

    let state = |engine: &Engine| (engine.revision(), [1, 2, 3].map(|number| Client::new(engine).get(number)));
    let before = state(&engine);
    engine.close();
    engine.finish(0).unwrap();
    drop(engine);
    assert_eq!(state(&open(&disk)), before);
}

#[test]
fn pipelines_in_opposite_orders_finish() {
    passes(opposite_orders);
}

#[test]
fn readers_see_a_pipeline_in_order() {
    passes(beside_readers);
}

#[test]
fn pipeline_orders_a_write_that_changes_nothing() {
    passes(with_a_write_that_changes_nothing);
}

#[test]
fn pipeline_survives_splits_and_a_clear() {
    passes(beside_splits_and_a_clear);
}

#[test]
fn pipeline_revives_no_expired_key() {
    passes(beside_the_clock);
}

#[test]
fn lanes_reach_the_journal_in_order() {
    passes(beside_the_flusher);
}

#[test]
fn detects_pass_that_waits_for_locks() {
    catches(Fault::PassWaitsForLocks, opposite_orders);
}

#[test]
fn detects_pass_that_ignores_a_new_reader() {
    catches(Fault::NeedNotChecked, beside_readers);
}

#[test]
fn detects_pass_that_ignores_a_clear() {
    catches(Fault::RootNotChecked, beside_splits_and_a_clear);
}

#[test]
fn detects_pass_that_ignores_an_expiry() {
    catches(Fault::PassIgnoresExpiry, beside_the_clock);
}

#[test]
fn pruning_keeps_the_versions_of_a_new_view() {
    passes(pruning_beside_a_new_view);
}

#[test]
fn detects_pruning_with_stale_read_points() {
    catches(Fault::StalePointsUsed, pruning_beside_a_new_view);
}
