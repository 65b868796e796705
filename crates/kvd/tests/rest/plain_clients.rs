//! Tests the habits of general HTTP libraries in every mode: form-encoded queries, ETags without quotes or with a weak prefix,
//! and the charset of watches.

use std::net::SocketAddr;

use kvd_client::ListOptions;
use kvd_testkit::{EventStream, Nodes, RawResponse, Server};
use serde_json::{Value, json};

use crate::rest::cors;
use crate::rest::support::{ask, client, code, json};

const FORM: &str = "Kvd-Query-Encoding: form\n";
const LITERAL: &str = "Kvd-Query-Encoding: literal\n";

fn set_cities(address: SocketAddr) {
    for key in ["New%20York/a", "New+York/a"] {
        assert!(matches!(ask(address, &format!("PUT /v1/keys/{key}"), b"x").status, 201 | 204));
    }
}

/// Returns the only key in a list response.
fn only_key(response: &RawResponse) -> Value {
    let page = json(response);
    assert_eq!(page["items"].as_array().map(Vec::len), Some(1), "{page}");
    page["items"][0]["key"].clone()
}

/// Checks that reads, writes and watches take a `+` in the query as a space, and one in the path as a plus sign.
fn check_queries(address: SocketAddr) {
    set_cities(address);
    assert!(matches!(ask(address, "PUT /v1/keys/%7Btag%7D+", b"x").status, 201 | 204));

    for headers in ["", FORM] {
        let send = |line: &str| ask(address, &format!("{line}\n{headers}"), b"");

        assert_eq!(only_key(&send("GET /v1/keys?sort=key&prefix=New+York/")), "New York/a", "{headers}");
        assert_eq!(only_key(&send("GET /v1/keys?sort=key&prefix=New%2BYork/")), "New+York/a");
        assert_eq!(only_key(&send("GET /v1/keys?query=header\nKvd-Query: sort=key&prefix=New+York/")), "New York/a");

        // The hash tag keeps the copy in one partition, so that the request is forwarded to that partition's leader.
        let copied = send("POST /v1/copy/%7Btag%7D+?replace=true&to=%7Btag%7D+copy");
        assert_eq!(json(&copied)["key"], "{tag} copy");

        let mut watch = EventStream::open(address, "/v1/watch?prefix=New+York/", headers);
        assert_eq!(json(&send("DELETE /v1/keys?prefix=New+York/"))["deleted"], 1);
        let event = watch.next_event().data.unwrap();
        assert!(event.contains("New York/a"), "{event}");
        assert_eq!(only_key(&send("GET /v1/keys?sort=key&prefix=New")), "New+York/a");
        set_cities(address);
    }
}

fn check_etags(address: SocketAddr) {
    let put = |headers: &str| ask(address, &format!("PUT /v1/keys/tagged\n{headers}"), b"x");
    let etag = |response: RawResponse| response.header("etag").expect("the write succeeded").to_owned();

    let first = etag(put(""));
    let second = etag(put(&format!("If-Match: {}\n", first.trim_matches('"'))));
    for (tag, is_weak) in [(format!("W/{second}"), true), (first.trim_matches('"').to_owned(), false)] {
        for line in ["GET /v1/keys/tagged", "DELETE /v1/keys/tagged", "DELETE /v1/keys/tagged?return=previous"] {
            let failed = ask(address, &format!("{line}\nIf-Match: {tag}\n"), b"");
            assert_eq!(code(&failed), "precondition-failed");
            assert_eq!(failed.text().contains("weak ETag"), is_weak, "{line}: {}", failed.text());
        }
    }

    let set_if = |tag: &str| {
        let batch = json!({"items": [{"key": "tagged", "value": "y", "if": {"etag": tag}}]});
        ask(address, "POST /v1/mset", batch.to_string().as_bytes())
    };
    let weak = set_if(&format!("W/{second}"));
    assert!(weak.status == 422 && weak.text().contains("weak"), "{}", weak.text());
    assert_eq!([set_if(&second).status, set_if(&second).status], [200, 412]);
}

#[test]
fn plus_is_a_space_in_a_query_but_not_in_a_path() {
    check_queries(Server::start().address());
}

#[test]
fn etags_need_no_quotes_and_weak_ones_are_explained() {
    check_etags(Server::start().address());
}

/// Returns the flags of a cluster's nodes. The long election timeout prevents elections on a busy machine.
fn cluster_args() -> Vec<&'static str> {
    [cors::SETTING, ["--set", "cluster.election_timeout=5s"]].concat()
}

fn check_every_node(nodes: &Nodes) {
    for server in nodes.iter() {
        check_queries(server.address());
        check_etags(server.address());
        cors::check_listed_origin(server.address());
    }
}

#[test]
fn encodings_etags_and_cors_work_on_a_follower() {
    check_every_node(&Nodes::unpartitioned_with(2, &cluster_args()));
}

#[test]
fn encodings_etags_and_cors_work_with_partitions() {
    check_every_node(&Nodes::start_with(2, 2, &cluster_args()));
}

#[test]
fn the_client_library_distinguishes_spaces_from_plus_signs() {
    let server = Server::start();
    set_cities(server.address());

    for prefix in ["New York/", "New+York/"] {
        let page = client(&server).page(&ListOptions::of_prefix(prefix), None).unwrap();
        let keys: Vec<_> = page.items.iter().map(|item| item.key.as_bytes()).collect();
        assert_eq!(keys, [format!("{prefix}a").as_bytes()]);
    }
}

#[test]
fn another_encoding_is_rejected_and_changes_nothing() {
    let server = Server::start();
    set_cities(server.address());

    for headers in [LITERAL.to_owned(), format!("{FORM}{LITERAL}")] {
        let response = ask(server.address(), &format!("DELETE /v1/keys?prefix=New+York/\n{headers}"), b"");
        assert_eq!(code(&response), "bad-header");
    }
    assert_eq!(json(&ask(server.address(), "GET /v1/stats", b""))["keys"], 2);
}

#[test]
fn a_form_encoded_query_may_outgrow_the_url() {
    let server = Server::start();
    let key = " ".repeat(30_000);
    client(&server).set(key.as_str(), "x").unwrap();

    let listed = ask(server.address(), &format!("GET /v1/keys?prefix={}", key.replace(' ', "+")), b"");
    assert_eq!(only_key(&listed), key);

    let path = format!("/v1/keys/{}", "k".repeat(kvd_types::URL_BYTES_MAX - "/v1/keys/?_=+".len()));
    assert_eq!(code(&ask(server.address(), &format!("GET {path}?_=+"), b"")), "bad-query");
}
