//! Races expiry with commits. Clock ticks run on their own thread and must be ordered consistently with commits.

use kvd_engine::Visibility;
use kvd_failpoints::Fault;
use kvd_types::{Condition, Effect, Error, Now, Set, Ttl};

use crate::client::{Client, Journal, open, open_with_two_far_apart, put, put_if, put_until, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const EXPIRING: u64 = 2;
const END_MS: u64 = 10;
const HOUR_MS: u64 = 3_600_000;

/// Races a two-key commit with the expiry of a key that its condition requires. The commit must apply completely, or
/// have no effect and use no revision.
fn refused_by_time() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    client.set(X, 1);
    client.try_set(put_until(EXPIRING, 1, END_MS)).unwrap();

    let writer = spawn(&engine, |client| {
        let sets = vec![put(X, 2), put_if(EXPIRING, 2, Condition::Exists)];
        client.try_multi_set(sets)
    });
    let clock = spawn(&engine, |client| client.engine.tick(END_MS));
    let reader = spawn(&engine, |client| client.get(X).expect("nobody deletes it"));

    clock.join().unwrap();
    let seen = reader.join().unwrap();
    match writer.join().unwrap() {
        Ok(revision) => {
            assert_eq!((client.get(X), client.get(EXPIRING)), (Some((2, revision)), Some((2, revision))));
            assert!(seen == (1, 1) || seen == (2, revision), "X was {seen:?}");
        }
        Err(Error::PreconditionFailed { .. }) => {
            assert_eq!((client.get(X), client.get(EXPIRING)), (Some((1, 1)), None));
            assert_eq!(seen, (1, 1), "a rejected write was visible");
            assert_eq!(engine.revision().0, 2, "a revision was used up");
        }
        Err(other) => panic!("only the condition may fail: {other}"),
    }

    client.set(X, 3);
    client.sweep();
    drop(client);
    Journal::of(&engine);
}

/// Checks that a key that passes an exists condition is unexpired at the commit: a marker written after the tick must
/// get a later revision. The marker is in another bucket, so that it does not wait for the commit's lock.
fn alive_at_the_commit() {
    let (engine, expiring, mark) = open_with_two_far_apart();
    let mut client = Client::new(&engine);
    client.try_set(put_until(expiring, 1, END_MS)).unwrap();

    let writer = spawn(&engine, move |client| client.try_set(put_if(expiring, 2, Condition::Exists)).ok());
    let clock = spawn(&engine, move |client| {
        client.engine.tick(END_MS);
        client.set(mark, 1)
    });

    let marked = clock.join().unwrap();
    let set = writer.join().unwrap();
    assert!(set.is_none_or(|revision| revision < marked), "a set-if-exists succeeded after the key expired");

    client.sweep();
    drop(client);
    Journal::of(&engine);
}

/// Checks that a key read by a transaction is still unexpired when that transaction commits.
fn alive_at_the_end_of_an_update() {
    let (engine, expiring, mark) = open_with_two_far_apart();
    let mut client = Client::new(&engine);
    client.try_set(put_until(expiring, 1, END_MS)).unwrap();

    let updater = spawn(&engine, move |client| {
        let mut update = client.engine.update().unwrap();
        let read = client.read(&mut update, expiring);
        update.set(put(X, 1)).unwrap();
        let committed = client.commit(update);
        if read.is_some() { committed } else { None }
    });
    let clock = spawn(&engine, move |client| {
        client.engine.tick(END_MS);
        client.set(mark, 1)
    });

    let marked = clock.join().unwrap();
    let updated = updater.join().unwrap();
    assert!(
        updated.is_none_or(|revision| revision < marked),
        "the update committed after a key that it read had \
         expired"
    );

    client.sweep();
    drop(client);
    Journal::of(&engine);
}

/// Checks that a key that is overwritten before it expires is never missing.
fn renewed_in_time() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).try_set(put_until(X, 1, END_MS)).unwrap();
    let writer = spawn(&engine, |client| {
        client.set(X, 2);
        client.engine.tick(END_MS);
        client.sweep();
    });
    let reader = spawn(&engine, |client| {
        assert!(client.get_once(X).is_some(), "a key that was renewed in time was missing");
        assert!(client.multi_get(&[X]).of(X).is_some(), "a key that was renewed in time was missing in a multi-get");
    });

    writer.join().unwrap();
    reader.join().unwrap();
    Journal::of(&engine);
}

/// Like `renewed_in_time`, but the new value becomes visible only after an fsync.
fn renewed_before_a_sync() {
    let engine = open(Visibility::WhenDurable, 1);
    Client::new(&engine).try_set(put_until(X, 1, END_MS)).unwrap();
    let sync = |engine: &kvd_engine::Engine| engine.make_visible(engine.seal().0);
    sync(&engine);

    let writer = spawn(&engine, move |client| {
        client.set(X, 2);
        client.engine.tick(END_MS);
        sync(&client.engine);
    });
    let reader = spawn(&engine, |client| {
        assert!(client.get_once(X).is_some(), "a key that was renewed in time was missing");
        assert!(client.multi_get(&[X]).of(X).is_some(), "a key that was renewed in time was missing in a multi-get");
    });

    writer.join().unwrap();
    reader.join().unwrap();
}

