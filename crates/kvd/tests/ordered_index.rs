//! Tests every kind of listing on real servers before and after the ordered index is built. The results must be equal.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kvd_testkit::{Nodes, RespConnection, RespReply, Server};
use serde_json::Value;

use crate::rest::support::{ask, json};

const KEYS: usize = 8_000;

fn name(number: usize) -> String {
    format!("f{}/{number:04}", number % 40)
}

fn fill(server: &Server) {
    let items: Vec<_> = (0..KEYS).map(|number| serde_json::json!({"key": name(number), "value": "v"})).collect();
    let body = serde_json::json!({ "items": items }).to_string();
    assert_eq!(ask(server.address(), "POST /v1/mset", body.as_bytes()).status, 200);
}

fn get(server: &Server, path: &str) -> Value {
    json(&ask(server.address(), &format!("GET {path}"), b""))
}

fn index_bytes(server: &Server) -> u64 {
    get(server, "/v1/stats")["memory"]["index"].as_u64().unwrap()
}

/// Lists the keys and folders of all pages, starting at `cursor`.
fn list(server: &Server, query: &str, mut cursor: Option<String>) -> Vec<String> {
    let mut names = Vec::new();
    loop {
        let cursor_query = cursor.map_or(String::new(), |cursor| format!("&cursor={cursor}"));
        let page = get(server, &format!("/v1/keys?{query}&limit=30{cursor_query}"));
        let keys = page["items"].as_array().unwrap().iter().map(|item| &item["key"]);
        let folders = page["prefixes"].as_array().into_iter().flatten();
        names.extend(keys.chain(folders).map(|name| name.as_str().unwrap().to_owned()));
        cursor = page["cursor"].as_str().map(str::to_owned);
        if cursor.is_none() {
            return names;
        }
    }
}

/// Returns all keys of the listing of `f7/` that began with the page `first`, in key order.
fn finish_listing(server: &Server, first: &Value) -> Vec<String> {
    let mut keys = list(server, "prefix=f7/", Some(first["cursor"].as_str().unwrap().to_owned()));
    keys.extend(first["items"].as_array().unwrap().iter().map(|item| item["key"].as_str().unwrap().to_owned()));
    sorted(keys)
}

fn export(server: &Server, arguments: &str) -> Vec<String> {
    let file =
        server.launch().command("kvcli").args(["--url", &server.url(), "export"]).args(arguments.split(' ')).output();
    let lines = String::from_utf8(file.unwrap().stdout).unwrap();
    let key = |line| serde_json::from_str::<Value>(line).unwrap()["key"].as_str().map(str::to_owned);
    lines.lines().filter_map(key).collect()
}

fn texts(reply: &RespReply) -> Vec<String> {
    let RespReply::Array(items) = reply else { panic!("expected an array, found {reply}") };
    items.iter().map(text).collect()
}

fn text(reply: &RespReply) -> String {
    let RespReply::Bulk(bytes) = reply else { panic!("expected a string, found {reply}") };
    String::from_utf8(bytes.clone()).unwrap()
}

/// Returns the keys of a whole SCAN, and the number of calls that it took.
fn scan(server: &Server, pattern: &str) -> (Vec<String>, usize) {
    let mut connection = RespConnection::open(server.resp_address());
    let mut cursor = "0".to_owned();
    let mut keys = Vec::new();
    let mut calls = 0;

    while calls == 0 || cursor != "0" {
        let reply = connection.command(&["SCAN", &cursor, "MATCH", pattern, "COUNT", "100"]);
        let RespReply::Array(parts) = reply else { panic!("expected an array, found {reply}") };
        cursor = text(&parts[0]);
        calls += 1;
        keys.extend(texts(&parts[1]));
    }
    (keys, calls)
}

/// Waits until a SCAN finds its 200 keys without going through all the others.
fn wait_for_index(server: &Server) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while scan(server, "f7/*").1 > 2 {
        assert!(Instant::now() < deadline, "SCAN does not use an ordered index");
    }
}

fn sorted(mut keys: Vec<String>) -> Vec<String> {
    keys.sort();
    keys
}

fn expected(prefix: &str) -> Vec<String> {
    sorted((0..KEYS).map(name).filter(|key| key.starts_with(prefix)).collect())
}

