//! Tests read-modify-write commands and one-shot transactions. Their reads must still be current when they write, in
//! every interleaving.

use kvd_engine::Visibility;
use kvd_failpoints::Fault;
use kvd_types::*;

use crate::client::{Client, Journal, increment, key, open, open_with_two_far_apart, spawn};
use crate::run::{catches, passes};

const X: u64 = 1;
const Y: u64 = 2;

/// Checks that no concurrent increment is lost and that each returns a different sum.
fn increments() {
    let engine = open(Visibility::Immediate, 1);
    let adder = |by: i64| spawn(&engine, move |client| [client.increment(X, by).0, client.increment(X, by).0]);
    let adders = [adder(1), adder(10), adder(100)];
    let mut sums: Vec<u64> = adders.into_iter().flat_map(|adder| adder.join().unwrap()).collect();

    sums.sort_unstable();
    let steps = || sums.iter().zip([0].iter().chain(&sums)).map(|(sum, before)| sum - before);
    assert!(steps().all(|step| [1, 10, 100].contains(&step)), "an increment was lost: {sums:?}");
    assert_eq!(Client::new(&engine).get(X).unwrap().0, 222);
    Journal::of(&engine);
}

/// Races appends, so that a value can grow between the size estimate and the lock.
fn appends() {
    let engine = open(Visibility::Immediate, 1);
    let append = |digit: &'static str| {
        spawn(&engine, move |client| {
            for _ in 0..2 {
                let rule = Rule::Append { bytes: digit.into() };
                let modify = Modify { key: key(X), rule, condition: Condition::Always };
                client.execute(&Command::Modify(modify)).unwrap();
            }
        })
    };
    let threads = [append("1"), append("22")];
    for thread in threads {
        thread.join().unwrap();
    }

    let digits = Client::new(&engine).get(X).unwrap().0.to_string();
    assert_eq!((digits.matches('1').count(), digits.matches("22").count(), digits.len()), (2, 2, 6), "{digits}");
    Journal::of(&engine);
}

/// Renames a key back and forth. Exactly one of the two names must have the value at every revision.
fn transfers() {
    let (engine, x, y) = open_with_two_far_apart();
    Client::new(&engine).set(x, 7);

    let mover = spawn(&engine, move |client| {
        for (from, to) in [(x, y), (y, x), (x, y)] {
            let transfer = Transfer { from: key(from), to: key(to), replace: false, keep: false };
            let reply = client.execute(&Command::Transfer(transfer)).unwrap();
            assert!(matches!(reply, Reply::Transferred { outcome: Transferred::Done, .. }), "{reply:?}");
        }
        client.maintain();
    });
    let reader = spawn(&engine, move |client| [client.multi_get(&[x, y]), client.multi_get(&[x, y])]);
    mover.join().unwrap();
    let all_seen = reader.join().unwrap();

    let journal = Journal::of(&engine);
    for seen in all_seen {
        let values: Vec<u64> = [x, y].into_iter().filter_map(|number| Some(seen.of(number)?.0)).collect();
        assert_eq!(values, [7], "at revision {}", seen.revision);
        journal.check(&seen);
    }
}

/// Tests write skew: each thread creates its key if the other's key is absent, and only one may succeed.
fn write_skew_by_checks() {
    let (engine, x, y) = open_with_two_far_apart();
    let create = |mine: u64, other: u64| spawn(&engine, move |client| client.set_if_absent(&[other], &[(mine, 1)]));
    let first = create(x, y);
    let second = create(y, x);
    let created = [first.join().unwrap(), second.join().unwrap()];
    assert_eq!(created.iter().flatten().count(), 1, "{created:?}");
    Journal::of(&engine);
}

/// Races a read-modify-write transaction with a writer. The transaction must read the state immediately before its own
/// commit.
fn reads_are_of_the_commit() {
    let engine = open(Visibility::Immediate, 1);
    Client::new(&engine).multi_set(&[(X, 1), (Y, 1)]);

    let writer = spawn(&engine, |client| [client.multi_set(&[(X, 2), (Y, 2)]), client.multi_set(&[(X, 3), (Y, 3)])]);
    let reader = spawn(&engine, |client| {
        let get = |number| Command::Get { key: key(number) };
        let commands = vec![get(X), get(Y), increment(X, 10), increment(Y, 10)];
        let transaction =
            Transaction { checks: vec![], commands, otherwise: None, on_failure: OnFailure::Abort, encoder: None };
        let Ok(Reply::Transaction { revision, replies, .. }) = client.execute(&Command::Transaction(transaction))
        else {
            panic!("refused")
        };
        let value = |at: usize| match &replies[at] {
            Ok(Reply::Got { entry: Some(entry), .. } | Reply::Modified { entry: Some(entry), .. }) => {
                String::from_utf8(entry.value.to_vec()).unwrap().parse::<u64>().unwrap()
            }
            other => panic!("{other:?}"),
        };
        (revision.0, [value(0), value(1), value(2), value(3)])
    });

    writer.join().unwrap();
    let (revision, [x, y, x_after, y_after]) = reader.join().unwrap();
    assert_eq!((x, x_after, y_after), (y, x + 10, y + 10), "the transaction read two different states");
    let journal = Journal::of(&engine);
    let before = journal.state(revision - 1);
    assert_eq!((before[&X].0, before[&Y].0), (x, y));
}

#[test]
fn every_increment_counts() {
    passes(increments);
}

#[test]
fn append_retries_if_it_outgrows_its_reservation() {
    passes(appends);
}

#[test]
fn transfer_is_atomic() {
    passes(transfers);
}

#[test]
fn absence_checks_prevent_write_skew() {
    passes(write_skew_by_checks);
}

#[test]
fn a_transaction_reads_the_state_it_changes() {
    passes(reads_are_of_the_commit);
}

#[test]
fn detects_rule_applied_before_locking() {
    catches(Fault::RuleBeforeLock, increments);
}

#[test]
fn detects_checks_evaluated_before_locking() {
    catches(Fault::ChecksBeforeLock, write_skew_by_checks);
}

#[test]
fn detects_transfer_committed_key_by_key() {
    catches(Fault::CommitKeyByKey, transfers);
}
