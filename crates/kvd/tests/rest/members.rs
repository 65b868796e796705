//! Tests the order and ranges of members, their increments, their short forms, the TTL of a new collection, and writes to members
//! in `/v1/txn`. The checks run on a standalone server, on a cluster's follower and with partitions.

use kvd_client::{ChangeOptions, Condition, Member, MemberOptions, OpResult, Ttl, Txn, ValueType, blocking};
use kvd_testkit::{Nodes, RawResponse, Server};
use serde_json::{Value, json};

use super::support::{ask, begin, client, code, json};

const HOUR_MS: u64 = 3_600_000;

fn check_all(server: &Server) {
    for check in [
        short_forms_add_members,
        invalid_requests_change_nothing,
        pages_follow_the_order_and_the_range,
        reversed_pages_end_at_their_size_limit,
        fields_and_scores_are_incremented,
        a_ttl_applies_to_a_key_without_one,
        transactions_change_members_atomically,
        the_client_gets_the_results_of_a_transaction,
    ] {
        client(server).delete_all().unwrap();
        check(server);
    }
}

#[test]
fn members_work_on_a_standalone_server() {
    check_all(&Server::start());
}

#[test]
fn members_work_through_a_follower() {
    check_all(&Nodes::unpartitioned(2)[1]);
}

#[test]
fn members_work_with_partitions() {
    let nodes = Nodes::start(4, 2);
    let server = &nodes[1];
    check_all(server);

    // The keys `a` and `b` are in different partitions.
    let ops =
        json!([{"op": "set", "key": "a", "value": "1"}, {"op": "add", "key": "b", "type": "set", "members": ["1"]}]);
    let response = post(server, "txn", &json!({"ops": ops}));
    assert_eq!(code(&response), "invalid-operation");
    assert!(response.text().contains("same hash tag"), "{}", response.text());
    assert_eq!((get(server, "keys/a").status, get(server, "members/b").status), (404, 404));
}

fn post(server: &Server, target: &str, body: &Value) -> RawResponse {
    ask(server.address(), &format!("POST /v1/{target}"), body.to_string().as_bytes())
}

fn get(server: &Server, target: &str) -> RawResponse {
    ask(server.address(), &format!("GET /v1/{target}"), b"")
}

fn add(server: &Server, target: &str, kind: &str, members: &Value) -> Value {
    json(&post(server, &format!("add/{target}"), &json!({"type": kind, "members": members})))
}

fn members(server: &Server, target: &str) -> Value {
    json(&get(server, &format!("members/{target}")))["members"].take()
}

fn ttl_ms(server: &Server, key: &str) -> Option<u64> {
    json(&get(server, &format!("ttl/{key}")))["ttl_ms"].as_u64()
}

/// Reads all pages of a list or a sorted set, and returns the values.
fn values(client: &blocking::Client, key: &str, mut options: MemberOptions) -> Vec<String> {
    let mut values = Vec::new();
    loop {
        let page = client.members(key, &options).unwrap().unwrap();
        assert!(options.limit.is_none_or(|limit| page.members.len() <= limit));
        for member in page.members {
            let (Member::Value(value) | Member::Scored { value, .. }) = member else { panic!("{member:?}") };
            values.push(String::from_utf8(value.to_vec()).unwrap());
        }

        let Some(cursor) = page.cursor else { return values };
        options.cursor = cursor;
    }
}

fn short_forms_add_members(server: &Server) {
    add(server, "list", "list", &json!(["a", {"value_b64": "/w=="}, "\"1\"\n"]));
    assert_eq!(members(server, "list"), json!([{"value": "a"}, {"value_b64": "/w=="}, {"value": "\"1\"\n"}]));
    assert_eq!(add(server, "set", "set", &json!(["a", "b", "a"]))["count"], 2);

    // The names of a member's own fields have no special meaning in a map.
    add(server, "hash", "hash", &json!({"field": "Zü\"rich", "value": "007"}));
    assert_eq!(members(server, "hash?name=field"), json!([{"field": "field", "value": "Zü\"rich"}]));
    assert_eq!(members(server, "hash?name=value"), json!([{"field": "value", "value": "007"}]));

    add(server, "zset", "zset", &json!({"a": 2, "b": 0.5, "c": "-inf"}));
    let scores = json!([{"value": "c", "score": "-inf"}, {"value": "b", "score": 0.5}, {"value": "a", "score": 2.0}]);
    assert_eq!(members(server, "zset"), scores);

    let entry = br#"{"members":{"b":"1","a":"2"},"type":"stream"}"#;
    assert_eq!(json(&ask(server.address(), "POST /v1/add/stream", entry))["count"], 1);
    let fields = json!([{"field": "b", "value": "1"}, {"field": "a", "value": "2"}]);
    assert_eq!(members(server, "stream")[0]["fields"], fields);

    let cbor = b"\xa2\x64type\x64zset\x67members\xa1\x41\xff\x02";
    assert_eq!(ask(server.address(), "POST /v1/add/cbor\nContent-Type: application/cbor\n", cbor).status, 200);
    assert_eq!(members(server, "cbor"), json!([{"value_b64": "/w==", "score": 2.0}]));
}

