//! Tests CORS for the origins in `http.allowed_origins`. `plain_clients` repeats the main cases in clusters, and
//! `console/tests/proxy.test.js` in a browser.

use std::fs;
use std::net::SocketAddr;

use kvd_testkit::{EventStream, RawResponse, Server};

use crate::rest::support::{Session, ask, code};

pub(super) const SETTING: [&str; 2] = ["--set", "http.allowed_origins=http://localhost:5173,https://app.example"];
const PAGE: &str = "Origin: https://app.example\nSec-Fetch-Site: cross-site\n";
const PREFLIGHT: &str =
    "OPTIONS /v1/keys/a\nAccess-Control-Request-Method: PUT\nAccess-Control-Request-Headers: authorization,kvd-ttl\n";

fn values<'a>(response: &'a RawResponse, header: &str) -> Vec<&'a str> {
    let matching = response.headers.iter().filter(|(name, _)| name == header);
    matching.map(|(_, value)| str::from_utf8(value).unwrap()).collect()
}

fn assert_readable(response: &RawResponse, status: u16) {
    assert_eq!(response.status, status, "{response:?}");
    assert_eq!(values(response, "access-control-allow-origin"), ["https://app.example"]);
    assert_eq!(values(response, "access-control-expose-headers"), ["*"]);
    assert!(values(response, "vary").contains(&"origin"), "{response:?}");
    assert_eq!(response.header("access-control-allow-credentials"), None);
}

pub(super) fn check_listed_origin(address: SocketAddr) {
    let mut session = Session::open(address);
    let preflight = session.ask(&format!("{PREFLIGHT}{PAGE}"), b"");
    assert_readable(&preflight, 204);
    assert_eq!(preflight.header("access-control-allow-methods"), Some("GET, HEAD, PUT, POST, DELETE"));
    assert_eq!(preflight.header("access-control-allow-headers"), Some("authorization,kvd-ttl"));

    // Without `Origin`, this PUT and this GET would take the fast paths.
    assert_readable(&session.ask(&format!("PUT /v1/keys/a\n{PAGE}"), b"x"), 201);
    assert_eq!(session.ask("GET /v1/keys/a", b"").header("access-control-allow-origin"), None);
    assert_readable(&session.ask(&format!("GET /v1/keys/a\n{PAGE}"), b""), 200);

    assert_readable(EventStream::open(address, "/v1/watch", PAGE).head(), 200);
    for (line, status) in [
        ("GET /v1/keys/a\nIf-None-Match: *", 304),
        ("DELETE /v1/keys/a", 204),
        ("GET /v1/keys/a", 404),
        ("GET /v1/keys?limit=0", 400),
        ("OPTIONS /v1/keys/a", 405),
    ] {
        assert_readable(&session.ask(&format!("{line}\n{PAGE}"), b""), status);
    }
}

#[test]
fn a_listed_origin_can_read_responses_and_errors() {
    check_listed_origin(Server::start_with(&SETTING).address());
}

#[test]
fn other_origins_and_unknown_hosts_are_still_rejected() {
    let server = Server::start_with(&SETTING);
    for headers in [
        "Origin: http://app.example\n",
        "Origin: https://app.example:8443\n",
        "Origin: https://app.example.other.example\n",
        "Origin: null\n",
        "Origin: https://app.example\nOrigin: https://other.example\n",
        "Sec-Fetch-Site: cross-site\n",
    ] {
        for head in [PREFLIGHT, "PUT /v1/keys/a\n"] {
            let response = ask(server.address(), &format!("{head}{headers}"), b"");
            assert_eq!(code(&response), "cross-site", "{headers}");
            assert_eq!(response.header("access-control-allow-origin"), None, "{headers}");
        }
    }

    for head in [PREFLIGHT, "PUT /v1/keys/a\n"] {
        let head = head.replace("/v1/", "http://other.example/v1/");
        assert_eq!(code(&ask(server.address(), &format!("{head}{PAGE}"), b"")), "unknown-host");
    }
    assert_eq!(ask(server.address(), "GET /v1/keys/a", b"").status, 404);
}

#[test]
fn cors_is_off_by_default_and_follows_reloads() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    fs::write(&file, "").unwrap();
    let server = Server::start_with(&["--config", file.to_str().unwrap()]);
    let preflight = || ask(server.address(), &format!("{PREFLIGHT}{PAGE}"), b"").status;
    assert_eq!(preflight(), 403);

    for (text, status) in [("http.allowed_origins = ['https://app.example']", 204), ("", 403)] {
        fs::write(&file, text).unwrap();
        assert_eq!(ask(server.address(), "POST /v1/admin/reload", b"").status, 204);
        assert_eq!(preflight(), status);
    }
}
