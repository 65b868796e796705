//! Races read-write transactions with each other and with single commands. Each must read one consistent state, and its
//! reads must still be valid when it commits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kvd_engine::Visibility;
use kvd_failpoints::Fault;
use kvd_testkit::history::serializable::{Mode, Outcome, Transaction, assert_serializable};
use kvd_testkit::history::{Process, Version, merge};

use crate::client::{Client, Found, Journal, open, open_with_two_far_apart, put, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const Y: u64 = 2;

/// Tests write skew: each thread creates its key if the other's key is absent, and only one may succeed.
fn write_skew_by_creation() {
    let (engine, x, y) = open_with_two_far_apart();
    let create = |mine: u64, other: u64| {
        spawn(&engine, move |client| {
            let mut update = client.engine.update().unwrap();
            if client.read(&mut update, other).is_none() {
                update.set(put(mine, 1)).unwrap();
            }
            client.commit(update)
        })
    };
    let first = create(x, y);
    let second = create(y, x);
    first.join().unwrap();
    second.join().unwrap();

    let mut client = Client::new(&engine);
    assert!(client.get(x).is_none() || client.get(y).is_none(), "both found the other's key absent");
    drop(client);
    Journal::of(&engine);
}

/// Runs concurrent transfers between two keys. Every transaction must see the same total.
fn constant_sum() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).multi_set(&[(X, 60), (Y, 40)]);
    let transfer = || {
        spawn(&engine, |client| {
            let mut update = client.engine.update().unwrap();
            let value = |found: Found| found.expect("nobody deletes it").0;
            let x = value(client.read(&mut update, X));
            let y = value(client.read(&mut update, Y));
            assert_eq!(x + y, 100, "a mix of two states at revision {}", update.revision());

            update.set(put(X, x - 10)).unwrap();
            update.set(put(Y, y + 10)).unwrap();
            let committed = client.commit(update);
            client.maintain();
            committed
        })
    };

    let transfers = [transfer(), transfer()];
    let committed = transfers.into_iter().filter_map(|transfer| transfer.join().unwrap()).count();
    let x = Client::new(&engine).get(X).expect("nobody deletes it").0;
    assert_eq!(x, 60 - 10 * committed as u64, "{committed} transfers were committed");
    Journal::of(&engine);
}

/// Races two increments inside transactions. If both read the same version, one must conflict and retry.
fn increments_inside_updates() {
    let engine = open(Visibility::Immediate, 1);
    let adder = || {
        spawn(&engine, |client| {
            loop {
                let mut update = client.engine.update().unwrap();
                client.increment_inside(&mut update, X, 1);
                if client.commit(update).is_some() {
                    return;
                }
            }
        })
    };
    let adders = [adder(), adder()];
    for adder in adders {
        adder.join().unwrap();
    }

    assert_eq!(Client::new(&engine).get(X).unwrap().0, 2, "an increment was lost");
    Journal::of(&engine);
}

/// Checks serialisability when one transaction reads X and writes Y, a second thread writes X, and a third reads both.
fn reads_hold_at_the_commit() {
    let engine = open(Visibility::Immediate, 1);
    let clock = Arc::new(AtomicU64::new(0));
    let process = |id: u32| {
        let clock = Arc::clone(&clock);
        // SeqCst gives all events one order; shuttle uses one OS thread
        Process::new(id, move || clock.fetch_add(1, Ordering::SeqCst))
    };
    let version = |found: Found| found.map(|(value, revision)| Version { value, revision: Some(revision) });
    let mut updater = process(1);
    let mut writer = process(2);
    let mut reader = process(3);

    let first = spawn(&engine, move |client| {
        let invocation = updater.invoke();
        let mut update = client.engine.update().unwrap();
        let read_revision = Some(update.revision().0);
        let reads = vec![(X, version(client.read(&mut update, X)))];
        update.set(put(Y, 1)).unwrap();
        let committed = client.commit(update);
        let outcome = committed.map_or(Outcome::Aborted, |revision| Outcome::Committed { revision: Some(revision) });
        let writes = vec![(Y, Some(1))];
        updater.respond(invocation, Transaction { mode: Mode::Update, outcome, read_revision, reads, writes });
        updater.into_records()
    });

    let second = spawn(&engine, move |client| {
        for value in 1..=2 {
            let invocation = writer.invoke();
            let outcome = Outcome::Committed { revision: Some(client.set(X, value)) };
            let writes = vec![(X, Some(value))];
            writer.respond(
                invocation,
                Transaction { mode: Mode::OneShot, outcome, read_revision: None, reads: vec![], writes },
            );
        }
        writer.into_records()
    });

    let third = spawn(&engine, move |client| {
        for _ in 0..2 {
            let invocation = reader.invoke();
            let seen = client.multi_get(&[X, Y]);
            let reads = seen.keys.iter().map(|(number, found)| (*number, version(*found))).collect();
            let read_revision = Some(seen.revision);
            let outcome = Outcome::Committed { revision: None };
            reader.respond(
                invocation,
                Transaction { mode: Mode::OneShot, outcome, read_revision, reads, writes: vec![] },
            );
        }
        reader.into_records()
    });

    let records = [first.join().unwrap(), second.join().unwrap(), third.join().unwrap()];
    assert_serializable(&merge(records));
    Journal::of(&engine);
}

#[test]
fn reads_of_absent_keys_prevent_write_skew() {
    passes(write_skew_by_creation);
}

#[test]
fn an_update_reads_one_state() {
    passes(constant_sum);
}

#[test]
fn every_increment_inside_an_update_counts() {
    passes(increments_inside_updates);
}

#[test]
fn reads_of_an_update_are_valid_at_its_commit() {
    passes(reads_hold_at_the_commit);
}

#[test]
fn detects_unlocked_read_set() {
    catches(Fault::ReadSetUnlocked, write_skew_by_creation);
}

#[test]
fn detects_untracked_absence() {
    catches(Fault::AbsentNotRead, write_skew_by_creation);
}

#[test]
fn detects_rule_that_does_not_track_absence() {
    catches(Fault::AbsentNotRead, increments_inside_updates);
}

#[test]
fn detects_update_that_reads_the_latest_state() {
    catches(Fault::UpdateReadsNewest, constant_sum);
}
