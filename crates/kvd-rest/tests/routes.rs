//! Tests routing. A key in a path is decoded exactly once, and unsupported features are rejected explicitly instead of
//! being misinterpreted.

use bytes::Bytes;
use kvd_rest::path::{BadKey, decode};
use kvd_rest::request::{RequestKind, check_unused_body};
use kvd_types::{Command, Delete, Limit};

use crate::support::{expect_problem, key, operation_name, run, status_and_code, with_request};

#[test]
fn path_key_is_decoded_once_without_normalization() {
    let table: &[(&str, &[u8])] = &[
        ("/v1/keys/a", b"a"),
        ("/v1/keys/", b""),
        ("/v1/keys/a/b", b"a/b"),
        ("/v1/keys/a%2Fb", b"a/b"),
        ("/v1/keys/a%2fb", b"a/b"),
        ("/v1/keys//", b"/"),
        ("/v1/keys//a", b"/a"),
        ("/v1/keys/a//b", b"a//b"),
        ("/v1/keys/a/", b"a/"),
        ("/v1/keys/.", b"."),
        ("/v1/keys/..", b".."),
        ("/v1/keys/../stats", b"../stats"),
        ("/v1/keys/%2e%2e", b".."),
        ("/v1/keys/a+b", b"a+b"),
        ("/v1/keys/a%20b", b"a b"),
        ("/v1/keys/%252F", b"%2F"),
        ("/v1/keys/%00%FF", b"\x00\xff"),
        ("/v1/keys/a,b=c", b"a,b=c"),
        ("/v1/keys/a%23b%3Fc", b"a#b?c"),
        ("/v1/keys/a?", b"a"),
        ("/v1/keys/mget", b"mget"),
        ("/v1/keys/v1/keys/a", b"v1/keys/a"),
        ("/v1/k64/YQ", b"a"),
        ("/v1/k64/-", b""),
        ("/v1/k64/--8", b"\xfb\xef"),
        ("/v1/k64/AAE", b"\x00\x01"),
        ("http://127.0.0.1:7480/v1/keys/a%20b", b"a b"),
    ];

    for (target, bytes) in table {
        let (command, _) = run(&format!("GET {target}"), &[]);
        assert_eq!(command, Command::Get { key: key(bytes) }, "{target}");
    }
}

#[test]
fn a_key_that_needs_no_decoding_is_borrowed() {
    for (target, borrowed) in [("/v1/keys/a/b+c", true), ("/v1/keys/a%20b", false)] {
        let raw = target.strip_prefix("/v1/keys/").unwrap();
        let decoded = decode(raw).unwrap();
        assert_eq!(decoded.as_bytes().as_ptr() == raw.as_ptr(), borrowed, "{target}");
    }
}

#[test]
fn malformed_key_is_rejected_with_its_position() {
    let table = [
        ("/v1/keys/%", "the % at byte 0 "),
        ("/v1/keys/a%2", "the % at byte 1 "),
        ("/v1/keys/ab%zz", "the % at byte 2 "),
        ("/v1/keys/%%41", "the % at byte 0 "),
        ("/v1/keys/%41%4", "the % at byte 3 "),
        ("/v1/k64/", "write the empty key as -"),
        ("/v1/k64/YQ==", "expected base64url"),
        ("/v1/k64/YR", "expected base64url"),
        ("/v1/k64/Y", "expected base64url"),
        ("/v1/k64/+/8", "expected base64url"),
        ("/v1/k64/Y%51", "expected base64url"),
        ("/v1/k64/YQ/", "expected base64url"),
    ];

    for (target, detail) in table {
        let problem = expect_problem(&format!("GET {target}"), &[]);
        assert_eq!(status_and_code(&problem), (400, "bad-key"), "{target}");
        assert!(problem.detail().contains(detail), "{target}: {}", problem.detail());
    }
}

