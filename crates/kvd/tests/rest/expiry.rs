//! Tests that keys expire and report their remaining TTL, whether the TTL was set with the value, separately, in a
//! batch or by the server's default.

use std::time::{Duration, Instant};

use kvd_testkit::Server;
use serde_json::{Value, json};

use crate::rest::support::{ask, code, json as json_of};

#[test]
fn keys_expire_after_their_ttl() {
    let server = Server::start();
    let set_at = Instant::now();
    assert_eq!(ask(server.address(), "PUT /v1/keys/a?ttl=300ms", b"1").status, 201);
    ask(server.address(), "PUT /v1/keys/b\nKvd-TTL: 300ms\n", b"1");
    ask(server.address(), "PUT /v1/keys/stays", b"1");
    ask(
        server.address(),
        "POST /v1/mset",
        br#"{"items":[{"key":"c","value":"1","ttl":"300ms"},{"key":"d","value":"1"}]}"#,
    );
    ask(server.address(), "POST /v1/txn", br#"{"ops":[{"op":"set","key":"e","value":"1","ttl":"300ms"}]}"#);

    for key in ["a", "b", "c", "e"] {
        loop {
            let got = ask(server.address(), &format!("GET /v1/keys/{key}"), b"");
            if got.status == 404 {
                break;
            }
            let ttl_ms: u64 = got.header("kvd-ttl").unwrap().strip_suffix("ms").unwrap().parse().unwrap();
            assert!(ttl_ms <= 300, "{ttl_ms}");
            assert!(set_at.elapsed() < Duration::from_secs(60), "{key} has not expired");
        }
        // A key never expires early, apart from rounding to whole milliseconds.
        assert!(set_at.elapsed() >= Duration::from_millis(299), "{key} expired after {:?}", set_at.elapsed());
    }

    assert_eq!(ask(server.address(), "GET /v1/keys/stays", b"").header("kvd-ttl"), None);

    // Expired keys are eventually removed and counted in the statistics.
    loop {
        let stats = json_of(&ask(server.address(), "GET /v1/stats", b""));
        if stats["expired"] == 4 {
            assert_eq!(stats["keys"], 2);
            assert!(stats["expiry_lag_ms"].as_u64().unwrap() < 60_000);
            break;
        }
        assert!(set_at.elapsed() < Duration::from_secs(60), "{stats}");
    }
}

#[test]
fn ttl_can_be_read_and_changed_without_the_value() {
    let server = Server::start();
    let ask = |head: &str, body: &[u8]| ask(server.address(), head, body);
    let first = ask("PUT /v1/keys/a%20b\nContent-Type: text/x\n", b"1");

    let without_ttl = json_of(&ask("GET /v1/ttl/a%20b", b""));
    assert_eq!(without_ttl, json!({"key": "a b", "ttl_ms": null, "expires_at_ms": null}));
    assert_eq!(ask("DELETE /v1/ttl/a%20b", b"").status, 204, "removing a TTL that is not set succeeds");

    let changed = ask("PUT /v1/ttl64/YSBi?ttl=1h", b"");
    assert_eq!(changed.status, 204);
    assert_ne!(changed.header("etag"), first.header("etag"), "changing the TTL creates a new version");
    let with_ttl = json_of(&ask("GET /v1/ttl/a%20b", b""));
    assert!((3_500_000..=3_600_000).contains(&with_ttl["ttl_ms"].as_u64().unwrap()), "{with_ttl}");
    let now_ms = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    assert!(with_ttl["expires_at_ms"].as_u64().unwrap().abs_diff(now_ms + 3_600_000) < 60_000, "{with_ttl}");

    let value = ask("GET /v1/keys/a%20b", b"");
    assert_eq!((value.text(), value.header("content-type")), ("1", Some("text/x")));

    // A stale ETag is rejected, and the current ETag is accepted.
    let stale = format!("PUT /v1/ttl/a%20b?ttl=2h\nIf-Match: {}\n", first.header("etag").unwrap());
    assert_eq!(ask(&stale, b"").status, 412);
    let fresh = format!("DELETE /v1/ttl/a%20b\nIf-Match: {}\n", changed.header("etag").unwrap());
    assert_eq!(ask(&fresh, b"").status, 204);
    assert_eq!(json_of(&ask("GET /v1/ttl/a%20b", b""))["ttl_ms"], Value::Null);

    let shown = ask("PUT /v1/ttl/a%20b\nKvd-TTL: 2h\nPrefer: return=representation\n", b"");
    assert_eq!((shown.status, shown.header("preference-applied")), (200, Some("return=representation")));
    assert!((7_100_000..=7_200_000).contains(&json_of(&shown)["ttl_ms"].as_u64().unwrap()));

    for method in ["GET", "PUT", "DELETE"] {
        let query = if method == "PUT" { "?ttl=1s" } else { "" };
        let missing = ask(&format!("{method} /v1/ttl/none{query}"), b"");
        assert_eq!((missing.status, code(&missing).as_str()), (404, "not-found"), "{method}");
    }

    let stats = json_of(&ask("GET /v1/stats", b""));
    assert_eq!(
        (&stats["ops"]["set"], &stats["ops"]["get"]),
        (&json!(1), &json!(1)),
        "TTL requests do not count as \
         gets or sets: {stats}"
    );
}

#[test]
fn overwrite_keeps_the_ttl_only_on_request() {
    let server = Server::start();
    let ttl = |head: &str| {
        ask(server.address(), head, b"1");
        json_of(&ask(server.address(), "GET /v1/ttl/a", b""))["ttl_ms"].as_u64()
    };

    assert_eq!(ttl("PUT /v1/keys/a?ttl=keep"), None, "a new key has no TTL to keep");
    assert!(ttl("PUT /v1/keys/a?ttl=1h") > Some(3_500_000));
    assert!(ttl("PUT /v1/keys/a?ttl=keep") > Some(3_500_000));
    assert_eq!(ttl("PUT /v1/keys/a"), None);
    assert!(ttl("PUT /v1/keys/a?ttl=2d") > Some(172_700_000));
    assert_eq!(ttl("PUT /v1/keys/a?ttl=none"), None);

    let refused = ask(server.address(), "PUT /v1/keys/a?ttl=soon", b"x");
    assert_eq!((refused.status, code(&refused).as_str()), (400, "bad-query"));
}

#[test]
fn default_ttl_applies_to_writes_without_one() {
    let mut server = Server::start_with(&["--set", "expiry.default_ttl=1h", "--fsync", "always"]);
    assert_eq!(json_of(&ask(server.address(), "GET /v1/info", b""))["default_ttl_ms"], 3_600_000);
    let has_ttl = |server: &Server, key: &str| {
        ask(server.address(), &format!("GET /v1/keys/{key}"), b"").header("kvd-ttl").is_some()
    };

    ask(server.address(), "PUT /v1/keys/put", b"1");
    ask(server.address(), "PUT /v1/keys/none?ttl=none", b"1");
    ask(server.address(), "POST /v1/incr/incr", b"");
    ask(server.address(), "POST /v1/mset", br#"{"items":[{"key":"mset","value":"1"}]}"#);
    ask(server.address(), "POST /v1/txn", br#"{"ops":[{"op":"append","key":"append","value":"1"}]}"#);

    for round in ["at first", "after a restart"] {
        for key in ["put", "incr", "mset", "append"] {
            assert!(has_ttl(&server, key), "{key} {round}");
        }
        assert!(!has_ttl(&server, "none"), "{round}");
        server.stop();
        server.restart();
    }

    // Incrementing an existing key does not apply the default TTL.
    ask(server.address(), "POST /v1/incr/none", b"");
    assert!(!has_ttl(&server, "none"));
}
