//! Tests REST requests whose keys span several partitions.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kvd_client::{Format, Key, Set, Txn, blocking};
use kvd_testkit::{Nodes, RespConnection};
use serde_json::{Value, json};

use super::{PARTITIONS, check_revisions, client, expect_problem, expect_success, files, kvcli, send};

/// The account keys, one in each partition.
const ACCOUNTS: [&str; 4] = ["a", "b", "c", "d"];

pub(super) fn writes_are_atomic_with_per_partition_etags(nodes: &Nodes) {
    let post = |route: &str, body: Value| send(&nodes[1], &format!("POST /v1/{route}"), &body.to_string());
    let etag = |key: &str| {
        json!(send(&nodes[2], &format!("GET /v1/keys/{key}"), "").header("etag").unwrap().trim_matches('"'))
    };
    let values = || kvcli(&nodes[3], &["get", "key1,key2,key3"]).stdout;

    assert!(kvcli(&nodes[0], &["set", "key1=val,key2=123,key3=xyz"]).status.success());
    assert_eq!(values(), b"key1\tval\nkey2\t123\nkey3\txyz\n");
    assert_eq!(kvcli(&nodes[0], &["delete", "key1,key2,key3,a"]).stderr, b"deleted 3, missing 1\n");

    let items =
        json!([{"key": "a", "value": "1", "ttl": "1h", "content_type": "text/plain"}, {"key": "b", "value": "2"}]);
    let set = post("mset", json!({"items": items}));
    check_revisions(&set, 2);
    let set = expect_success(&set);
    let a = etag("a");
    let b = etag("b");
    assert_eq!((&set["items"][0]["etag"], &set["items"][1]["etag"], &set["created"]), (&a, &b, &json!(2)));

    // An ETag from one partition never matches a key in another partition.
    for wrong in [json!({"etag": a}), json!({"absent": true}), json!({"value": "3"})] {
        let items = json!([{"key": "a", "value": "x", "if": {"etag": a}}, {"key": "b", "value": "x", "if": wrong}]);
        let problem = expect_problem(&post("mset", json!({"items": items})), 412, "precondition-failed");
        assert_eq!((&problem["errors"][0]["key"], &problem["errors"][0]["have"]), (&json!("b"), &b), "{problem}");
    }

    let ops =
        json!([{"op": "delete", "key": "b"}, {"op": "set", "key": "c", "value": "x"}, {"op": "incr", "key": "c"}]);
    expect_problem(&post("txn", json!({"ops": ops})), 409, "not-an-integer");
    expect_problem(&post("mdelete", json!({"keys": ["a", "c"], "require_all": true})), 404, "not-found");
    assert_eq!([etag("a"), etag("b")], [a.clone(), b.clone()], "nothing was changed");

    let ops = json!([{"op": "incr", "key": "a"}, {"op": "get", "key": "a"}, {"op": "get", "key": "b"}]);
    let checks = json!([{"key": "b", "etag": b}, {"key": "c", "exists": true}]);
    let response = expect_success(&post("txn", json!({"checks": checks, "ops": [], "else": ops})));
    let [sum, summed, other] = [0, 1, 2].map(|at| &response["results"][at]);
    assert_eq!((&sum["value"], &sum["etag"], &summed["etag"], &other["etag"]), (&json!(2), &etag("a"), &etag("a"), &b));
    assert!(summed["content_type"] == "text/plain" && summed["ttl_ms"].as_u64().unwrap() > 3_000_000, "{summed}");
    expect_problem(&post("mset", json!({"items": []})), 422, "empty-batch");

    // This batch is too large to be processed inline on an I/O thread.
    let set = |n| Set::new(Key::new(format!("many/{n}").into_bytes()).unwrap(), vec![7; 300]);
    assert_eq!(client(&nodes[0]).set_many((0..3_000).map(set).collect()).unwrap().created, 3_000);
    assert_eq!(expect_success(&send(&nodes[3], "DELETE /v1/keys?prefix=many/", ""))["deleted"], 3_000);
    assert_eq!(expect_success(&send(&nodes[3], "DELETE /v1/keys?all=true", ""))["deleted"], 2);
}

