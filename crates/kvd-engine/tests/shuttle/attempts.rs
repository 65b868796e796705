//! Attempts beside each other and beside single commands. An attempt that commits has seen one state, whatever its scope.

use kvd_engine::{Abort, Attempt, Bug, Engine, Scope, Visibility};
use kvd_types::{Command, Database, Reply};

use crate::client::{Client, increment, key, open, open_with_two_far_apart, put, spawn};
use crate::run::{catches, passes};

/// Runs `work` until it commits.
fn repeat<T>(engine: &Engine, scope: Scope, work: impl Fn(&mut Attempt) -> Result<T, Abort>) -> T {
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

fn has(engine: &Engine, attempt: &mut Attempt, number: u64) -> Result<bool, Abort> {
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
    adders.into_iter().for_each(|adder| adder.join().unwrap());
    assert_eq!(Client::new(&engine).get(1).unwrap().0, 2, "an increment was lost");
}

/// Each creates its key if the other's is absent: only one may.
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

/// Two keys go together, while an attempt only reads them.
fn reads_beside_a_clear() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).multi_set(&[(1, 1), (2, 2)]);
    let clear = spawn(&engine, |client| client.execute(&Command::Clear).unwrap());
    let seen = repeat(&engine, Scope::Brief, |attempt| Ok((has(&engine, attempt, 1)?, has(&engine, attempt, 2)?)));
    assert_eq!(seen.0, seen.1, "a mix of two states was told");
    clear.join().unwrap();
}

/// A key that is set before a swap goes with it.
fn set_beside_a_swap() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).set(1, 1);
    let set = spawn(&engine, |client| client.set(2, 2));
    repeat(&engine, Scope::Long, |attempt| attempt.swap(Database::ZERO, Database::new(1).unwrap()));
    let is_set_first = set.join().unwrap() == 2;
    assert_eq!(Client::new(&engine).get(2).is_none(), is_set_first);
}

#[test]
fn attempts_take_effect_one_after_the_other() {
    [increments, write_skew_by_creation, reads_beside_a_clear, set_beside_a_swap].into_iter().for_each(passes);
}

#[test]
fn a_read_that_is_not_checked_is_caught() {
    catches(Bug::ReadNotChecked, increments);
    catches(Bug::ReadNotChecked, reads_beside_a_clear);
}

#[test]
fn an_absence_that_is_not_checked_is_caught() {
    catches(Bug::AbsentNotRead, write_skew_by_creation);
}

#[test]
fn a_commit_that_locks_only_its_writes_is_caught() {
    catches(Bug::ReadSetUnlocked, write_skew_by_creation);
}

#[test]
fn a_swap_that_overlooks_a_new_key_is_caught() {
    catches(Bug::WholeNotChecked, set_beside_a_swap);
}
