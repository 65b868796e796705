//! Races commits that span two databases with a clear. Each commit must be ordered entirely before or after the clear.

use kvd_engine::Visibility;
use kvd_failpoints::Fault;
use kvd_types::{Command, Database, Databases, Key, OnFailure, Reply, Revision, Set, Transaction};

use crate::client::{Client, key, open, spawn};
use crate::run::{catches, passes};

/// Returns the same key name in two databases.
fn both() -> [Key<'static>; 2] {
    [0, 1].map(|number| key(1).in_database(Database::new(number).unwrap()))
}

fn commit(client: &mut Client, command: &Command<'_>) -> Revision {
    client.engine.execute(&mut client.worker, command).unwrap();
    client.worker.position().revision()
}

fn set(client: &mut Client, keys: [Key<'_>; 2]) -> Revision {
    commit(client, &Command::MultiSet { sets: keys.map(|key| Set::new(key, "v")).to_vec() })
}

/// Returns which of the two keys exist, reading them either under their locks or lock-free.
fn found(client: &mut Client, is_locked: bool) -> [bool; 2] {
    let mut read = Command::MultiGet { keys: both().to_vec(), require_all: false };
    if is_locked {
        read = Command::Transaction(Transaction {
            checks: Vec::new(),
            commands: vec![read],
            otherwise: None,
            on_failure: OnFailure::Abort,
            encoder: None,
        });
    }

    let reply = match client.engine.execute(&mut client.worker, &read).unwrap() {
        Reply::Transaction { mut replies, .. } => replies.remove(0).unwrap(),
        reply => reply,
    };
    let Reply::MultiGot { entries, .. } = reply else { panic!("unexpected reply to a multi-get: {reply:?}") };
    [entries[0].is_some(), entries[1].is_some()]
}

/// Races a clear of the second database with two writers that list the keys in opposite orders.
fn writers_beside_a_clear_of_the_second() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    set(&mut client, both());

    let [first, second] = both();
    let clear = Command::ClearDatabases(second.database().into());
    let writers = [both(), [second, first]].map(|keys| spawn(&engine, |client| set(client, keys)));
    let cleared = commit(&mut client, &clear);

    let is_rewritten = writers.map(|writer| writer.join().unwrap()).iter().any(|written| *written > cleared);
    assert_eq!(found(&mut client, false), [true, is_rewritten]);
    assert_eq!(engine.stats().databases[1].keys, u64::from(is_rewritten));
}

fn the_first_write_beside_a_clear_of_all() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    let writer = spawn(&engine, |client| set(client, both()));
    let cleared = commit(&mut client, &Command::ClearDatabases(Databases::ALL));
    let is_rewritten = writer.join().unwrap() > cleared;
    assert_eq!(found(&mut client, false), [is_rewritten; 2]);
}

fn readers_beside_a_clear_of_all() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    set(&mut client, both());
    let readers = [false, true].map(|is_locked| spawn(&engine, move |client| found(client, is_locked)));
    commit(&mut client, &Command::ClearDatabases(Databases::ALL));
    for [first, second] in readers.map(|reader| reader.join().unwrap()) {
        assert_eq!(first, second);
    }
}

#[test]
fn two_database_commit_is_not_lost_in_a_concurrent_clear() {
    passes(writers_beside_a_clear_of_the_second);
    catches(Fault::OtherRootsNotChecked, writers_beside_a_clear_of_the_second);
}

#[test]
fn clear_of_all_databases_includes_a_newly_used_one() {
    passes(the_first_write_beside_a_clear_of_all);
    catches(Fault::NewDatabaseNotCleared, the_first_write_beside_a_clear_of_all);
}

#[test]
fn no_reader_sees_half_of_a_clear() {
    passes(readers_beside_a_clear_of_all);
}