#[test]
fn every_route_accepts_its_methods_and_lists_them_in_405() {
    let table = [
        ("/v1/keys/a", "GET, HEAD, PUT, DELETE"),
        ("/v1/k64/YQ", "GET, HEAD, PUT, DELETE"),
        ("/v1/keys", "GET, HEAD, DELETE"),
        ("/v1/history/a", "GET, HEAD"),
        ("/v1/history64/YQ", "GET, HEAD"),
        ("/v1/rollback/a", "POST"),
        ("/v1/rollback64/YQ", "POST"),
        ("/v1/ttl/a", "GET, HEAD, PUT, DELETE"),
        ("/v1/ttl64/YQ", "GET, HEAD, PUT, DELETE"),
        ("/v1/incr/a", "POST"),
        ("/v1/incr64/YQ", "POST"),
        ("/v1/txn", "POST"),
        ("/v1/tx", "POST"),
        ("/v1/tx/00112233445566778899aabbccddeeff", "DELETE"),
        ("/v1/tx/00112233445566778899aabbccddeeff/commit", "POST"),
        ("/v1/mget", "POST"),
        ("/v1/mset", "POST"),
        ("/v1/mdelete", "POST"),
        ("/v1/watch", "GET, HEAD"),
        ("/v1/export", "GET, HEAD"),
        ("/v1/import", "POST"),
        ("/v1/stats", "GET, HEAD"),
        ("/metrics", "GET, HEAD"),
        ("/v1/info", "GET, HEAD"),
        ("/v1/admin/reload", "POST"),
        ("/healthz", "GET, HEAD, OPTIONS"),
        ("/readyz", "GET, HEAD, OPTIONS"),
        ("/openapi.json", "GET, HEAD"),
    ];

    for (target, allowed) in table {
        for method in ["GET", "HEAD", "PUT", "DELETE", "POST", "PATCH", "OPTIONS", "TRACE"] {
            let line = format!("{method} {target}");
            if allowed.split(", ").any(|name| name == method) {
                let query = match line.as_str() {
                    "PUT /v1/ttl/a" | "PUT /v1/ttl64/YQ" => "?ttl=1s",
                    "DELETE /v1/keys" => "?all=true",
                    _ => "",
                };
                let line = format!("{line}{query}");
                with_request(&line, &[], |request| assert!(request.is_ok(), "{line}"));
            } else {
                let problem = expect_problem(&line, &[]);
                assert_eq!(status_and_code(&problem), (405, "method-not-allowed"), "{line}");
                assert_eq!(problem.respond("r").headers()["allow"], allowed, "{line}");
            }
        }
    }
}

#[test]
fn each_route_maps_to_its_operation() {
    let operation = |line: &str| {
        with_request(line, &[], |request| {
            let operation = request.unwrap().operation;
            (operation_name(&operation), operation.body_limit())
        })
    };
    let table = [
        ("GET /v1/keys/a", "get", None),
        ("HEAD /v1/keys/a", "get", None),
        ("DELETE /v1/k64/YQ", "delete", None),
        ("PUT /v1/k64/YQ", "put", Some(Limit::ValueBytes)),
        ("GET /v1/keys/a?rev=5", "get at", None),
        ("HEAD /v1/k64/YQ?rev=5", "get at", None),
        ("GET /v1/history/a", "history", None),
        ("POST /v1/rollback64/YQ", "rollback", Some(Limit::BatchBytes)),
        ("GET /v1/keys", "list", None),
        ("GET /v1/keys?", "list", None),
        ("GET /v1/keys?sort=key", "sorted list", None),
        ("DELETE /v1/keys?prefix=a", "delete prefix", None),
        ("DELETE /v1/keys?all=true", "clear", None),
        ("GET /v1/ttl/a", "peek", None),
        ("PUT /v1/ttl64/YQ?ttl=1s", "modify", None),
        ("DELETE /v1/ttl/a", "modify", None),
        ("POST /v1/incr/a", "modify", None),
        ("POST /v1/txn", "batch", Some(Limit::BatchBytes)),
        ("POST /v1/tx", "begin", Some(Limit::BatchBytes)),
        ("POST /v1/tx/00112233445566778899aabbccddeeff/commit", "commit", None),
        ("DELETE /v1/tx/00112233445566778899aabbccddeeff", "roll back", None),
        ("POST /v1/mget", "batch", Some(Limit::BatchBytes)),
        ("POST /v1/mset", "batch", Some(Limit::BatchBytes)),
        ("POST /v1/mdelete", "batch", Some(Limit::BatchBytes)),
        ("GET /v1/watch", "watch", None),
        ("GET /v1/export", "export", None),
        // An import is streamed, so its total size has no limit.
        ("POST /v1/import", "import", None),
        ("GET /v1/stats", "stats", None),
        ("GET /metrics", "metrics", None),
        ("GET /v1/info", "info", None),
        ("POST /v1/admin/reload", "reload", None),
        ("GET /healthz", "healthz", None),
        ("HEAD /readyz", "readyz", None),
        ("GET /openapi.json", "openapi", None),
    ];

    for (line, name, limit) in table {
        assert_eq!(operation(line), (name, limit), "{line}");
    }

    let (command, _) = run("DELETE /v1/keys/a", &[]);
    assert_eq!(command, Command::Delete(Delete { key: key("a"), condition: Default::default() }));
}