fn invalid_requests_change_nothing(server: &Server) {
    let many = json!({"op": "add", "key": "k", "type": "list", "members": vec![""; 5_001]});
    let one = |op: Value| json!({"ops": [op]});
    for (target, body, message) in [
        ("add/k", json!({"type": "hash", "members": {"age": 36}}), "must be a string"),
        ("add/k", json!({"type": "hash", "members": {"age": null}}), "a string or a finite number"),
        ("add/k", json!({"type": "hash", "members": ["a"]}), "must have `field`"),
        ("add/k", json!({"type": "hash", "members": {}}), "at least one member"),
        ("add/k", json!({"type": "set", "members": {"a": "b"}}), "must be an array"),
        ("add/k", json!({"type": "list", "members": [1]}), "#/members/0"),
        ("add/k", json!({"type": "zset", "members": {"a": "NaN"}}), "a score must be a number"),
        ("add/k", json!({"members": ["a"]}), "`type` must be"),
        ("add/k?ttl=5", json!({"type": "set", "members": ["a"]}), "a time to live"),
        ("incr-member/k", json!({"type": "set", "name": "a"}), "hash or zset"),
        ("incr-member/k", json!({"type": "hash"}), "exactly one of `name`"),
        ("incr-member/k", json!({"type": "zset", "name": "a", "by": "1"}), "a finite number"),
        ("txn", one(json!({"op": "incr", "key": "k", "by": 1.5})), "#/ops/0/by"),
        ("txn", one(json!({"op": "remove", "key": "k"})), "at least one name"),
        ("txn", one(json!({"op": "add", "key": "k", "type": "set", "members": ["a"], "end": "front"})), "#/ops/0/end"),
        ("txn", one(json!({"op": "add", "key": "k", "type": "set", "members": ["a"], "ttl": "1h"})), "accept `ttl`"),
        ("txn", json!({"mode": "read-only", "ops": [many]}), "read-only"),
        ("txn", json!({"ops": [many], "else": [many]}), "at most 10000 members"),
    ] {
        let response = post(server, target, &body);
        assert!(matches!(response.status, 400 | 422) && response.text().contains(message), "{}", response.text());
    }
    assert_eq!(get(server, "members/k").status, 404);

    add(server, "k", "set", &json!(["a"]));
    for (query, expected) in [
        ("reverse=1", "bad-query"),
        ("min_score=nan", "bad-query"),
        ("max_score=", "bad-query"),
        ("reverse=true", "wrong-type"),
        ("min_score=1", "wrong-type"),
    ] {
        assert_eq!(code(&get(server, &format!("members/k?{query}"))), expected, "{query}");
    }
}