fn sum(client: &blocking::Client) -> Result<i64, kvd_client::Error> {
    let found = client.get_many(&ACCOUNTS)?.items.into_iter().filter_map(|item| item.found);
    Ok(found.map(|found| str::from_utf8(&found.value).unwrap().parse::<i64>().unwrap()).sum())
}

/// Runs `event` while two clients of node `at` transfer amounts between the accounts and two other clients check the
/// sum.
fn during_transfers(nodes: &mut Nodes, at: usize, may_fail: bool, event: impl FnOnce(&mut Nodes)) {
    let is_over = &AtomicBool::new(false);
    let clients = [0, 1, 2, 3].map(|number| (number, client(&nodes[at])));

    thread::scope(|scope| {
        for (number, client) in clients {
            scope.spawn(move || {
                let mut count = 0;
                // Relaxed: the stop flag publishes no other data.
                while count < 10 || !is_over.load(Ordering::Relaxed) {
                    let from = ACCOUNTS[count % 4];
                    let to = ACCOUNTS[(count + 1 + number) % 4];
                    let transfer = || client.transaction(&Txn::new().increment(from, -7).increment(to, 7));
                    let result = if number < 2 { transfer().map(|_| 0) } else { sum(&client) };
                    match result {
                        Ok(sum) => assert_eq!(sum, 0),
                        // A read that had to lock its keys reports the failure of a leader with this code.
                        Err(error) if number >= 2 && error.code() == Some("no-leader") => assert!(may_fail, "{error}"),
                        Err(error) => assert!(may_fail && error.outcome_is_unknown(), "{error}"),
                    }
                    count += 1;
                }
            });
        }

        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| event(nodes)));
        is_over.store(true, Ordering::Relaxed); // Relaxed: the flag publishes no other data
        outcome.unwrap();
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn readers_see_a_constant_sum_while_nodes_join_and_crash() {
    let mut nodes = Nodes::start(PARTITIONS, 3);
    during_transfers(&mut nodes, 0, false, |nodes| {
        nodes.add();
        nodes.settle();
        for _ in 0..5 {
            let export = String::from_utf8(files::export(&client(&nodes[1]), false, Format::Json)).unwrap();
            let records = export.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
            let values = records.filter_map(|record| record["value"].as_str()?.parse::<i64>().ok());
            assert_eq!(values.sum::<i64>(), 0, "{export}");
            expect_success(&send(&nodes[2], "DELETE /v1/keys?all=true", ""));
        }
    });

    during_transfers(&mut nodes, 0, true, |nodes| {
        for node in [1, 2] {
            nodes[node].kill();
            assert_eq!(sum(&client(&nodes[3])).unwrap(), 0);
            nodes[node].restart();
            nodes.settle();
        }
    });

    // Kill a coordinator while its script has locked all four keys.
    let mut script = RespConnection::open(nodes[0].resp_address());
    let revisions = |placement: &Value| {
        Vec::from_iter((0..4).map(|partition| placement["partitions"][partition]["revision"].as_u64()))
    };
    let before = revisions(&nodes.settle());
    script.send(b"eval \"redis.call('incr', KEYS[1]) while true do end\" 4 a b c d\r\n");
    nodes.until(3, |placement| {
        revisions(placement).iter().zip(&before).filter(|(now, before)| now > before).count() >= 3
    });
    nodes[0].kill();
    assert_eq!(sum(&client(&nodes[3])).unwrap(), 0);
}

#[test]
fn full_partition_rejects_the_entire_write() {
    let nodes = Nodes::start_with(PARTITIONS, 1, &["--set", "memory.max=16MiB"]);
    let client = client(&nodes[0]);
    let large = |len| vec![7; len];
    let set = |key: &'static str, len| Set::new(Key::new(key.as_bytes()).unwrap(), large(len));

    client.set("{a}1", large(6 << 20)).unwrap();
    while client.set(format!("{{a}}filler{}", client.stats().unwrap().keys), large(1 << 20)).is_ok() {}

    let error = client.set_many(vec![set("b", 1), set("a", 2 << 20)]).unwrap_err();
    assert_eq!(error.code(), Some("memory-full"));
    assert!(client.get("b").unwrap().is_none());

    assert_eq!(expect_success(&send(&nodes[0], "POST /v1/mdelete", r#"{"keys":["{a}1","b"]}"#))["deleted"], 1);
    client.set_many(vec![set("b", 1), set("a", 2 << 20)]).unwrap();
}