/// Like `renewed_before_a_sync`, but an earlier group is in flight.
fn renewed_in_a_later_group() {
    let engine = open(Visibility::WhenDurable, 1);
    Client::new(&engine).try_set(put_until(X, 1, END_MS)).unwrap();
    engine.make_visible(engine.seal().0);
    Client::new(&engine).set(X + 1, 1);
    let (first, _) = engine.seal_overlapping();

    let writer = spawn(&engine, |client| {
        client.set(X, 2);
        client.engine.tick(END_MS);
    });
    let proposer = spawn(&engine, move |client| {
        let (second, _) = client.engine.seal_overlapping();
        for sealed in [first, second] {
            client.engine.make_visible(sealed);
            assert!(client.get_once(X).is_some(), "a key that was renewed in time was missing after a group");
        }
    });
    let reader = spawn(&engine, |client| {
        assert!(client.get_once(X).is_some(), "a key that was renewed in time was missing");
        assert!(client.multi_get(&[X]).of(X).is_some(), "a key that was renewed in time was missing in a multi-get");
    });

    for thread in [writer, proposer, reader] {
        thread.join().unwrap();
    }
}

/// Races a relative TTL with a system clock change. Either the journalled expiry uses the new clock, or the store must
/// know that the times on disk are outdated.
fn given_while_the_clock_is_set() {
    let engine = open(Visibility::Immediate, 1);
    let writer = spawn(&engine, |client| client.try_set(Set { ttl: Ttl::Ms(END_MS), ..put(X, 1) }).unwrap());
    let clock = spawn(&engine, |client| {
        client.engine.tick_to(Now { elapsed_ms: 0, offset_ms: HOUR_MS.cast_signed() });
    });
    writer.join().unwrap();
    clock.join().unwrap();

    let effects: Vec<Effect<'_>> = engine.seal().1.iter().flat_map(kvd_engine::Batch::effects).collect();
    let [Effect::Put { expires_at_ms, .. }] = &effects[..] else { panic!("one commit of one key: {effects:?}") };
    let is_right = *expires_at_ms == Some(HOUR_MS + END_MS);
    assert!(is_right || engine.has_outdated_times(), "a wrong expiry time was journalled: {expires_at_ms:?}");
}

/// Splits segments during a sweep. A later sweep must still find the keys that expire later.
fn swept_beside_splits() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    let until = |numbers: &[u64], at: u64| numbers.iter().map(|number| put_until(*number, 1, at)).collect();
    client.try_multi_set(until(&[1, 2], END_MS)).unwrap();
    client.try_multi_set(until(&[3, 4], 2 * END_MS)).unwrap();

    let clock = spawn(&engine, |client| {
        client.engine.tick(END_MS);
        client.sweep();
    });
    let writer = spawn(&engine, |client| {
        client.multi_set(&[(10, 1), (11, 1), (12, 1)]);
        client.multi_delete(&[10, 11]);
    });

    clock.join().unwrap();
    writer.join().unwrap();

    engine.tick(2 * END_MS);
    client.sweep();
    drop(client);
    Journal::of(&engine);
}

#[test]
fn commit_rejected_by_expiry_has_no_effect() {
    passes(refused_by_time);
}

#[test]
fn key_that_passes_a_condition_is_unexpired_at_the_commit() {
    passes(alive_at_the_commit);
}

#[test]
fn key_read_by_an_update_is_unexpired_at_the_commit() {
    passes(alive_at_the_end_of_an_update);
}

#[test]
fn a_key_that_is_renewed_in_time_never_misses() {
    passes(renewed_in_time);
}

#[test]
fn a_key_that_is_renewed_before_a_sync_never_misses() {
    passes(renewed_before_a_sync);
}

#[test]
fn a_key_that_is_renewed_in_a_later_group_never_misses() {
    passes(renewed_in_a_later_group);
}

#[test]
fn detects_readers_using_the_time_of_the_latest_seal() {
    catches(Fault::ReadersAtLatestSeal, renewed_in_a_later_group);
}

#[test]
fn wrong_expiry_time_never_stays_on_disk() {
    passes(given_while_the_clock_is_set);
}

#[test]
fn detects_readers_using_the_latest_time() {
    catches(Fault::ReadersAtNow, renewed_before_a_sync);
}

#[test]
fn detects_clock_that_is_not_rechecked() {
    catches(Fault::ClockNotChecked, given_while_the_clock_is_set);
}

#[test]
fn sweep_finds_keys_moved_by_concurrent_splits() {
    passes(swept_beside_splits);
}

#[test]
fn detects_undo_that_skips_a_slot() {
    catches(Fault::UndoForgetsSlot, refused_by_time);
}

#[test]
fn detects_expiry_that_is_not_rechecked() {
    catches(Fault::NoExpiryRecheck, alive_at_the_commit);
}

#[test]
fn detects_expiry_that_is_not_rechecked_in_an_update() {
    catches(Fault::NoExpiryRecheck, alive_at_the_end_of_an_update);
}

#[test]
fn detects_time_loaded_after_the_slot() {
    catches(Fault::NowAfterSlot, renewed_in_time);
}
