//! Triggers the documented responses of every operation on real servers, and checks their status, headers, content type
//! and body against openapi.json. This matters because generated clients reject responses that differ from that
//! specification.

mod checker;
mod schema;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use kvd_rest::body::WatchLagged;
use kvd_rest::watch::{write_lagged, write_lagged_in};
use kvd_testkit::{Block, Faults, Launch, Nodes, Server};
use kvd_types::Revision;
use serde_json::json;

use self::checker::Checker;
use crate::rest::support::{ask, json};

/// The errors that this test skips because only a race can trigger them: `tx-busy`, and an export that loses its
/// snapshot before sending any data. Their schemas are shared with operations that the test does cover.
const RACES: [(u16, &[&str]); 4] = [
    // A change of the access mode was interrupted, or a member runs an older version.
    (409, &["access", "setAccess"]),
    (409, &["copy", "rename"]),
    (409, &["put", "delete", "mget", "mset", "mdelete", "list", "getTtl", "putTtl", "deleteTtl", "abort"]),
    (410, &["export"]),
];

const LIBRARIES: &str =
    r#"{"sources_b64":["IyFsdWEgbmFtZT1hCnJlZGlzLnJlZ2lzdGVyX2Z1bmN0aW9uKCdhJywgZnVuY3Rpb24oKSBlbmQp"]}"#;
const UNKNOWN_TX: &str = "00000000000000000000000000000000";
const IMPORT: &str = "POST /v1/import\nContent-Type: application/x-ndjson";
const FILE: &str = "{\"kvd_export\":1}\n{\"key\":\"b\",\"value\":\"1\"}\n{\"end\":true,\"items\":1}\n";

// With two partitions, `a` and `b` are in different partitions.
const KEYS: &str = r#"{"keys":["a","b"]}"#;
const SETS: &str = r#"{"items":[{"key":"a","value":"1","ttl":"1h"},{"key":"b","value":"2"}]}"#;

const READS: [(&str, &str); 3] = [("GET /v1/keys/a", ""), ("GET /v1/ttl/a", ""), ("POST /v1/mget", KEYS)];

/// Write requests that each succeed if `a` holds a number and has an expiry.
const WRITES: [(&str, &str); 7] = [
    ("PUT /v1/ttl/a?ttl=1h", ""),
    ("DELETE /v1/ttl/a", ""),
    ("POST /v1/incr/a", ""),
    ("PUT /v1/keys/a", "1"),
    ("DELETE /v1/keys/a", ""),
    ("POST /v1/mset", SETS),
    ("POST /v1/mdelete", KEYS),
];

