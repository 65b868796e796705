//! Races last attempts with writers, readers, the clock and each other.

use kvd_engine::{Engine, Scope, Visibility};
use kvd_failpoints::Fault;
use kvd_types::{Command, Condition, Set, Ttl};

use crate::client::{Client, increment, open, put, put_if, put_until, spawn};
use crate::run::{catches, passes};

const END_MS: u64 = 10;

/// Runs a command exactly once, as a last attempt. Returns whether its condition has held.
fn run_once(engine: &Engine, command: &Command<'_>) -> bool {
    let mut attempt = engine.attempt();
    let _last = attempt.begin_last_attempt().unwrap();
    attempt.begin(Scope::Long).unwrap();
    let result = attempt.execute(engine, command).unwrap();
    attempt.commit().expect("a last attempt cannot conflict");
    result.is_ok()
}

fn increments() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).set(1, 0);

    let scripts = [(); 2].map(|()| spawn(&engine, |client| run_once(&client.engine, &increment(1, 1))));
    Client::new(&engine).increment(1, 1);

    assert!(scripts.into_iter().all(|script| script.join().unwrap()));
    assert_eq!(Client::new(&engine).get(1).unwrap().0, 3);
}

fn renewal_beside_an_expiry() {
    let engine = open(Visibility::Immediate, 1);
    let mut client = Client::new(&engine);
    client.try_set(put_until(1, 1, END_MS)).unwrap();

    let script = spawn(&engine, |client| run_once(&client.engine, &Command::Set(put_if(1, 2, Condition::Exists))));
    engine.tick(END_MS);
    let has_expired = client.get(1).is_none();
    client.sweep();

    assert!(!(script.join().unwrap() && has_expired), "an expired key came back");
    assert_eq!(engine.readers_now().elapsed_ms, END_MS);
}

fn ttl_of_a_waiting_write() {
    let engine = open(Visibility::Immediate, 1);
    let last = engine.attempt().begin_last_attempt();
    engine.tick(END_MS);

    let writer = spawn(&engine, |client| client.try_set(Set { ttl: Ttl::Ms(END_MS), ..put(1, 1) }).unwrap());
    let other = spawn(&engine, |client| {
        client.multi_get(&[1, 2]);
        drop(last);
    });
    writer.join().unwrap();
    other.join().unwrap();

    assert!(Client::new(&engine).get(1).is_some(), "the key expired early");
}

#[test]
fn last_attempts_commit_and_keep_the_rules_of_expiry() {
    for scenario in [increments, renewal_beside_an_expiry, ttl_of_a_waiting_write] {
        passes(scenario);
    }
}

#[test]
fn detects_broken_last_attempts() {
    catches(Fault::LastAttemptAdmitsWrites, increments);
    catches(Fault::LastAttemptExpiresForReaders, renewal_beside_an_expiry);
    catches(Fault::FrozenTimeNotChecked, ttl_of_a_waiting_write);
}
