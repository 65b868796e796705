//! Answers of the real server have the status and the headers that openapi.json says, no more and no fewer.

use std::collections::BTreeSet;

use kvd_testkit::{RawConnection, RawResponse, Server};
use serde_json::Value;

use crate::support::{ask, begin, json};

/// What a connection adds to any answer.
const OF_HTTP: [&str; 5] = ["connection", "content-length", "content-type", "date", "transfer-encoding"];

/// Said only where there is something to say.
const OPTIONAL: [&str; 7] = [
    "kvd-other-databases",
    "kvd-ttl",
    "preference-applied",
    "allow",
    "retry-after",
    "accept-encoding",
    "www-authenticate",
];

/// What a value has in an answer that shows one, or none.
const OF_VALUES: [&str; 3] = ["content-security-policy", "cross-origin-resource-policy", "x-content-type-options"];

fn check(document: &Value, path: &str, line: &str, answer: &RawResponse) {
    let method = line.split(' ').next().unwrap().to_lowercase();
    let responses = &document["paths"][path][method.as_str()]["responses"];
    let said = responses.get(answer.status.to_string());
    let said = said.or(responses.get("default").filter(|_| answer.status >= 400));
    let said = said.unwrap_or_else(|| panic!("{line}: {} is not documented", answer.status));
    let said = said["$ref"].as_str().map_or(said, |named| document.pointer(&named[1..]).unwrap());
    let said = said["headers"].as_object().unwrap();
    let is_shown = answer.status != 201 || !answer.body.is_empty();
    // Refusals are described once for all methods.
    let is_cached = answer.status < 400 || matches!(&*method, "get" | "head");
    let is_meant =
        |name: &String| (is_shown || !OF_VALUES.contains(&name.as_str())) && (is_cached || name != "cache-control");
    let said: BTreeSet<String> = said.keys().map(|name| name.to_lowercase()).filter(is_meant).collect();
    let had = answer.headers.iter().map(|(name, _)| name.to_lowercase());
    let had: BTreeSet<String> = had.filter(|name| !OF_HTTP.contains(&name.as_str())).collect();
    let needed = said.iter().filter(|name| !OPTIONAL.contains(&name.as_str())).cloned().collect();
    assert!(had.is_subset(&said), "{line}: {had:?} is more than {said:?}");
    assert!(had.is_superset(&needed), "{line}: {had:?} is less than {needed:?}");
}

#[test]
fn answers_have_the_headers_that_the_document_says() {
    let server = Server::start_with(&["--history", "3"]);
    let document = json(&ask(server.address(), "GET /openapi.json", b""));
    let set: &[u8] = br#"{"items":[{"key":"a","value":"1"}]}"#;
    let key = "/v1/keys/{key}";
    for (path, line, body, status) in [
        (key, "PUT /v1/keys/a?ttl=1h", &b"1"[..], 201),
        (key, "PUT /v1/keys/new?ttl=1h\nPrefer: return=representation\n", b"1", 201),
        (key, "GET /v1/keys/missing", b"", 404),
        (key, "HEAD /v1/keys/missing", b"", 404),
        (key, "GET /v1/keys/a\nRange: bytes=9-\n", b"", 416),
        (key, "PUT /v1/keys/a\nIf-None-Match: *\n", b"1", 412),
        (key, "PUT /v1/keys/a\nContent-Encoding: gzip\n", b"1", 415),
        ("/v1/mget", "POST /v1/mget", b"{}", 422),
        ("/v1/keys", "GET /v1/keys?limit=x", b"", 400),
        (key, "PUT /v1/keys/a", b"12", 204),
        (key, "PUT /v1/keys/a?return=previous", b"123", 200),
        (key, "PUT /v1/keys/a\nPrefer: return=representation\n", b"123", 200),
        (key, "GET /v1/keys/a", b"", 200),
        (key, "HEAD /v1/keys/a", b"", 200),
        (key, "GET /v1/keys/a\nRange: bytes=0-1\n", b"", 206),
        (key, "GET /v1/keys/a\nIf-None-Match: *\n", b"", 304),
        ("/v1/k64/{key}", "GET /v1/k64/YQ", b"", 200),
        (key, "DELETE /v1/keys/a?return=previous", b"", 200),
        ("/v1/mset", "POST /v1/mset", set, 200),
        ("/v1/mget", "POST /v1/mget", br#"{"keys":["a"]}"#, 200),
        ("/v1/txn", "POST /v1/txn", br#"{"ops":[{"op":"get","key":"a"}]}"#, 200),
        ("/v1/keys", "GET /v1/keys", b"", 200),
        ("/v1/ttl/{key}", "PUT /v1/ttl/a?ttl=1h", b"", 204),
        ("/v1/ttl/{key}", "GET /v1/ttl/a", b"", 200),
        ("/v1/ttl/{key}", "DELETE /v1/ttl/a\nPrefer: return=representation\n", b"", 200),
        ("/v1/incr/{key}", "POST /v1/incr/a", b"", 200),
        ("/v1/history/{key}", "GET /v1/history/a", b"", 200),
        ("/v1/rollback/{key}", "POST /v1/rollback/a", br#"{"to_revision":8}"#, 200),
        ("/v1/mdelete", "POST /v1/mdelete", br#"{"keys":["b"]}"#, 200),
        (key, "DELETE /v1/keys/a", b"", 204),
        ("/v1/keys", "DELETE /v1/keys?all=true", b"", 200),
        ("/v1/stats", "GET /v1/stats", b"", 200),
        ("/v1/info", "GET /v1/info", b"", 200),
        ("/v1/health", "GET /v1/health", b"", 200),
        ("/metrics", "GET /metrics", b"", 200),
        ("/healthz", "GET /healthz", b"", 200),
        ("/readyz", "OPTIONS /readyz", b"", 200),
        ("/openapi.json", "GET /openapi.json", b"", 200),
        ("/v1/admin/reload", "POST /v1/admin/reload", b"", 204),
        ("/v1/admin/snapshot", "POST /v1/admin/snapshot?wait=true", b"", 204),
        ("/v1/export", "HEAD /v1/export", b"", 200),
        ("/v1/watch", "HEAD /v1/watch", b"", 200),
    ] {
        let answer = ask(server.address(), line, body);
        assert_eq!(answer.status, status, "{line}: {}", answer.text());
        check(&document, path, line, &answer);
    }
    let mut connection = RawConnection::open(server.address());
    connection.send(b"POST /v1/tx HTTP/1.1\r\nHost: localhost\r\nContent-Length: 21\r\n\r\n{\"mode\":\"read-write\"}");
    check(&document, "/v1/tx", "POST /v1/tx", &connection.read_response());
    let (kept, given_up) = (begin(server.address(), "read-write"), begin(server.address(), "read-only"));
    check(&document, "/v1/tx/{id}/commit", "POST /v1/tx", &kept.commit());
    check(&document, "/v1/tx/{id}", "DELETE /v1/tx", &given_up.roll_back());
}