fn pages_follow_the_order_and_the_range(server: &Server) {
    let client = client(server);

    // A small sorted set is packed, and a large one is a tree. Each score occurs twice.
    for len in [8, 400] {
        let key = format!("z{len}");
        let mut scored: Vec<_> = (0..len).map(|rank| (format!("m{rank:03}"), f64::from(rank / 2 - 1))).collect();
        scored.push(("top".to_owned(), f64::INFINITY));
        let member = |(value, score): &(String, f64)| Member::Scored { value: value.clone().into(), score: *score };
        let new: Vec<_> = scored.iter().map(member).collect();
        client.add_members(&key, ValueType::SortedSet, &new, &ChangeOptions::default()).unwrap();

        let ranges = [
            (None, None),
            (Some(0.0), Some(1.0)),
            (Some(0.5), None),
            (None, Some(-0.0)),
            (Some(f64::INFINITY), None),
            (Some(2.0), Some(1.0)),
        ];
        for (min, max) in ranges {
            let is_selected = |score: f64| min.is_none_or(|min| min <= score) && max.is_none_or(|max| score <= max);
            let mut expected: Vec<_> =
                scored.iter().filter(|(_, score)| is_selected(*score)).map(|(value, _)| value.clone()).collect();
            let mut options = MemberOptions::default();
            options.min_score = min;
            options.max_score = max;
            options.limit = Some(len as usize / 3 + 1);
            assert_eq!(values(&client, &key, options.clone()), expected, "{options:?}");

            options.reverse = true;
            expected.reverse();
            assert_eq!(values(&client, &key, options.clone()), expected, "{options:?}");
        }
    }

    assert_eq!(members(server, "z8?name=m000&min_score=0"), json!([]));
    assert_eq!(members(server, "z8?reverse=true&cursor=99"), json!([]));

    add(server, "log", "stream", &json!({"n": "1"}));
    let newest = add(server, "log", "stream", &json!({"n": "2"}))["ids"][0].take();
    assert_eq!(members(server, "log?reverse=true&limit=1")[0]["id"], newest);
}

fn reversed_pages_end_at_their_size_limit(server: &Server) {
    let elements = ["a", "b", "c"].map(|letter| letter.repeat(600 << 10));
    add(server, "list", "list", &json!(elements));

    let mut options = MemberOptions::default();
    options.reverse = true;
    let client = client(server);
    assert_eq!(client.members("list", &options).unwrap().unwrap().cursor, Some(2));
    assert!(values(&client, "list", options).iter().eq(elements.iter().rev()));
}

fn fields_and_scores_are_incremented(server: &Server) {
    let increment =
        |name: &str, by: Value| post(server, "incr-member/h", &json!({"type": "hash", "name": name, "by": by}));
    for (name, by, sum, count) in [
        ("n", json!(5), "5", 1),
        ("n", json!(0.1), "5.1", 0),
        ("n", json!(-5), "0.1", 0),
        ("n", json!(0.2), "0.3", 0),
        ("max", json!(i64::MAX), "9223372036854775807", 1),
    ] {
        let changed = json(&increment(name, by));
        assert_eq!((&changed["members"], &changed["count"]), (&json!([{"field": name, "value": sum}]), &json!(count)));
    }

    let expiring = |value| json!([{"field": "e", "value": value, "expires_at_ms": 4_102_444_800_000_u64}]);
    add(server, "h", "hash", &expiring("1"));
    assert_eq!(json(&increment("e", json!(1)))["members"], expiring("2"));

    let etag = add(server, "h", "hash", &json!({"text": "Ada"}))["etag"].take();
    assert_eq!(code(&increment("text", json!(1))), "not-a-number");
    assert_eq!(code(&increment("max", json!(1))), "overflow");
    assert_eq!(code(&post(server, "incr-member/h", &json!({"type": "zset", "name": "n"}))), "wrong-type");
    assert_eq!(json(&get(server, "members/h"))["etag"], etag);

    // The member has the name of an option of ZADD.
    let client = client(server);
    let options = ChangeOptions::default();
    assert_eq!(client.increment_member("z", ValueType::SortedSet, "nx", 2, &options).unwrap().count, 1);
    let changed = client.increment_member("z", ValueType::SortedSet, "nx", -0.5, &options).unwrap();
    assert_eq!(changed.members, [Member::Scored { value: "nx".into(), score: 1.5 }]);
}

