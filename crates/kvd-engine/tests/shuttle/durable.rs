//! Races readers with writers when commits become visible only once they are durable. Readers must always see exactly
//! the state at the visible revision, regardless of newer commits. One thread acts as the flusher.

use std::time::Duration;

use kvd_engine::{Batch, Engine, Visibility};
use kvd_failpoints::Fault;
use shuttle::future::block_on;

use crate::client::{Client, Journal, Seen, open, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const Y: u64 = 2;

/// Seals and publishes `groups` groups of commits, and reads `keys` after each. No other thread advances the visible
/// revision, so each read must match that revision.
fn flush(client: &mut Client, groups: usize, keys: &[u64]) -> (Vec<Batch>, Vec<Seen>) {
    let mut batches = Vec::new();
    let mut seen = Vec::new();
    for _ in 0..groups {
        let (sealed, group) = client.engine.seal();
        batches.extend(group);
        client.engine.make_visible(sealed);
        let keys = keys.iter().map(|number| (*number, client.get(*number))).collect();
        seen.push(Seen { revision: sealed.0, keys });
    }

    client.maintain();
    (batches, seen)
}

/// Opens a store in which X is visible at revision 1.
fn open_with_x() -> (Engine, Vec<Batch>) {
    let engine = open(Visibility::WhenDurable, 1);
    Client::new(&engine).set(X, 1);
    let (sealed, batches) = engine.seal();
    engine.make_visible(sealed);
    (engine, batches)
}

/// Writes one key several times within each group commit.
fn hot_key() {
    let (engine, mut batches) = open_with_x();
    let writer = spawn(&engine, |client| {
        client.set(X, 2);
        client.set(X, 3);
        client.delete(X);
        client.set(X, 4);
    });
    let flusher = spawn(&engine, |client| flush(client, 3, &[X]));
    let reader = spawn(&engine, |client| {
        let view = client.engine.view().unwrap();
        let seen = [client.look(&view, &[X]), client.look(&view, &[X])];
        drop(view);
        client.maintain();
        seen
    });

    writer.join().unwrap();
    let (flushed, at_visible) = flusher.join().unwrap();
    let viewed = reader.join().unwrap();
    batches.extend(flushed);

    let journal = Journal::after(&engine, batches);
    for seen in at_visible.iter().chain(&viewed) {
        journal.check(seen);
    }
}

/// Writes one key while three groups are in flight, as on the leader of a cluster.
fn hot_key_in_overlapping_groups() {
    let (engine, mut batches) = open_with_x();
    let writer = spawn(&engine, |client| {
        client.set(X, 2);
        client.set(X, 3);
        client.delete(X);
        client.set(X, 4);
        client.set(X, 5);
    });
    let proposer = spawn(&engine, |client| {
        let groups = [(); 3].map(|()| client.engine.seal_overlapping());
        let mut batches = Vec::new();
        let mut seen = Vec::new();
        for (sealed, group) in groups {
            batches.extend(group);
            client.engine.make_visible(sealed);
            seen.push(Seen { revision: sealed.0, keys: [(X, client.get(X))].into_iter().collect() });
        }
        (batches, seen)
    });
    let reader = spawn(&engine, |client| {
        let view = client.engine.view().unwrap();
        let seen = client.look(&view, &[X]);
        drop(view);
        client.maintain();
        [seen, client.multi_get(&[X])]
    });

    writer.join().unwrap();
    let (proposed, at_visible) = proposer.join().unwrap();
    let viewed = reader.join().unwrap();
    batches.extend(proposed);

    let journal = Journal::after(&engine, batches);
    for seen in at_visible.iter().chain(&viewed) {
        journal.check(seen);
    }
}

/// Checks that gets of a key that always exists never miss it and never go backwards.
fn get_beside_overwrites() {
    let (engine, mut batches) = open_with_x();
    let writer = spawn(&engine, |client| {
        client.set(X, 2);
        client.set(X, 3);
        client.maintain();
    });
    let flusher = spawn(&engine, |client| flush(client, 2, &[X]));
    let reader = spawn(&engine, |client| {
        let first = client.get_once(X);
        let second = client.get_once(X);
        assert!(first.is_some() && second.is_some(), "a key that always exists was missing");
        assert!(first <= second, "{first:?}, then {second:?}");
    });

    writer.join().unwrap();
    batches.extend(flusher.join().unwrap().0);
    reader.join().unwrap();
    Journal::after(&engine, batches);
}

/// Checks batched gets of two keys that are always written together. Once one key is seen updated, later reads must be
/// at least as new.
fn batches_beside_overwrites() {
    let engine = open(Visibility::WhenDurable, 1);
    Client::new(&engine).multi_set(&[(X, 1), (Y, 1)]);
    let (sealed, mut batches) = engine.seal();
    engine.make_visible(sealed);

    let writer = spawn(&engine, |client| {
        client.multi_set(&[(X, 2), (Y, 2)]);
        client.multi_set(&[(X, 3), (Y, 3)]);
    });
    let flusher = spawn(&engine, |client| flush(client, 2, &[]));
    let reader = spawn(&engine, |client| {
        let found = client.get_batch(&[X, Y, X]);
        assert!(found.iter().all(Option::is_some), "a key that always exists was missing: {found:?}");
        assert!(found.is_sorted(), "X, Y and X again, of commits of both: {found:?}");
    });

    writer.join().unwrap();
    batches.extend(flusher.join().unwrap().0);
    reader.join().unwrap();
    Journal::after(&engine, batches);
}

/// Races a get that traverses a key's version chain with the publishing and pruning of that chain.
fn get_beside_settling() {
    let (engine, mut batches) = open_with_x();
    Client::new(&engine).set(X, 2);
    let flusher = spawn(&engine, |client| flush(client, 1, &[]));
    let reader = spawn(&engine, |client| assert!(client.get_once(X).is_some(), "a key that always exists was missing"));
    batches.extend(flusher.join().unwrap().0);
    reader.join().unwrap();
    Journal::after(&engine, batches);
}

/// Races a multi-get with a visible revision that advances without touching any bucket. X is created at revision 1 and
/// deleted at revision 2.
fn multi_get_beside_visible() {
    let engine = open(Visibility::WhenDurable, 1);
    let mut client = Client::new(&engine);
    client.multi_set(&[(X, 1), (Y, 1)]);
    let (sealed, mut batches) = engine.seal();
    client.delete(X);

    let flusher = spawn(&engine, move |client| {
        client.engine.make_visible(sealed);
        flush(client, 1, &[X, Y])
    });
    let reader = spawn(&engine, |client| [client.multi_get(&[X, Y]), client.multi_get(&[Y, X])]);

    let (flushed, at_visible) = flusher.join().unwrap();
    let seen = reader.join().unwrap();
    batches.extend(flushed);

    let journal = Journal::after(&engine, batches);
    for seen in at_visible.iter().chain(&seen) {
        journal.check(seen);
    }
}

#[test]
fn readers_see_exactly_the_durable_state_of_a_hot_key() {
    passes(hot_key);
}

#[test]
fn readers_see_exactly_the_state_of_each_overlapping_group() {
    passes(hot_key_in_overlapping_groups);
}

#[test]
fn detects_pruning_that_ignores_earlier_groups() {
    catches(Fault::PruneIgnoresEarlierGroups, hot_key_in_overlapping_groups);
}

#[test]
fn a_get_never_misses_a_key_that_is_only_overwritten() {
    passes(get_beside_overwrites);
}

#[test]
fn batched_gets_are_monotonic() {
    passes(batches_beside_overwrites);
}

#[test]
fn get_never_misses_a_key_during_pruning() {
    passes(get_beside_settling);
}

#[test]
fn multi_get_reports_a_valid_revision_while_visibility_advances() {
    passes(multi_get_beside_visible);
}

#[test]
fn detects_pruning_that_ignores_the_sealed_group() {
    catches(Fault::PruneIgnoresSealed, hot_key);
}

#[test]
fn detects_visible_revision_cached_for_a_batch() {
    catches(Fault::VisibleRemembered, batches_beside_overwrites);
}

#[test]
fn detects_revision_loaded_before_the_old_version() {
    catches(Fault::RevisionBeforeOld, get_beside_settling);
}

/// Makes writers wait for a flusher that sleeps when idle. No wake-up may be lost.
fn answers_beside_a_flusher() {
    let engine = open(Visibility::WhenDurable, 1);
    let writers = [X, Y].map(|key| {
        spawn(&engine, move |client| {
            client.set(key, 1);
            block_on(client.engine.reached(client.worker.position())).unwrap();
        })
    });
    let flusher = spawn(&engine, |client| {
        let mut batches = Vec::new();
        while batches.len() < 2 {
            client.engine.sleep_until_commits(Duration::from_secs(1));
            let (sealed, group) = client.engine.seal();
            batches.extend(group);
            client.engine.make_visible(sealed);
        }
        batches
    });

    for writer in writers {
        writer.join().unwrap();
    }
    Journal::after(&engine, flusher.join().unwrap());
}

#[test]
fn no_wake_up_is_lost() {
    passes(answers_beside_a_flusher);
}

#[test]
fn detects_check_before_waiter_registration() {
    catches(Fault::CheckedThenRegistered, answers_beside_a_flusher);
}