/// Write requests that each succeed, in this order, if `l` is missing or holds a list. `{l}2` is in the partition of `l`.
const COLLECTION_WRITES: [(&str, &str); 5] = [
    ("POST /v1/add/l", r#"{"type":"list","members":[{"value":"1"},{"value":"2"},{"value_b64":"/w=="}]}"#),
    ("POST /v1/remove/l", r#"{"names":["1"]}"#),
    ("POST /v1/pop/l", ""),
    ("POST /v1/copy/l?to=%7Bl%7D2&replace=true", ""),
    ("POST /v1/rename/l?to=%7Bl%7D2&replace=true", ""),
];

const INCREMENT: (&str, &str) = ("POST /v1/incr-member/z", r#"{"type":"zset","name":"a","by":1.5}"#);

#[test]
fn every_response_matches_the_document() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    fs::write(&file, "").unwrap();
    let server = Server::start_with(&["--history", "3", "--config", file.to_str().unwrap()]);
    let api = &mut Checker {
        document: json(&ask(server.address(), "GET /openapi.json", b"")),
        address: server.address(),
        headers: String::new(),
        is_binary: false,
        seen: BTreeSet::new(),
        errors: Vec::new(),
    };

    in_both_encodings(api, any_store);
    standalone(api, &file);
    limits(api);
    full_disk(api);
    lagged_events(api);
    partitions(api, dir.path());

    let paths = api.document["paths"].as_object().unwrap().values();
    for operation in paths.flat_map(|path| path.as_object().unwrap().values()) {
        let id = operation["operationId"].as_str().unwrap();
        let name = id.trim_end_matches("Head").trim_end_matches("64");
        for status in operation["responses"].as_object().unwrap().keys().filter_map(|status| status.parse().ok()) {
            // The HTTP parser sends 414 and 431 before the request is routed to an operation.
            let is_exempt =
                [414, 431].contains(&status) || RACES.iter().any(|race| race.0 == status && race.1.contains(&name));
            if !is_exempt && !api.seen.contains(&(id.to_owned(), status)) {
                api.errors.push(format!("no request has provoked {status} of {id}"));
            }
        }
    }
    assert_eq!(api.errors.len(), 0);
}

fn in_both_encodings(api: &mut Checker, requests: impl Fn(&mut Checker)) {
    for is_binary in [true, false] {
        api.is_binary = is_binary;
        requests(api);
    }
}

fn begin(api: &mut Checker, mode: &str) -> String {
    let transaction = api.expect(201, "POST /v1/tx", &json!({"mode": mode}).to_string());
    transaction["id"].as_str().unwrap().to_owned()
}

/// Sets `a` and `b`, and returns the body of a rollback to the new version of `a`.
fn fill(api: &mut Checker) -> String {
    api.expect(200, "POST /v1/mset", SETS);
    json!({"to_revision": api.expect(200, "GET /v1/history/a", "")["items"][0]["revision"]}).to_string()
}

/// Sends the requests that get the same statuses with and without partitions.
fn any_store(api: &mut Checker) {
    api.expect(200, "DELETE /v1/keys?all=true", "");
    let mut watches =
        ["/v1/watch?types=all", "/v1/watch?key=a&enc=base64", "/v1/watch?db=1"].map(|target| api.watch(target));

    single_keys(api);
    many_keys(api);
    transactions(api);
    history(api);
    collections(api);
    redis_commands(api);
    reports(api);

    for db in [0, 1] {
        api.expect(200, &format!("DELETE /v1/keys?all=true&db={db}"), "");
    }

    for watch in &mut watches {
        let mut is_cleared = false;
        while !is_cleared {
            let block = watch.next_block().unwrap();
            is_cleared = block.data.as_ref().is_some_and(|data| data.contains(r#""op":"clear""#));
            api.check_event(block);
        }
    }
}

fn single_keys(api: &mut Checker) {
    for (status, head, body) in [
        (404, "GET /v1/keys/a", ""),
        (404, "DELETE /v1/keys/a", ""),
        (404, "GET /v1/ttl/a", ""),
        (404, "PUT /v1/ttl/a?ttl=1h", ""),
        (404, "DELETE /v1/ttl/a", ""),
        (201, "PUT /v1/keys/a?ttl=1h", "1"),
        (201, "PUT /v1/keys/a?db=1&return=previous", "1"),
        (201, "PUT /v1/keys/b?ttl=1h\nPrefer: return=representation", "text"),
        (204, "PUT /v1/keys/a", "12"),
        (200, "PUT /v1/keys/a?return=previous", "12"),
        (200, "PUT /v1/keys/a\nPrefer: return=representation", "123"),
        (200, "GET /v1/keys/a", ""),
        (200, "GET /v1/keys/b", ""),
        (206, "GET /v1/keys/a\nRange: bytes=0-1", ""),
        (416, "GET /v1/keys/a\nRange: bytes=9-", ""),
        (304, "GET /v1/keys/a\nIf-None-Match: *", ""),
        (412, "GET /v1/keys/a\nIf-Match: \"00000000-1\"", ""),
        (200, "GET /v1/ttl/a", ""),
        (204, "PUT /v1/ttl/a?ttl=1h", ""),
        (200, "PUT /v1/ttl/a?ttl=1h\nPrefer: return=representation", ""),
        (200, "DELETE /v1/ttl/a\nPrefer: return=representation", ""),
        (204, "DELETE /v1/ttl/a", ""),
        (200, "POST /v1/incr/a?by=9007199254740993\nPrefer: return=representation", ""),
        (409, "POST /v1/incr/b", ""),
        (200, "DELETE /v1/keys/b?return=previous", ""),
        (204, "DELETE /v1/keys/b?return=previous", ""),
        (400, "GET /v1/keys/a?unknown=1", ""),
        (403, "GET /v1/keys/a\nOrigin: http://other.example", ""),
        (415, "PUT /v1/keys/a\nContent-Encoding: gzip", "1"),
        (421, "GET /v1/keys/a\nHost: other.example", ""),
    ] {
        api.expect(status, head, body);
    }

    for (head, body) in &WRITES[..5] {
        api.expect(412, &format!("{head}\nIf-None-Match: *"), body);
    }
    api.expect(204, "DELETE /v1/keys/a", "");
}

fn many_keys(api: &mut Checker) {
    let operations = json!({"ops": [
        {"op": "set", "key": "a", "value": "1"}, {"op": "incr", "key": "a", "by": 1_u64 << 60},
        {"op": "expire", "key": "a", "ttl": "none"}, {"op": "expire", "key": "a", "ttl": "1h"}, {"op": "get", "key": "a"},
        {"op": "append", "key": "b", "value": "1"}, {"op": "delete", "key": "b"}, {"op": "get", "key": "b"},
    ]});

    for (status, head, body) in [
        (200, "POST /v1/mset", SETS),
        (200, "POST /v1/mset", r#"{"items":[{"key_b64":"/w==","value_b64":"/w=="},{"key":"dir/c","value":""}]}"#),
        (200, "POST /v1/mset", r#"{"items":[{"key_b64":"/y9h","value":"1"}]}"#),
        (412, "POST /v1/mset", r#"{"items":[{"key":"a","value":"1","if":{"absent":true}}]}"#),
        (200, "POST /v1/mget", r#"{"items":[{"key":"a"},{"key":"b"},{"key":"none"},{"key_b64":"/w=="}]}"#),
        (404, "POST /v1/mget", r#"{"keys":["a","none"],"require_all":true}"#),
        (422, "POST /v1/mget", "{}"),
        (406, "POST /v1/mget\nAccept: text/html", KEYS),
        (404, "POST /v1/mdelete", r#"{"keys":["none"],"require_all":true}"#),
        (412, "POST /v1/mdelete?db=1", r#"{"items":[{"key":"none","if":{"exists":true}}]}"#),
        (200, "GET /v1/keys?values=none", ""),
        (200, "GET /v1/keys?limit=1", ""),
        (200, "GET /v1/keys?values=full&delimiter=/", ""),
        (400, "GET /v1/keys?limit=99999", ""),
        (200, "GET /v1/export", ""),
        (200, "GET /v1/export?db=all&sort=key", ""),
        (200, IMPORT, FILE),
        (422, IMPORT, "{\"kvd_export\":1}\n"),
        (200, "POST /v1/txn", &operations.to_string()),
        (200, "POST /v1/txn", r#"{"checks":[{"key":"a","absent":true}],"ops":[],"else":[{"op":"get","key":"a"}]}"#),
        (412, "POST /v1/txn", r#"{"checks":[{"key":"a","absent":true}],"ops":[]}"#),
        (409, "POST /v1/txn", r#"{"ops":[{"op":"delete","key":"a","if":{"absent":true}}]}"#),
        (422, "POST /v1/txn", r#"{"ops":[]}"#),
        (200, "POST /v1/mdelete", KEYS),
        (200, "DELETE /v1/keys?prefix=dir/", ""),
    ] {
        api.expect(status, head, body);
    }
}

fn transactions(api: &mut Checker) {
    fill(api);
    let read_only = begin(api, "read-only");
    let read_write = begin(api, "read-write");

    for (head, body) in WRITES {
        api.expect(422, &format!("{head}\nKvd-Tx: {read_only}"), &body.replace("\"b\"", "\"{a}\""));
    }
    for (head, body) in READS.into_iter().chain(WRITES).chain([("GET /v1/keys?prefix=%7Ba%7D", "")]) {
        api.expect(410, &format!("{head}\nKvd-Tx: {UNKNOWN_TX}"), body);
    }

    // A transaction's uncommitted writes have no ETags.
    for (status, (head, body)) in
        [204, 204, 200, 204, 204, 200].into_iter().zip(WRITES).chain(READS.map(|read| (200, read)))
    {
        api.expect(status, &format!("{head}\nKvd-Tx: {read_write}"), body);
    }
    api.expect(422, &format!("GET /v1/keys\nKvd-Tx: {read_write}"), "");

    let loser = begin(api, "read-write");
    api.expect(200, &format!("POST /v1/incr/a\nKvd-Tx: {loser}"), "");
    api.expect(200, &format!("POST /v1/tx/{read_write}/commit"), "");
    api.expect(409, &format!("POST /v1/tx/{loser}/commit"), "");

    api.expect(204, &format!("DELETE /v1/tx/{read_only}"), "");
    api.expect(410, &format!("DELETE /v1/tx/{read_only}"), "");
    api.expect(410, &format!("POST /v1/tx/{read_only}/commit"), "");
    api.expect(422, "POST /v1/tx", "{}");
}

fn history(api: &mut Checker) {
    let rollback = fill(api);

    api.expect(404, "GET /v1/history/none", "");
    api.expect(404, "POST /v1/rollback/a?db=2", &rollback);
    api.expect(412, "POST /v1/rollback/a\nIf-None-Match: *", &rollback);
    api.expect(422, "POST /v1/rollback/a", "{}");
    api.expect(200, "POST /v1/rollback/a", &rollback);

    for _ in 0..3 {
        fill(api);
    }
    api.expect(410, "POST /v1/rollback/a", &rollback);
}

fn collections(api: &mut Checker) {
    fill(api);
    let read_only = begin(api, "read-only");
    api.expect(200, COLLECTION_WRITES[0].0, COLLECTION_WRITES[0].1);

    for (status, head) in [
        (200, "GET /v1/members/l?limit=1"),
        (304, "GET /v1/members/l\nIf-None-Match: *"),
        (412, "GET /v1/members/l\nIf-Match: \"00000000-1\""),
        (404, "GET /v1/members/none"),
        (409, "GET /v1/members/a"),
        (410, &format!("GET /v1/members/l\nKvd-Tx: {UNKNOWN_TX}")),
        (200, "HEAD /v1/keys/l"),
        (200, "GET /v1/keys"),
        (200, "GET /v1/export"),
    ] {
        api.expect(status, head, "");
    }

    for (head, body) in &COLLECTION_WRITES[..3] {
        api.expect(409, &head.replace("/l", "/a"), body);
        api.expect(412, &format!("{head}\nIf-None-Match: *"), body);
    }

    for verb in ["copy", "rename"] {
        api.expect(404, &format!("POST /v1/{verb}/none?to=%7Bnone%7D"), "");
        api.expect(412, &format!("POST /v1/{verb}/a?to=b"), "");
        api.expect(412, &format!("POST /v1/{verb}/a?to_b64=Yg"), "");
    }

    let (head, body) = INCREMENT;
    api.expect(409, &head.replace("/z", "/a"), body);
    api.expect(412, &format!("{head}\nIf-Match: \"00000000-1\""), body);
    api.expect(200, "POST /v1/txn", r#"{"ops":[{"op":"incr-member","key":"z","type":"zset","name":"a"}]}"#);

    for (head, body) in COLLECTION_WRITES.into_iter().chain([INCREMENT]) {
        api.expect(410, &format!("{head}\nKvd-Tx: {UNKNOWN_TX}"), body);
        api.expect(422, &format!("{head}\nKvd-Tx: {read_only}"), body);
        api.expect(200, head, body);
    }
    api.expect(204, &format!("DELETE /v1/tx/{read_only}"), "");
}

fn redis_commands(api: &mut Checker) {
    for (status, head, body) in [
        (200, "POST /v1/redis", r#"["mget","a","none"]"#),
        (400, "POST /v1/redis", r#"["get"]"#),
        (422, "POST /v1/redis", "[]"),
        (200, "POST /v1/redis/pipeline", r#"[["ping"],["get"]]"#),
        (422, "POST /v1/redis/pipeline", "{}"),
        (200, "POST /v1/redis/multi-exec", r#"[["ping"]]"#),
        (400, "POST /v1/redis/multi-exec", r#"[["get"]]"#),
        (422, "POST /v1/redis/multi-exec", "{}"),
    ] {
        api.expect(status, head, body);
    }
}

fn reports(api: &mut Checker) {
    for path in ["stats", "stats/totals", "info", "cluster", "health", "partitions", "whoami", "admin/tokens"] {
        api.expect(200, &format!("GET /v1/{path}"), "");
    }
    for head in ["GET /metrics", "GET /healthz", "OPTIONS /healthz", "GET /readyz", "OPTIONS /readyz", "HEAD /v1/watch"]
    {
        api.expect(200, head, "");
    }

    api.expect(200, "GET /v1/admin/settings", "");
    api.expect(200, "GET /v1/admin/access", "");
    api.expect(422, "PUT /v1/admin/access", "{}");
    api.expect(200, "GET /v1/functions", "");
    let change_libraries = |api: &mut Checker, status, body| {
        for head in ["POST /v1/functions", "PUT /v1/functions"] {
            api.expect(status, head, body);
        }
    };
    change_libraries(api, 422, "{}");
    change_libraries(api, 204, r#"{"sources_b64":[]}"#);
    api.expect(204, "PUT /v1/admin/access", r#"{"mode":"read-only"}"#);
    api.expect(409, "DELETE /v1/keys?all=true", "");
    change_libraries(api, 409, LIBRARIES);
    api.expect(409, IMPORT, "{\"kvd_export\":1}\n{\"key\":\"a\",\"value\":\"1\"}\n");
    api.expect(204, "PUT /v1/admin/access", r#"{"mode":"read-write"}"#);

    api.expect(410, "GET /v1/watch?key=a&from=999999", "");
    api.expect(204, "POST /v1/admin/snapshot?wait=true", "");
    for path in ["samples", "popular", "slow"] {
        api.expect(200, &format!("GET /v1/{path}"), "");
    }
    api.expect(204, "DELETE /v1/slow", "");
    api.expect(202, "POST /v1/admin/snapshot", "");
}

fn standalone(api: &mut Checker, configuration: &Path) {
    api.expect(200, "GET /openapi.json", "");
    api.expect(414, &format!("GET /v1/keys/{}", "a".repeat(70_000)), "");
    api.expect(431, &format!("GET /v1/info{}", "\nX: 1".repeat(101)), "");

    for head in ["POST /v1/admin/lead?member=1", "POST /v1/admin/remove?member=1", "DELETE /v1/admin/tokens?name=a"] {
        api.expect(409, head, "");
    }
    api.expect(409, "POST /v1/admin/tokens", "#");

    let _subscribers =
        ["/v1/redis/subscribe/a", "/v1/redis/psubscribe/a*?enc=base64"].map(|target| api.subscribe(target));
    let clients = api.expect(200, "GET /v1/clients", "");
    let stream = clients["clients"].as_array().unwrap().iter().find(|client| client["state"] == "streaming").unwrap();
    api.expect(204, &format!("DELETE /v1/clients?id={}", stream["id"]), "");
    api.expect(404, "DELETE /v1/clients?id=1", "");

    for (status, text) in [(204, ""), (200, "history.deleted_keys = 1"), (422, "unknown = 1")] {
        fs::write(configuration, text).unwrap();
        api.expect(status, "POST /v1/admin/reload", "");
    }
}

fn limits(api: &mut Checker) {
    let server =
        Server::start_with(&["--set", "limits.transactions_max=1", "--set", "limits.value_bytes_max=1", "--in-memory"]);
    api.address = server.address();
    begin(api, "read-only");

    in_both_encodings(api, |api| {
        api.expect(429, "POST /v1/tx", r#"{"mode":"read-only"}"#);
        api.expect(429, "GET /v1/export", "");
        api.expect(413, "PUT /v1/keys/a", "12");
        api.expect(409, "GET /v1/keys/a?rev=0", "");
        api.expect(409, "GET /v1/history/a", "");
        api.expect(409, "POST /v1/rollback/a", r#"{"to_revision":0}"#);
        api.expect(200, "GET /v1/stats", "");
    });
}

fn full_disk(api: &mut Checker) {
    let faults = Faults::build();
    let server = Server::launched(faults.of_full_writes_from(64 << 10, &["--fsync", "always", "--history", "3"]));
    api.address = server.address();

    let rollback = fill(api);
    let open = begin(api, "read-write");
    api.expect(200, COLLECTION_WRITES[0].0, COLLECTION_WRITES[0].1);
    api.expect(201, &format!("PUT /v1/keys/c\nKvd-Tx: {open}"), "1");

    assert!((0..1_000).any(|_| ask(server.address(), "PUT /v1/keys/filler", &[0; 4_000]).status == 503));
    api.expect(507, &format!("POST /v1/tx/{open}/commit"), "");

    let others = [
        ("POST /v1/txn", r#"{"ops":[{"op":"delete","key":"a"}]}"#),
        ("POST /v1/rollback/a", &rollback),
        ("DELETE /v1/keys?all=true", ""),
        (IMPORT, FILE),
    ];
    in_both_encodings(api, |api| {
        for (head, body) in WRITES.into_iter().chain(others).chain(COLLECTION_WRITES).chain([INCREMENT]) {
            api.expect(507, head, body);
        }
        api.expect(503, "GET /readyz", "");
        api.expect(200, "GET /v1/stats", "");
    });
}

/// Checks the `lagged` events. A watch lags only after many megabytes, so the events come straight from the server's
/// encoder.
fn lagged_events(api: &mut Checker) {
    let lagged = WatchLagged { revision: Revision(3), oldest: Revision(9) };
    let mut stream = Vec::new();
    write_lagged(lagged, &mut stream);
    write_lagged_in(1, lagged, "4-8", &mut stream);
    for block in String::from_utf8(stream).unwrap().split_terminator("\n\n") {
        let field = |name| block.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
        api.check_event(Block {
            ids: field("id: "),
            event: field("event: "),
            data: field("data: "),
            ..Block::default()
        });
    }
}

/// Creates an admin token in a separate token file. Returns the setting that points to that file, and the token's
/// secret.
fn create_token(dir: &Path, name: &str) -> (String, String) {
    let file = dir.join(name);
    let mut command = Launch::default().command("kvd");
    command.args(["token", "create", name, "--admin", "--data-dir"]).arg(dir.join("data"));
    command.env("KVD_SECURITY__TOKENS", &file);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    (format!("security.tokens={}", file.display()), String::from_utf8(output.stdout).unwrap().trim().to_owned())
}

/// Checks a partitioned store. Each of the two nodes leads some partitions, so some requests are forwarded.
fn partitions(api: &mut Checker, dir: &Path) {
    let (setting, secret) = create_token(dir, "first");
    create_token(dir, "second");
    let nodes = Nodes::start_with(2, 2, &["--history", "3", "--set", &setting]);

    api.address = nodes[1].address();
    api.expect(401, "GET /v1/keys/a", "");
    api.headers = format!("Authorization: Bearer {secret}\n");

    in_both_encodings(api, |api| {
        any_store(api);
        fill(api);
        let read_only = begin(api, "read-only");
        api.expect(200, &format!("GET /v1/keys/b\nKvd-Tx: {read_only}"), "");
        for (head, body) in READS.into_iter().chain([("GET /v1/members/a", "")]) {
            api.expect(422, &format!("{head}\nKvd-Tx: {read_only}"), body);
        }
    });

    let second = fs::read_to_string(dir.join("second")).unwrap();
    for status in [204, 422] {
        api.expect(status, "POST /v1/admin/tokens", &second);
    }
    for status in [204, 422] {
        api.expect(status, "DELETE /v1/admin/tokens?name=second", "");
    }

    let members = api.expect(200, "GET /v1/cluster", "")["members"].take();
    api.expect(204, &format!("POST /v1/admin/lead?member={}", members[0]["id"]), "");
    api.expect(204, &format!("POST /v1/admin/remove?member={}", members[1]["id"]), "");
}
