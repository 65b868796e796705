//! Examples of the commands on streams, especially of their dependence on the clock.

use kvd_types::Wait;

use crate::reply::Protocol;
use crate::store::Store;

fn store() -> Store {
    Store::new(Protocol::Resp3, Some(1_000))
}

#[test]
fn automatic_ids_increase_even_if_the_clock_goes_back() {
    let mut store = store();
    store.expect(&[("XADD s * f v", "1000-0"), ("XADD s * f v", "1000-1"), ("XTRIM s MAXLEN 0", ":2")]);

    store.now_ms = Some(5);
    store.expect(&[
        ("XADD s * f v", "1000-2"),
        ("XSETID s 1000-18446744073709551615", "+OK"),
        ("XADD s * f v", "1001-0"),
    ]);

    store.now_ms = Some(2_000);
    store.expect(&[("XADD s * f v", "2000-0")]);
}

#[test]
fn approximate_trimming_removes_whole_batches() {
    let mut store = store();
    for _ in 0..450 {
        store.run("XADD s * f v");
    }

    store.expect(&[
        ("XTRIM s MAXLEN ~ 351", ":0"),
        ("XTRIM s MAXLEN ~ 0 LIMIT 150", ":100"),
        ("XTRIM s MINID ~ 1000-399", ":200"),
        ("XTRIM s MAXLEN ~ 0", ":150"),
    ]);

    for _ in 0..3 {
        store.run(&format!("XADD large MAXLEN ~ 1 * f {}", "v".repeat(5_000)));
    }
    store.expect(&[("XLEN large", ":1")]);
}

#[test]
fn a_blocked_reader_remembers_the_last_id() {
    let mut store = store();
    store.expect(&[("XADD s 7-1 f v", "7-1"), ("XREAD BLOCK 0 STREAMS s missing s $ + 8", "nil")]);
    let replaced_arguments = vec![(7, b"7-1".to_vec()), (8, b"0-0".to_vec())];
    assert_eq!(store.wait, Some(Wait { timeout: None, replaced_arguments }));
}

#[test]
fn an_idle_consumer_rarely_writes() {
    let mut store = store();
    store.expect(&[("XGROUP CREATE s g $ MKSTREAM", "+OK"), ("XGROUP CREATECONSUMER s g c", ":1")]);

    for (now_ms, changes, idle_ms) in [(1_000, 0, 0), (5_999, 0, 4_999), (6_000, 1, 0), (6_001, 0, 1)] {
        store.now_ms = Some(now_ms);
        store.changes = 0;
        store.expect(&[("XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "nil")]);
        assert_eq!((store.changes, store.wait.is_some()), (changes, true));
        assert_eq!(store.run("XINFO CONSUMERS s g"), format!("[{{name c pending :0 idle :{idle_ms} inactive :-1}}]"));
    }
}

#[test]
fn idle_entries_can_be_claimed() {
    let mut store = store();
    store.expect(&[
        ("XADD s 1 f a", "1-0"),
        ("XADD s 2 f b", "2-0"),
        ("XGROUP CREATE s g 0", "+OK"),
        ("XREADGROUP GROUP g alice STREAMS s >", "{s [[1-0 [f a]] [2-0 [f b]]]}"),
        ("XDEL s 2", ":1"),
    ]);

    store.now_ms = Some(1_500);
    store.expect(&[
        ("XPENDING s g IDLE 500 - + 9", "[[1-0 alice :500 :1] [2-0 alice :500 :1]]"),
        ("XCLAIM s g bob 501 1", "[]"),
        ("XAUTOCLAIM s g bob 500 0", "[0-0 [[1-0 [f a]]] [2-0]]"),
        ("XPENDING s g - + 9", "[[1-0 bob :0 :2]]"),
        ("XACK s g 1 2", ":1"),
    ]);
}

#[test]
fn names_of_groups_and_consumers_are_limited() {
    let mut store = store();
    let name = "n".repeat(1_024);
    let error =
        |what: &str| format!("-ERR expected a {what} name of at most 1024 bytes, found 1025; use a shorter name");

    store.expect(&[
        (&format!("XGROUP CREATE s {name}x $ MKSTREAM"), &error("group")),
        ("TYPE s", "+none"),
        (&format!("XGROUP CREATE s {name} $ MKSTREAM"), "+OK"),
        (&format!("XREADGROUP GROUP {name} {name}x STREAMS s >"), &error("consumer")),
    ]);
}
