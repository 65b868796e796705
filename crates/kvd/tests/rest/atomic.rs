//! Tests that batch requests are atomic, both for the writer and for concurrent readers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kvd_client::{Condition, Key, Set};
use kvd_testkit::Server;

use crate::rest::support::{ask, client, code, json};

#[test]
fn one_failed_condition_rejects_a_batch_of_ten_thousand() {
    let server = Server::start();
    let client = client(&server);
    client.set("k7000", "old").unwrap();
    let sets = |bad: Condition| -> Vec<Set<'static>> {
        let set = |n: usize| Set::new(Key::new(format!("k{n}").into_bytes()).unwrap(), "new");
        let mut sets: Vec<_> = (0..10_000).map(set).collect();
        sets[7000].condition = bad;
        sets
    };

    let error = client.set_many(sets(Condition::Absent)).unwrap_err();
    assert_eq!(error.code(), Some("precondition-failed"), "{error}");
    assert_eq!(client.stats().unwrap().keys, 1);
    assert_eq!(client.get("k7000").unwrap().unwrap().bytes, "old");
    assert!(client.get("k0").unwrap().is_none() && client.get("k9999").unwrap().is_none());

    let response = client.set_many(sets(Condition::Exists)).unwrap();
    assert_eq!((response.created, response.replaced), (9_999, 1));
}

#[test]
fn invalid_item_is_reported_and_nothing_is_applied() {
    let server = Server::start();
    let item = |n: usize| format!(r#"{{"key":"k{n}","value":"v"}}"#);
    let long_key = "k".repeat(65_537);

    // Each case has the third of five items, the expected status and the expected JSON pointer.
    let broken = [
        (r#"{"key":"k0","value":"v"}"#.to_owned(), 422, "#/items/2"),
        (r#"{"key":"x"}"#.to_owned(), 422, "#/items/2"),
        (r#"{"key":"x","value":"v","value_b64":"dg=="}"#.to_owned(), 422, "#/items/2"),
        (r#"{"key":"x","value_b64":"%%%"}"#.to_owned(), 422, "#/items/2/value_b64"),
        (r#"{"key":"x","value":1}"#.to_owned(), 422, "#/items/2/value"),
        (r#"{"key":"x","value":"v","color":"red"}"#.to_owned(), 422, "#/items/2"),
        (r#"{"key":"x","value":"v","ttl":"30"}"#.to_owned(), 422, "#/items/2/ttl"),
        (r#"{"key":"x","value":"v","if":{"absent":true,"exists":true}}"#.to_owned(), 422, "#/items/2/if"),
        (r#"{"key":"x","value":"v","if":{"revision":9}}"#.to_owned(), 412, "#/items/2"),
        (r#"{"key":"x","value":"v","content_type":"a\nb"}"#.to_owned(), 422, "#/items/2"),
        (format!(r#"{{"key":"{long_key}","value":"v"}}"#), 413, "#/items/2"),
    ];

    for (bad, status, pointer) in broken {
        let body = format!(r#"{{"items":[{},{},{bad},{},{}]}}"#, item(0), item(1), item(3), item(4));
        let refused = ask(server.address(), "POST /v1/mset\nContent-Type: application/json\n", body.as_bytes());
        let problem: serde_json::Value = serde_json::from_slice(&refused.body).unwrap();
        let shown = &bad[..bad.len().min(80)];
        assert_eq!(refused.status, status, "{shown}: {problem}");
        let points_to = problem["errors"][0]["pointer"].as_str().unwrap_or_default();
        assert!(points_to.starts_with(pointer), "{shown}: points to {points_to}: {problem}");
    }

    let stats = json(&ask(server.address(), "GET /v1/stats", b""));
    assert_eq!((&stats["keys"], &stats["revision"], &stats["ops"]["set"]), (&0.into(), &0.into(), &0.into()));
}

#[test]
fn mdelete_can_require_all_keys_to_exist() {
    let server = Server::start();
    let client = client(&server);
    client.set("a", "1").unwrap();
    client.set("b", "2").unwrap();

    let refused = ask(
        server.address(),
        "POST /v1/mdelete\nContent-Type: application/json\n",
        br#"{"keys":["a","missing","b"],"require_all":true}"#,
    );
    assert_eq!((refused.status, code(&refused).as_str()), (404, "not-found"));
    assert_eq!(client.stats().unwrap().keys, 2);

    let response =
        ask(server.address(), "POST /v1/mdelete\nContent-Type: application/json\n", br#"{"keys":["a","a","b","c"]}"#);
    let response = json(&response);
    assert_eq!((&response["deleted"], &response["missing"]), (&2.into(), &2.into()), "{response}");
}

#[test]
#[ignore = "slow: make test-full"]
fn readers_never_see_a_partial_batch() {
    const WRITES: usize = 2_000;
    let server = Server::start();
    let is_done = AtomicBool::new(false);

    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let client = client(&server);
            for n in 0..WRITES {
                let value = n.to_string();
                let set = |key: &'static str| Set::new(Key::new(key.as_bytes()).unwrap(), value.clone());
                client.set_many(vec![set("k1"), set("k2")]).unwrap();
            }
        });

        for _ in 0..2 {
            scope.spawn(|| {
                let client = client(&server);
                let mut last = None;
                // Relaxed: the stop flag publishes no other data.
                while !is_done.load(Ordering::Relaxed) {
                    let response = client.get_many(&["k1", "k2"]).unwrap();
                    let value = |item: usize| response.items[item].found.as_ref().map(|found| found.value.clone());
                    assert_eq!(value(0), value(1), "partial batch at revision {}", response.revision);
                    assert!(Some(response.revision) >= last, "the revision decreased");
                    last = Some(response.revision);
                }
            });
        }

        writer.join().unwrap();
        is_done.store(true, Ordering::Relaxed); // Relaxed: the flag publishes no other data
    });
}
