//! Races optimistic transactions with each other and with single commands. A transaction that commits must have read
//! one consistent state, in either scope.

use kvd_engine::{Abort, Engine, OptimisticTxn, Scope, Visibility};
use kvd_failpoints::Fault;
use kvd_types::{Command, Database, Reply};

use crate::client::{Client, increment, key, open, open_with_two_far_apart, put, spawn};
use crate::run::{catches, passes};

/// Retries `work` until it commits.
fn repeat<T>(engine: &Engine, scope: Scope, work: impl Fn(&mut OptimisticTxn) -> Result<T, Abort>) -> T {
    let mut attempt = engine.attempt();
    loop {
        attempt.begin(scope).unwrap();
        match work(&mut attempt).and_then(|seen| attempt.commit().map(|_| seen)) {
            Ok(seen) => return seen,
            Err(Abort::Conflict(_)) => shuttle::thread::yield_now(),
            Err(abort) => panic!("{abort:?}"),
        }
    }
}

fn has(engine: &Engine, attempt: &mut OptimisticTxn, number: u64) -> Result<bool, Abort> {
    Ok(matches!(attempt.execute(engine, &Command::Get { key: key(number) })??, Reply::Got { entry: Some(_), .. }))
}

fn increments() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).set(1, 0);
    let adders = [Scope::Brief, Scope::Long].map(|scope| {
        spawn(&engine, move |Client { engine, .. }| {
            repeat(engine, scope, |attempt| attempt.execute(engine, &increment(1, 1))).unwrap();
        })
    });
    for adder in adders {
        adder.join().unwrap();
    }
    assert_eq!(Client::new(&engine).get(1).unwrap().0, 2, "an increment was lost");
}

/// Tests write skew: each thread creates its key if the other's key is absent, and only one may succeed.
fn write_skew_by_creation() {
    let (engine, x, y) = open_with_two_far_apart();
    let creators = [(x, y), (y, x)].map(|(mine, other)| {
        spawn(&engine, move |Client { engine, .. }| {
            repeat(engine, Scope::Brief, |attempt| {
                Ok(!has(engine, attempt, other)? && attempt.execute(engine, &Command::Set(put(mine, 1)))?.is_ok())
            })
        })
    });
    assert_eq!(creators.map(|creator| u8::from(creator.join().unwrap())).iter().sum::<u8>(), 1);
}

/// Clears two keys while a read-only optimistic transaction reads them.
fn reads_beside_a_clear() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).multi_set(&[(1, 1), (2, 2)]);
    let clear = spawn(&engine, |client| client.execute(&Command::Clear).unwrap());
    let seen = repeat(&engine, Scope::Brief, |attempt| Ok((has(&engine, attempt, 1)?, has(&engine, attempt, 2)?)));
    assert_eq!(seen.0, seen.1, "the transaction read two different states");
    clear.join().unwrap();
}

/// Races a set with a database swap. A key that is set before the swap must move with it.
fn set_beside_a_swap() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).set(1, 1);
    let set = spawn(&engine, |client| client.set(2, 2));
    repeat(&engine, Scope::Long, |attempt| attempt.swap(Database::ZERO, Database::new(1).unwrap()));
    let is_set_first = set.join().unwrap() == 2;
    assert_eq!(Client::new(&engine).get(2).is_none(), is_set_first);
}

#[test]
fn optimistic_transactions_are_serialisable() {
    for scenario in [increments, write_skew_by_creation, reads_beside_a_clear, set_beside_a_swap] {
        passes(scenario);
    }
}

#[test]
fn detects_unvalidated_read() {
    catches(Fault::ReadNotChecked, increments);
    catches(Fault::ReadNotChecked, reads_beside_a_clear);
}

#[test]
fn detects_unvalidated_absence() {
    catches(Fault::AbsentNotRead, write_skew_by_creation);
}

#[test]
fn detects_commit_that_locks_only_its_writes() {
    catches(Fault::ReadSetUnlocked, write_skew_by_creation);
}

#[test]
fn detects_swap_that_misses_a_new_key() {
    catches(Fault::WholeNotChecked, set_beside_a_swap);
}
