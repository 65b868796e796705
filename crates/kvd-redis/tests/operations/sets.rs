//! Examples of the commands on sets.

use std::collections::BTreeMap;

use kvd_types::collections::{Draft, MemoryAccount};
use kvd_types::{Answer, Call, Environment, Kind, Limits, Operands, ValueRef};

use crate::reply::Protocol;
use crate::store::{Store, operation};
use crate::{Target, words};

#[test]
fn a_small_set_of_integers_is_in_ascending_order() {
    Store::new(Protocol::Resp3, None).expect(&[
        ("SADD s 10 -3 9", ":3"),
        ("SADD t 100 9 10", ":3"),
        ("SMEMBERS s", "~[-3 9 10]"),
        ("SSCAN s 0 COUNT 1", "[0 [-3 9 10]]"),
        ("SUNION t s", "~[-3 9 10 100]"),
        ("SINTER s t", "~[9 10]"),
        ("SADD s 007", ":1"),
        ("SMEMBERS s", "~[10 -3 9 007]"),
    ]);
}

#[test]
fn random_members_are_uniform() {
    for request in ["SRANDMEMBER s 3", "SRANDMEMBER s -3", "SPOP s 3"] {
        let mut store = Store::new(Protocol::Resp3, None);
        let mut counts = BTreeMap::new();
        for _ in 0..1_000 {
            store.run("SADD s 0 1 2 3 4 5 6 7 8 9");
            for name in store.call(&words(request)).strings() {
                *counts.entry(name).or_insert(0) += 1;
            }
        }

        assert!(counts.len() == 10 && counts.values().all(|count| (230..370).contains(count)), "{request}: {counts:?}");
    }
}

#[test]
fn an_endless_sample_stops_at_the_limit_of_the_answer() {
    let account = MemoryAccount::default();
    let mut set = Draft::new(Kind::Set, &account);
    set.put(b"member", b"");
    let (set, _) = set.finish();

    let request = words("SRANDMEMBER s -9223372036854775807");
    let operation = operation(&request).unwrap();
    let environment = Environment { now_ms: 0, seed: 0, budget: usize::MAX, account: &account };
    let mut operands = Operands::new(&operation.keys, |_| Some(ValueRef::from(&set)), environment);
    let mut answer = Answer::with_limit(1_000);
    let limits = &Limits::DEFAULT;

    (operation.function)(&mut Call {
        keys: &mut operands,
        arguments: &operation.arguments,
        reply: &mut answer,
        limits,
    })
    .unwrap();

    assert!(answer.is_incomplete() && answer.size() < 1_100);
}