fn check_listings(server: &Server) {
    assert_eq!(sorted(list(server, "prefix=f7/", None)), expected("f7/"));
    assert_eq!(list(server, "prefix=f7/&sort=key", None), expected("f7/"));

    let folders: BTreeSet<_> = (0..40).map(|number| format!("f{number}/")).collect();
    assert_eq!(list(server, "delimiter=/", None), Vec::from_iter(folders));

    assert_eq!(list(server, "prefix=f7/&after=f7/0047", None), expected("f7/")[2..]);
    assert_eq!(list(server, "prefix=f7/&after=a", None), expected("f7/"));
    assert!(list(server, "prefix=f7/&after=f70", None).is_empty());
    assert_eq!(list(server, "delimiter=/&after=f7/0047", None), ["f8/", "f9/"]);

    assert_eq!(sorted(export(server, "f1 --unsorted")), expected("f1"));
    assert_eq!(export(server, "f1"), expected("f1"));

    assert_eq!(sorted(scan(server, "f1*").0), expected("f1"));
    assert_eq!(sorted(scan(server, "f7/00?7").0), ["f7/0007", "f7/0047", "f7/0087"]);
    let mut connection = RespConnection::open(server.resp_address());
    assert_eq!(sorted(texts(&connection.command(&["KEYS", "f1*"]))), expected("f1"));
}

/// Checks the listings while the index appears, and again when a SCAN shows that it is in use.
fn check_with_and_without_index(server: &Server) {
    fill(server);
    let first = get(server, "/v1/keys?prefix=f7/&limit=30");
    check_listings(server);
    wait_for_index(server);
    check_listings(server);
    assert_eq!(finish_listing(server, &first), expected("f7/"));

    assert_eq!(json(&ask(server.address(), "DELETE /v1/keys?prefix=f1", b""))["deleted"], expected("f1").len());
    assert_eq!(ask(server.address(), "PUT /v1/keys/f1/new", b"v").status, 201);
    assert_eq!(list(server, "prefix=f1", None), ["f1/new"]);
}

#[test]
fn a_standalone_server_lists_the_same_keys() {
    let server = Server::start();
    check_with_and_without_index(&server);

    let script = "redis.call('set', 'f7/own', 1) return redis.call('scan', 0, 'match', 'f7/*')[2]";
    let keys = texts(&RespConnection::open(server.resp_address()).command(&["EVAL", script, "0"]));
    assert_eq!(sorted(keys), [expected("f7/"), vec!["f7/own".to_owned()]].concat());
}

#[test]
fn a_partitioned_store_lists_the_same_keys() {
    check_with_and_without_index(&Nodes::start_with(2, 3, &[])[0]);
}

#[test]
fn the_setting_turns_the_index_off_or_builds_it_at_startup() {
    let mut server = Server::start_with(&["--set", "index.ordered=never"]);
    fill(&server);
    let bytes = index_bytes(&server);
    check_listings(&server);
    assert_eq!(index_bytes(&server), bytes);

    server.stop();
    server.launch_mut().args = ["--set", "index.ordered=always"].map(Into::into).into();
    server.restart();
    wait_for_index(&server);
    check_listings(&server);
}

#[test]
fn an_unsorted_listing_survives_the_loss_of_the_index_and_keeps_its_cursor_short() {
    let mut server = Server::start();
    fill(&server);
    wait_for_index(&server);
    let first = get(&server, "/v1/keys?prefix=f7/&limit=30");

    let long_keys = ["a", "b"].map(|end| format!("long/{}{end}", "x".repeat(20_000)));
    for key in &long_keys {
        assert_eq!(ask(server.address(), &format!("PUT /v1/keys/{key}"), b"v").status, 201);
    }
    assert_eq!(list(&server, "prefix=long/&sort=key", None), long_keys);
    assert!(get(&server, "/v1/keys?prefix=long/&limit=1")["cursor"].as_str().unwrap().len() < 100);

    server.stop();
    server.launch_mut().args = ["--set", "index.ordered=never"].map(Into::into).into();
    server.restart();
    assert_eq!(finish_listing(&server, &first), expected("f7/"));
}
