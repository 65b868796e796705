//! Tests the sequencer's invariants: the journal is in revision order, and size totals match the revision reported with
//! them. Also tests that a reader gets an error once its versions are reclaimed under memory pressure.

use kvd_engine::{Config, Engine, Visibility};
use kvd_failpoints::Fault;
use kvd_types::{Command, Error, Set};

use crate::client::{Client, Journal, key, open, open_with_two_far_apart, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const Y: u64 = 2;

/// Races two writers that use different buckets. The journal must have their commits in revision order.
fn two_writers() {
    let (engine, x, y) = open_with_two_far_apart();
    let first = spawn(&engine, move |client| (client.set(x, 1), client.multi_set(&[(x, 2), (3, 2)]), client.delete(x)));
    let second = spawn(&engine, move |client| (client.set(y, 1), client.delete(y), client.set(y, 3)));
    first.join().unwrap();
    second.join().unwrap();
    Journal::of(&engine);
}

/// Reads statistics during writes and a clear. The sizes must match the revision reported with them.
fn sizes_beside_writers() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).multi_set(&[(X, 1), (3, 333)]);

    let writer = spawn(&engine, |client| {
        client.set(Y, 22);
        client.set(X, 4444);
        client.delete(X);
    });
    let clearer = spawn(&engine, |client| client.clear());
    let counter = spawn(&engine, |client| [client.engine.stats(), client.engine.stats(), client.engine.stats()]);

    writer.join().unwrap();
    clearer.join().unwrap();
    let counted = counter.join().unwrap();

    let journal = Journal::of(&engine);
    for stats in counted {
        let state = journal.state(stats.revision.0);
        assert_eq!(stats.totals.keys, state.len() as u64, "keys at revision {}", stats.revision);
        let value_bytes: usize = state.values().map(|(value, _)| value.to_string().len()).sum();
        assert_eq!(stats.totals.value_bytes, value_bytes as u64, "bytes of values at revision {}", stats.revision);
    }
}

/// Reads a deleted key through a view under memory pressure. The view must return the key or an error.
fn a_view_that_loses_its_versions() {
    let engine = Engine::open(Config { memory_bytes_max: 128 << 10, ..Config::default() });
    let mut client = Client::new(&engine);
    let set = |number: u64, bytes: usize| Command::Set(Set::new(key(number), vec![b'1'; bytes]));
    client.execute(&set(X, 40_000)).unwrap();
    let view = engine.view().unwrap();

    let writer = spawn(&engine, move |client| {
        client.delete(X);
        // The write may be rejected while the reclaimed version is still being read.
        let result = client.execute(&set(Y, 100_000));
        assert!(matches!(result, Ok(_) | Err(Error::MemoryFull { .. })), "{result:?}");
    });
    let reader = spawn(&engine, move |client| {
        for _ in 0..2 {
            match view.get(&client.engine, &mut client.worker, &key(X)) {
                Ok(entry) => assert!(entry.is_some(), "a key whose version was reclaimed appeared to be missing"),
                Err(error) => assert_eq!(error, Error::SnapshotTooOld { revision: view.revision() }),
            }
        }
    });

    writer.join().unwrap();
    reader.join().unwrap();
    client.execute(&set(3, 20_000)).expect("the write fits once the view's versions are freed");
}

#[test]
fn the_journal_is_in_order() {
    passes(two_writers);
}

#[test]
fn sizes_match_their_revision() {
    passes(sizes_beside_writers);
}

#[test]
fn view_returns_its_state_or_an_error() {
    passes(a_view_that_loses_its_versions);
}

#[test]
fn detects_commit_queued_outside_the_sequencer() {
    catches(Fault::QueuedOutsideSeq, two_writers);
}

#[test]
fn detects_sizes_updated_outside_the_sequencer() {
    catches(Fault::CountedOutsideSeq, sizes_beside_writers);
}

#[test]
fn detects_revocation_not_checked_after_the_read() {
    catches(Fault::RevokedNotSeen, a_view_that_loses_its_versions);
}
