//! Tests single-key and batch requests on a partitioned store.

use std::collections::BTreeSet;

use kvd_client::{Reads, Revision};
use kvd_testkit::Nodes;
use serde_json::json;

use super::{check_revisions, client, expect_problem, expect_success, fill, partition_of, send};

pub(super) fn every_request_for_one_key_works_on_any_node(nodes: &Nodes) {
    let mut epochs = BTreeSet::new();
    for (key, at) in ["a", "b", "c"].into_iter().flat_map(|key| (0..nodes.len()).map(move |at| (key, at))) {
        let node = &nodes[at];
        let other = &nodes[(at + 1) % nodes.len()];
        let path = format!("/v1/keys/{key}");

        let put = send(node, &format!("PUT {path}\nContent-Type: text/plain\nIf-None-Match: *\n"), "41");
        let etag = put.header("etag").unwrap();
        let revision = put.header("kvd-revision").unwrap();
        epochs.insert(etag.split_once('-').unwrap().0.to_owned());

        let got = send(other, &format!("GET {path}"), "");
        assert_eq!((put.status, got.text(), got.header("etag")), (201, "41", Some(etag)));
        assert_eq!((got.header("content-type"), got.header("cache-control")), (Some("text/plain"), Some("no-cache")));
        assert_eq!(send(other, &format!("HEAD {path}"), "").header("content-length"), Some("2"));
        assert_eq!(send(other, &format!("GET {path}?read={revision}\nRange: bytes=1-\n"), "").text(), "1");
        assert_eq!(send(other, &format!("GET {path}\nIf-None-Match: {etag}\n"), "").status, 304);

        assert_eq!(expect_success(&send(other, &format!("POST /v1/incr/{key}\nIf-Match: {etag}\n"), ""))["value"], 42);
        expect_problem(&send(node, &format!("PUT {path}\nIf-Match: {etag}\n"), "x"), 412, "precondition-failed");

        assert_eq!(send(node, &format!("GET {path}?rev={revision}"), "").text(), "41");
        client(other).rollback(key, Revision(revision.parse().unwrap())).unwrap();
        assert_eq!(client(node).history(key).unwrap().unwrap().items[2].revision.to_string(), revision);

        assert_eq!(send(node, &format!("PUT /v1/ttl/{key}?ttl=1h"), "").status, 204);
        assert!(client(other).ttl(key).unwrap().unwrap().ttl_ms.is_some());

        expect_problem(&send(node, &format!("GET {path}?db=1"), ""), 404, "not-found");
        assert_eq!(send(node, &format!("DELETE {path}?return=previous"), "").text(), "41");
        let missing = send(other, &format!("GET {path}"), "");
        assert!(missing.status == 404 && missing.header("kvd-revision").is_some(), "{missing:?}");
    }
    assert_eq!(epochs.len(), 3, "each partition has its own ETag epoch");

    let large = vec![7; 1 << 20];
    let revision = client(&nodes[0]).set("large", large.clone()).unwrap().etag.unwrap().revision;
    for node in nodes.iter() {
        assert!(client(node).reading(Reads::Local(revision)).get("large").unwrap().unwrap().bytes == large);
    }
}

pub(super) fn a_multi_get_is_merged(nodes: &Nodes) {
    // The request is large enough to be parsed on a background thread.
    let keys: Vec<_> = (0..1_000).map(|n| format!("{n:0300}")).collect();
    fill(&nodes[0], &keys);
    let found = client(&nodes[1]).get_many(&keys).unwrap();
    assert!(found.items.iter().map(|item| &item.found.as_ref().unwrap().value).eq(&keys));

    fill(&nodes[0], &["a".to_owned(), "b".to_owned()]);
    let response = send(&nodes[2], "POST /v1/mget", r#"{"keys":["b","c","a","b"]}"#);
    check_revisions(&response, 3);
    let body = expect_success(&response);
    assert!(body["items"].as_array().unwrap().iter().map(|item| item["value"].as_str()).eq([
        Some("b"),
        None,
        Some("a"),
        Some("b")
    ]));

    let key_revision = body["items"][2]["revision"].as_u64().unwrap();
    assert!(body["revisions"][partition_of("a").to_string()].as_u64().unwrap() >= key_revision);
    let etag = format!("\"{}\"", body["items"][2]["etag"].as_str().unwrap());
    assert_eq!(send(&nodes[3], "GET /v1/keys/a", "").header("etag"), Some(&*etag));

    let all = r#"{"keys":["b","c","a"],"require_all":true}"#;
    let problem = expect_problem(&send(&nodes[3], "POST /v1/mget", all), 404, "not-found");
    assert_eq!(problem["errors"], json!([{"pointer": "#/keys/1", "key": "c"}]));
    assert_eq!(
        expect_success(&send(&nodes[3], "POST /v1/mget?db=1&read=local", r#"{"keys":["a","b"]}"#))["items"][0]["found"],
        false
    );
    expect_problem(&send(&nodes[3], "POST /v1/mget?read=2", all), 400, "bad-query");
}

pub(super) fn snapshot_covers_all_replicas(nodes: &Nodes) {
    let response = send(&nodes[0], "POST /v1/admin/snapshot?wait=true", "");
    assert_eq!(
        (response.status, response.header("kvd-revisions").unwrap().split(", ").count()),
        (204, 3),
        "{response:?}"
    );
}
