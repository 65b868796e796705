//! Tests which waiting clients a write to a stream wakes.

use std::task::{Context, Waker};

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

    // During a rolling upgrade, a client without a group can be a consumer on an older node.
    client.engine.allow_deltas(false);
    client.run("xgroup destroy s g");
    assert_eq!(take_woken(), [0, 2, 3, 4]);
}
