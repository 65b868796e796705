//! Tests which waiting clients a write wakes.

use std::task::{Context, Waker};

use kvd_engine::BlockedClient;

use super::*;

#[test]
fn a_write_to_a_stream_wakes_only_clients_that_it_can_serve() {
    let mut client = Client::new(Config::default());
    client.run("xgroup create s g $ mkstream");
    client.run("xgroup create s h $");
    let groups = [Some("g"), Some("g"), Some("h"), None, None];
    let waiters = groups.map(|group| client.engine.block(vec![key("s")], Kind::Stream, group.map(Vec::from)));

    let take_woken = || {
        let mut woken = Vec::new();
        for (index, waiter) in waiters.iter().enumerate() {
            if waiter.poll_turn(&Context::from_waker(Waker::noop())).is_ready() {
                waiter.found_nothing();
                woken.push(index);
            }
        }
        woken
    };
    assert_eq!(take_woken(), [0, 2, 3, 4]);

    for (line, woken) in [
        ("xreadgroup group g new streams s >", &[][..]),
        ("xadd s 1 f v", &[0, 2, 3, 4]),
        ("xreadgroup group g new streams s >", &[]),
        ("xclaim s g other 0 1", &[]),
        ("xack s g 1", &[]),
        ("xgroup setid s g 0", &[0]),
        ("xtrim s maxlen 0", &[]),
        ("xgroup destroy s h", &[2]),
    ] {
        client.run(line);
        assert_eq!(take_woken(), woken, "{line}");
    }
}

#[test]
fn a_pipeline_wakes_the_clients_of_each_key_that_it_fills_or_deletes() {
    let mut client = Client::new(Config::default());
    client.run("xadd stream 1 f v");
    let keys = [("a", Kind::List), ("b", Kind::List), ("c", Kind::SortedSet), ("stream", Kind::Stream)];
    let waiters = keys.map(|(name, kind)| client.engine.block(vec![key(name)], kind, None));
    let is_woken = |waiter: &BlockedClient| waiter.poll_turn(&Context::from_waker(Waker::noop())).is_ready();
    for waiter in &waiters {
        assert!(is_woken(waiter));
        waiter.found_nothing();
    }

    let [push, pop, other, add] = ["rpush a 1", "lpop b", "rpush other 1", "zadd c 1 member"].map(command);
    let results = client.pipeline(&[push, pop, other, add, Command::Delete(Delete::new(key("stream")))]);
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(waiters.each_ref().map(is_woken), [true, false, true, true]);
}
