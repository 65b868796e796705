//! Examples of the commands on lists, and of SORT.

use std::time::Duration;

use kvd_types::Wait;

use crate::Target;
use crate::reply::Protocol;
use crate::store::Store;

#[test]
fn blocking_commands_wait_only_if_all_lists_are_missing() {
    let mut store = Store::new(Protocol::Resp3, None);
    for (request, ms) in
        [("BLPOP a b 0", None), ("BLMPOP 0.0001 1 a LEFT", Some(1)), ("BRPOPLPUSH a b 1.5", Some(1_500))]
    {
        store.expect(&[(request, "nil")]);
        assert_eq!(store.wait, Some(Wait { timeout: ms.map(Duration::from_millis), ..Wait::default() }));
    }

    store.expect(&[("RPUSH b 1 2", ":2"), ("BRPOP a b 0", "[b 2]")]);
    assert_eq!(store.wait, None);
}

#[test]
fn a_move_keeps_the_element_if_it_fails_or_has_one_key() {
    Store::new(Protocol::Resp3, None).expect(&[
        ("RPUSH a 1", ":1"),
        ("SET text x", "+OK"),
        ("LMOVE a text LEFT LEFT", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("RPOPLPUSH a a", "1"),
        ("RPUSH a 2 3", ":3"),
        ("LMOVE a a LEFT RIGHT", "1"),
        ("LRANGE a 0 -1", "[2 3 1]"),
    ]);
}

#[test]
fn only_commands_that_visit_many_elements_are_long() {
    let mut store = Store::new(Protocol::Resp3, None);
    let elements: Vec<_> = (0..1_000).map(|number| number.to_string()).collect();
    store.expect(&[
        (&format!("RPUSH a {}", elements.join(" ")), ":1000"),
        ("LINDEX a 500", "500"),
        ("LREM a -1 998", ":1"),
        ("LSET a 500 x", "+OK"),
        ("LSET a 500 x", "+OK"),
        ("LTRIM a 300 -1", "+OK"),
        ("LTRIM a 0 -1", "+OK"),
    ]);
    assert_eq!(store.take_events(), ["a rpush", "a lrem", "a lset", "a ltrim"]);
    assert_eq!(store.long_operations, 0);

    // A comparison costs much less than a visit.
    store.expect(&[("LPOS a x", ":200")]);
    assert_eq!(store.long_operations, 0);

    store.expect(&[(&format!("RPUSH b {}last", "other ".repeat(5_000)), ":5001")]);
    store.long_operations = 0;
    store.expect(&[("LPOS b last", ":5000")]);
    assert_eq!(store.long_operations, 1);
}

#[test]
fn sort_reads_weights_and_results_from_other_keys() {
    let mut store = Store::new(Protocol::Resp3, Some(1_000));
    store.expect(&[
        ("RPUSH ids 1 2 3", ":3"),
        ("HSET user:1 name Grace", ":1"),
        ("HSETEX user:2 PX 5 FIELDS 1 name Ada", ":1"),
        ("SORT ids BY user:*->name ALPHA GET # GET user:*->name", "[3 nil 2 Ada 1 Grace]"),
        ("SORT ids BY user:*->name ALPHA DESC LIMIT 0 2", "[1 2]"),
    ]);

    store.now_ms = Some(1_005);
    store.expect(&[("SORT ids GET user:*->name STORE ids", ":3"), ("LRANGE ids 0 -1", "[Grace  ]")]);
}
