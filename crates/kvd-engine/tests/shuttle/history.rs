//! Races history reads and rollbacks with writers. A rollback is an ordinary commit with its own revision, and a read
//! at a past revision must return that revision's state.

use kvd_engine::{Config, Engine, Visibility};
use kvd_failpoints::Fault;
use kvd_types::{Command, Condition, Epoch, Error, Etag, Reply, Revision, Rollback};

use crate::client::{Client, Journal, key, put_if, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const Y: u64 = 2;

/// Opens a store that keeps `history` older versions per key.
fn open(history: usize) -> Engine {
    let visibility = Visibility::Immediate;
    Engine::open(Config { visibility, history, segment_buckets_max: 1, journal: true, ..Config::default() })
}

fn roll_back(client: &mut Client, number: u64, to: u64) -> u64 {
    let rollback = Rollback { key: key(number), to: Revision(to), condition: Condition::Always };
    match client.execute(&Command::Rollback(rollback)) {
        Ok(Reply::RolledBack { revision }) => revision.0,
        other => panic!("unexpected reply to a rollback: {other:?}"),
    }
}

/// Races a rollback with a writer that holds the old version's ETag, and with multi-gets.
fn rollback_beside_readers() {
    let engine = open(4);
    let first = Client::new(&engine).set(X, 1);

    let writer = spawn(&engine, move |client| {
        let overwritten = client.set(X, 2);
        client.set(Y, 2);
        (overwritten, roll_back(client, X, first))
    });
    let tag = Etag { epoch: Epoch(0), revision: Revision(first) };
    let owner = spawn(&engine, move |client| client.try_set(put_if(X, 3, Condition::AnyOf(vec![tag]))));
    let reader = spawn(&engine, |client| [client.multi_get(&[X, Y]), client.multi_get(&[Y, X])]);

    let (overwritten, rolled_back) = writer.join().unwrap();
    match owner.join().unwrap() {
        Ok(revision) => {
            assert!(revision < overwritten, "the ETag of revision {first} matched the rollback at {rolled_back}")
        }
        Err(error) => assert!(matches!(error, Error::PreconditionFailed { .. }), "{error}"),
    }
    let seen = reader.join().unwrap();

    let journal = Journal::replay(&engine.seal().1);
    for seen in &seen {
        journal.check(seen);
    }
    assert_eq!(journal.state(rolled_back)[&X], (1, rolled_back));
}

/// Races history reads with a writer, while a view pins a version older than the retained history.
fn the_past_beside_a_writer() {
    let engine = open(1);
    let mut client = Client::new(&engine);
    let first = client.set(X, 1);
    let view = engine.view().unwrap();
    client.set(X, 2);

    let writer = spawn(&engine, move |client| {
        client.set(X, 3);
        client.delete(X);
        client.set(X, 4);
    });
    let reader = spawn(&engine, move |client| {
        let mut reads = Vec::new();
        for revision in first..first + 3 {
            match client.execute(&Command::GetAt { key: key(X), revision: Revision(revision) }) {
                Ok(Reply::Got { entry, .. }) => reads.push((revision, entry.map(|entry| entry.revision.0))),
                Err(Error::VersionDropped { .. } | Error::FutureRevision { .. }) => {}
                other => panic!("{other:?}"),
            }
        }

        let Ok(Reply::History { revision, versions }) = client.execute(&Command::History { key: key(X) }) else {
            panic!()
        };
        (reads, revision, versions)
    });

    writer.join().unwrap();
    let (reads, newest, versions) = reader.join().unwrap();
    drop(view);

    let journal = Journal::replay(&engine.seal().1);
    for (revision, found) in reads {
        let expected = journal.state(revision).get(&X).map(|(_, written)| *written);
        assert_eq!(found, expected, "at revision {revision}");
    }
    // All commits here write X, so its history is the two newest revisions.
    let revisions: Vec<u64> = versions.iter().map(|version| version.revision.0).collect();
    assert_eq!(revisions, [newest.0, newest.0 - 1]);
}

#[test]
fn rollback_is_a_new_version_for_all_clients() {
    passes(rollback_beside_readers);
}

#[test]
fn reads_at_past_revisions_are_correct() {
    passes(the_past_beside_a_writer);
}

#[test]
fn detects_rollback_that_reinstalls_the_old_version() {
    catches(Fault::RollbackReinstalls, rollback_beside_readers);
}

#[test]
fn detects_history_read_without_the_lock() {
    catches(Fault::PastUnlocked, the_past_beside_a_writer);
}