#[test]
fn a_put_stores_the_content_type_it_was_given() {
    let stored = |lines: &[(&str, &str)]| {
        with_request("PUT /v1/keys/a", lines, |request| {
            let RequestKind::Put(put) = request.unwrap().operation else { panic!() };
            let Command::Set(set) = put.command(Bytes::from_static(b"1")) else { panic!() };
            assert_eq!((set.key, set.value), (key("a"), Bytes::from_static(b"1")));
            set.content_type.map(|content_type| content_type.as_str().to_owned())
        })
    };

    assert_eq!(stored(&[]), None);
    assert_eq!(
        stored(&[("content-type", "application/octet-stream")]),
        None,
        "the default content type is not \
         stored"
    );
    assert_eq!(stored(&[("content-type", "text/html; charset=utf-8")]).as_deref(), Some("text/html; charset=utf-8"));

    for content_type in ["", "text/\u{e4}", "a\tb", &"x".repeat(256)] {
        let problem = expect_problem("PUT /v1/keys/a", &[("content-type", content_type)]);
        assert_eq!(status_and_code(&problem), (400, "bad-header"), "{content_type}");
    }
}

#[test]
fn unknown_route_is_not_reported_as_a_missing_key() {
    for target in ["/", "/v1", "/v1/", "/v1/keysa", "/v1/Keys/a", "/v2/keys/a", "/v1/mget/", "/V1/keys/a", "/v1/k64"] {
        let problem = expect_problem(&format!("GET {target}"), &[]);
        assert_eq!(status_and_code(&problem), (404, "no-such-route"), "{target}");
    }
}

#[test]
fn functions_and_totals_have_their_own_kinds() {
    for (line, kind) in [
        ("GET /v1/functions", "Functions(List)"),
        ("HEAD /v1/functions", "Functions(List)"),
        ("PUT /v1/functions", "Functions(Set)"),
        ("POST /v1/functions", "Functions(Add)"),
        ("GET /v1/stats", "Stats"),
        ("GET /v1/stats/totals", "Totals"),
    ] {
        with_request(line, &[], |request| assert_eq!(format!("{:?}", request.unwrap().operation), kind, "{line}"));
    }
}

#[test]
fn options_asterisk_lists_the_supported_methods() {
    with_request("OPTIONS *", &[], |request| {
        let request = request.unwrap();
        assert!(matches!(request.operation, RequestKind::Options));
        let response = http::Response::from(request.response_builder.options());
        assert_eq!((response.status().as_u16(), response.body().len()), (200, 0));
        assert_eq!(response.headers()["allow"], "GET, HEAD, PUT, POST, DELETE");
    });

    for line in ["BREW /v1/keys/a", "PROPFIND /", "get /v1/keys/a"] {
        assert_eq!(status_and_code(&expect_problem(line, &[])), (501, "not-implemented"), "{line}");
    }
}