fn a_ttl_applies_to_a_key_without_one(server: &Server) {
    let has_first_ttl = |key| ttl_ms(server, key).is_some_and(|ttl_ms| ttl_ms <= HOUR_MS);
    let created = add(server, "s?ttl=1h", "set", &json!(["a"]));
    assert_eq!(json(&get(server, "members/s"))["etag"], created["etag"], "the TTL is part of the same commit");
    assert_eq!(add(server, "s?ttl=9h", "set", &json!(["b"]))["count"], 1);
    assert!(has_first_ttl("s"));

    let persisted = add(server, "s?ttl=none", "set", &json!(["b"]));
    assert_eq!((ttl_ms(server, "s"), &json(&get(server, "members/s"))["etag"]), (None, &persisted["etag"]));

    let client = client(server);
    let mut options = ChangeOptions::default();
    options.ttl = Ttl::Ms(HOUR_MS);
    options.condition = Condition::Absent;
    let refused = client.add_members("s", ValueType::Set, &[Member::Value("c".into())], &options).unwrap_err();
    assert_eq!((refused.code(), ttl_ms(server, "s")), (Some("precondition-failed"), None));
    client.increment_member("h", ValueType::Hash, "n", 1, &options).unwrap();
    assert!(has_first_ttl("h"));

    let transaction = begin(server.address(), "read-write");
    assert_eq!(transaction.ask("POST /v1/add/l?ttl=1h", br#"{"type":"list","members":["a"]}"#).status, 200);
    assert_eq!(transaction.commit().status, 200);
    assert!(has_first_ttl("l"));
}

fn transactions_change_members_atomically(server: &Server) {
    // A removal from such a long list runs on a separate thread.
    add(server, "%7Bt%7Djobs", "list", &json!(vec!["old"; 5_000]));
    let mut ops = vec![
        json!({"op": "add", "key": "{t}jobs", "type": "list", "members": ["a", "b"], "end": "front"}),
        json!({"op": "remove", "key": "{t}jobs", "names": ["old"]}),
        json!({"op": "incr-member", "key": "{t}user", "type": "hash", "name": "jobs", "by": 2}),
        json!({"op": "expire", "key": "{t}user", "ttl": "1h"}),
        json!({"op": "set", "key": "{t}text", "value": "1"}),
        json!({"op": "add", "key": "{t}text", "type": "set", "members": ["a"]}),
    ];

    let failed = post(server, "txn", &json!({"ops": ops}));
    assert_eq!(code(&failed), "wrong-type");
    assert!(failed.text().contains("#/ops/5"), "{}", failed.text());
    assert_eq!(json(&get(server, "members/%7Bt%7Djobs"))["length"], 5_000);
    assert_eq!((get(server, "members/%7Bt%7Duser").status, get(server, "keys/%7Bt%7Dtext").status), (404, 404));

    ops.pop();
    let answer = json(&post(server, "txn", &json!({"ops": ops})));
    let results = &answer["results"];
    let revision = &answer["revision"];
    let etag = &results[4]["etag"];
    let removed =
        json!({"key": "{t}jobs", "count": 5_000, "length": 2, "revision": revision, "etag": etag, "members": []});
    assert_eq!(results[1], removed);
    assert_eq!(results[2]["members"], json!([{"field": "jobs", "value": "2"}]));
    assert_eq!(members(server, "%7Bt%7Djobs"), json!([{"value": "b"}, {"value": "a"}]));
    assert!(ttl_ms(server, "%7Bt%7Duser").is_some());

    assert_eq!(post(server, "txn?db=1", &json!({"ops": [ops[0]]})).status, 200);
    assert_eq!(json(&get(server, "members/%7Bt%7Djobs?db=1"))["length"], 2);
}

fn the_client_gets_the_results_of_a_transaction(server: &Server) {
    let client = client(server);
    let entry = Member::Entry { id: None, fields: vec![("kind".into(), "login".into())] };
    let txn = Txn::new()
        .check("{t}log", Condition::Absent)
        .add_members("{t}log", ValueType::Stream, &[entry])
        .increment("{t}logins", 1)
        .increment_member("{t}scores", ValueType::SortedSet, b"\xff", 1.5)
        .otherwise()
        .remove_members("{t}scores", &[b"\xff"]);

    let answer = client.transaction(&txn).unwrap();
    let [
        OpResult::Members { changed: added, .. },
        OpResult::Incremented(_),
        OpResult::Members { key, changed: scored },
    ] = &answer.results[..]
    else {
        panic!("{answer:?}")
    };
    assert_eq!((added.ids.len(), added.etag.map(|etag| etag.revision)), (1, Some(answer.revision)));
    assert_eq!(key.as_bytes(), b"{t}scores");
    assert_eq!(scored.members, [Member::Scored { value: b"\xff"[..].into(), score: 1.5 }]);

    let answer = client.transaction(&txn).unwrap();
    assert!(!answer.is_committed() && matches!(answer.results[..], [OpResult::Members { .. }]), "{answer:?}");
    assert_eq!(client.members("{t}scores", &MemberOptions::default()).unwrap(), None);
}
