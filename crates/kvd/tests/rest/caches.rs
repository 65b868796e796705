//! Tests the headers that keep HTTP caches from serving stale values. Without `Cache-Control`, a cache may
//! heuristically store values and even 404 responses.

use kvd_testkit::{Nodes, Server};

use crate::rest::support::{ask, begin};

#[test]
fn every_get_response_has_cache_control() {
    let server = Server::start_with(&["--history", "3"]);
    let ask = |head: &str| ask(server.address(), head, b"");
    let put = ask("PUT /v1/keys/a");
    assert_eq!(put.header("cache-control"), None, "responses to PUT are never cached");

    let not_modified = format!("/v1/keys/a\nIf-None-Match: {}\n", put.header("etag").unwrap());
    let no_cache = Some("no-cache");
    for (target, status, cache_control, vary) in [
        // The first two requests use the fast path with precomputed headers. The others use the general path.
        ("/v1/keys/a", 200, no_cache, None),
        ("/v1/keys/missing", 404, no_cache, None),
        ("/v1/k64/YQ", 200, no_cache, None),
        ("/v1/k64/YWE", 404, no_cache, None),
        (not_modified.as_str(), 304, no_cache, None),
        ("/v1/keys/a?rev=1", 200, no_cache, None),
        ("/v1/keys/a?x=1", 400, no_cache, None),
        ("/v1/keys", 200, no_cache, Some("accept")),
        ("/v1/ttl/a", 200, no_cache, Some("accept")),
        ("/v1/history/a", 200, no_cache, Some("accept")),
        ("/v1/stats", 200, no_cache, Some("accept")),
        ("/v1/info", 200, no_cache, Some("accept")),
        ("/metrics", 200, no_cache, None),
        ("/healthz", 200, no_cache, None),
        ("/readyz", 200, no_cache, None),
        ("/openapi.json", 200, no_cache, None),
        ("/nothing", 404, no_cache, None),
    ] {
        for method in ["GET", "HEAD"] {
            let response = ask(&format!("{method} {target}"));
            let found = (response.status, response.header("cache-control"), response.header("vary"));
            assert_eq!(found, (status, cache_control, vary), "{method} {target}");
        }
    }

    let export = ask("HEAD /v1/export");
    assert_eq!((export.header("cache-control"), export.header("vary")), (Some("no-store"), Some("accept")));
}

/// Checks each response that its URL and ETag do not determine, and also the 304 response that confirms it.
fn check_unstorable_responses(server: &Server) {
    let ask = |head: &str, body: &str| ask(server.address(), head, body.as_bytes());
    for (head, body) in [
        ("PUT /v1/keys/a", "1"),
        ("PUT /v1/keys/expiring?ttl=1h", "12"),
        ("POST /v1/add/hash", r#"{"type":"hash","members":[{"field":"a b","value":"1"}]}"#),
    ] {
        let response = ask(head, body);
        assert!(response.status < 300, "{head}: {}", response.text());
    }

    for head in [
        "GET /v1/keys/expiring\n",
        "HEAD /v1/keys/expiring\n",
        "GET /v1/keys/expiring?db=0\n",
        "GET /v1/keys/expiring\nRange: bytes=1-\n",
        "GET /v1/k64/\nKvd-Key: YQ\n",
        "GET /v1/keys/a?query=header\nKvd-Query: db=0\n",
        "HEAD /v1/keys/hash\n",
        "GET /v1/members/hash\n",
        "GET /v1/members/hash\nAccept: application/cbor\n",
        "GET /v1/members/hash?name=a+b\n",
    ] {
        let response = ask(head, "");
        let directives = response.headers.iter().filter(|(name, _)| name == "cache-control");
        assert_eq!(directives.map(|(_, value)| &value[..]).collect::<Vec<_>>(), [b"no-store"], "{head}");

        let confirmed = ask(&format!("{head}If-None-Match: {}\n", response.header("etag").unwrap()), "");
        assert_eq!((confirmed.status, confirmed.header("cache-control")), (304, Some("no-store")), "{head}");
    }

    // These responses may be stored, but without an ETag they are never reused.
    for target in ["/v1/keys?prefix=a+b", "/v1/ttl/expiring", "/v1/keys/hash", "/v1/keys/missing"] {
        let response = ask(&format!("GET {target}"), "");
        assert_eq!((response.header("etag"), response.header("cache-control")), (None, Some("no-cache")), "{target}");
    }
}

#[test]
fn a_response_is_stored_only_if_its_url_and_etag_determine_it() {
    check_unstorable_responses(&Server::start());
}

#[test]
fn forwarded_responses_keep_their_cache_control() {
    let nodes = Nodes::start_with(2, 2, &["--set", "cluster.election_timeout=5s"]);
    nodes.settle();
    for node in nodes.iter() {
        check_unstorable_responses(node);
    }
}

#[test]
fn reads_in_a_transaction_are_not_cacheable() {
    let server = Server::start();
    let transaction = begin(server.address(), "read-write");
    assert_eq!(transaction.ask("PUT /v1/keys/a", b"never").status, 201);
    for (target, status) in [("/v1/keys/a", 200), ("/v1/keys/b", 404), ("/v1/ttl/a", 200)] {
        let response = transaction.ask(&format!("GET {target}"), b"");
        assert_eq!((response.status, response.header("cache-control")), (status, Some("no-store")), "{target}");
    }

    assert_eq!(transaction.roll_back().status, 204);
    assert_eq!(transaction.ask("GET /v1/keys/a", b"").header("cache-control"), Some("no-store"));
}