#[test]
fn only_chunked_and_identity_encodings_are_accepted() {
    let put = |name, values: &[&str]| {
        let lines: Vec<_> = values.iter().map(|value| (name, *value)).collect();
        with_request("PUT /v1/keys/a", &lines, |request| request.err())
    };

    for values in [&["chunked"][..], &["Chunked"], &["identity, chunked"], &[",chunked"]] {
        assert_eq!(put("transfer-encoding", values), None, "{values:?}");
    }
    for values in [&["gzip, chunked"][..], &["gzip", "chunked"], &["chunked, chunked"], &["chunked", "chunked"], &["x"]]
    {
        let problem = put("transfer-encoding", values).unwrap();
        assert_eq!(status_and_code(&problem), (501, "not-implemented"), "{values:?}");
    }

    for values in [&["identity"][..], &["Identity, identity"], &[""]] {
        assert_eq!(put("content-encoding", values), None, "{values:?}");
    }
    for values in [&["gzip"][..], &["identity, br"], &["identity", "zstd"], &["aws-chunked"]] {
        let problem = put("content-encoding", values).unwrap();
        assert_eq!(status_and_code(&problem), (415, "unsupported-media-type"), "{values:?}");
        assert_eq!(problem.respond("r").headers()["accept-encoding"], "identity");
    }
}

#[test]
fn unsupported_header_is_rejected_explicitly() {
    let headers = [("PUT /v1/keys/a", "Content-Range", "bytes 0-1/2")];
    for (line, name, value) in headers {
        assert_eq!(status_and_code(&expect_problem(line, &[(name, value)])), (400, "unsupported"), "{line} {name}");
    }
}

#[test]
fn unrelated_headers_are_ignored() {
    let table = [
        ("Prefer", "return=minimal"),
        ("X-Anything", "at all"),
        ("If-Modified-Since", "Sat, 29 Oct 1994 19:43:31 GMT"),
        ("Accept", "image/png"),
        ("Content-Length", "0"),
        ("Cookie", "a=b"),
    ];
    for (name, value) in table {
        run("GET /v1/keys/a", &[(name, value)]);
    }
}

#[test]
fn unexpected_body_is_rejected() {
    for line in [
        "GET /v1/keys/a",
        "DELETE /v1/keys?all=true",
        "DELETE /v1/ttl/a",
        "GET /v1/keys",
        "GET /v1/stats",
        "HEAD /v1/keys/a",
        "GET /v1/watch",
    ] {
        for header in [("Content-Length", "5"), ("Transfer-Encoding", "chunked")] {
            assert_eq!(
                status_and_code(&expect_problem(line, &[header])),
                (400, "unexpected-body"),
                "{line} {header:?}"
            );
        }
    }
}

#[test]
fn delete_accepts_an_empty_json_body() {
    with_request("DELETE /v1/keys/a", &[("Content-Length", "2")], |request| assert!(request.unwrap().has_unused_body));
    with_request("DELETE /v1/keys/a", &[("Content-Length", "0")], |request| assert!(!request.unwrap().has_unused_body));

    for nothing in ["", "{}", " { }\r\n"] {
        assert_eq!(check_unused_body(nothing.as_bytes()), Ok(()), "{nothing:?}");
    }
    for something in ["[]", "null", "{\"a\":1}", "{}{}", "x"] {
        let problem = check_unused_body(something.as_bytes()).unwrap_err();
        assert_eq!(status_and_code(&problem), (400, "unexpected-body"), "{something:?}");
    }
}

#[test]
fn cache_busting_parameter_is_ignored_on_reads() {
    assert_eq!(run("GET /v1/keys/a?_=1700000000000", &[]).0, Command::Get { key: key("a") });
    assert_eq!(run("HEAD /v1/keys/a?_", &[]).0, Command::Get { key: key("a") });
    assert_eq!(run("GET /v1/keys?_=1&prefix=a", &[]).0, run("GET /v1/keys?prefix=a", &[]).0);
    for line in [
        "DELETE /v1/keys/a?_=1",
        "PUT /v1/keys/a?_=1",
        "POST /v1/mget?_=1",
        "GET /v1/keys/a?__=1",
        "GET /v1/keys/a?x=1",
    ] {
        assert_eq!(status_and_code(&expect_problem(line, &[])), (400, "bad-query"), "{line}");
    }
}

#[test]
fn oversized_key_is_rejected() {
    let ceiling = kvd_types::KEY_BYTES_CEILING;
    assert_eq!(decode(&"k".repeat(ceiling)).unwrap().len(), ceiling);
    assert!(matches!(decode(&"k".repeat(ceiling + 1)), Err(BadKey::TooLong(_))));
}
