//! Tests read-your-writes for pipelined commands. A client sees its writes before other clients do, in the same batch
//! and in later ones, and such reads wait for the same fsync as the writes.

use bytes::Bytes;
use kvd_engine::{Config, Engine, Visibility, Worker};
use kvd_failpoints::{Fault, inject};
use kvd_types::*;

use crate::durable::life::key;

/// Opens a store whose commits become visible only when the test publishes them.
fn open() -> (Engine, Worker) {
    let engine = Engine::open(Config { visibility: Visibility::WhenDurable, journal: true, ..Config::default() });
    let worker = engine.worker();
    (engine, worker)
}

/// Runs a batch, and returns the value of `a` that each command read together with the command's position.
fn run(engine: &Engine, worker: &mut Worker, unanswered: u64, commands: &[Command<'_>]) -> Vec<(Option<Bytes>, u64)> {
    let mut results = Vec::new();
    engine.execute_batch(worker, commands, Revision(unanswered).into(), |_, reply, position| {
        let entry = match reply.unwrap() {
            Reply::Got { entry, .. } => entry,
            Reply::MultiGot { mut entries, .. } => entries.swap_remove(0),
            _ => None,
        };
        results.push((entry.map(|entry| entry.value), position.revision().0));
    });
    results
}

/// Checks that a batch's writes are visible to that batch and to the client's next batch, but not to other clients.
fn own_writes_are_seen() -> Result<(), String> {
    let (engine, mut worker) = open();
    let set = Command::Set(Set::new(key("a"), "1"));
    let get = || Command::Get { key: key("a") };
    let reads =
        [get(), Command::Peek { key: key("a") }, Command::MultiGet { keys: vec![key("a")], require_all: false }];
    let expect = |results: Vec<(Option<Bytes>, u64)>, value: Option<&'static str>, position: u64| {
        let value = value.map(Bytes::from);
        let is_right = results.iter().all(|results| *results == (value.clone(), position));
        if is_right { Ok(()) } else { Err(format!("{results:?}, and should be {value:?} at {position}")) }
    };

    let batch = [&[set][..], &reads].concat();
    expect(run(&engine, &mut worker, 0, &batch).split_off(1), Some("1"), 1)?;
    assert_eq!(worker.position().revision(), Revision(1), "a batch's position is that of its latest command");
    expect(run(&engine, &mut worker, 1, &reads), Some("1"), 1)?;

    // Simulate another client, which has no pending responses.
    expect(run(&engine, &mut worker, 0, &reads), None, 0)?;

    let (sealed, _) = engine.seal();
    engine.make_visible(sealed);
    expect(run(&engine, &mut worker, 1, &reads), Some("1"), 0)?;

    let delete = Command::Delete(Delete::new(key("a")));
    expect(run(&engine, &mut worker, 1, &[&[delete][..], &reads].concat()).split_off(1), None, 2)
}

#[test]
fn a_client_sees_its_own_writes_and_others_do_not() {
    own_writes_are_seen().unwrap();

    let (engine, mut worker) = open();
    run(&engine, &mut worker, 0, &[Command::Set(Set::new(key("a"), "1")), Command::Get { key: key("a") }]);
    let operations = engine.stats().operations;
    assert_eq!((operations.sets, operations.hits, operations.misses), (1, 1, 0), "a get is counted once");
}

#[test]
fn detects_pipeline_that_misses_its_own_writes() {
    inject(Some(Fault::OwnWritesNotSeen));
    own_writes_are_seen().unwrap_err();
}
