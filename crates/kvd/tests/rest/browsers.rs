//! Tests that web pages cannot reach the server through cross-site scripts, forms or DNS rebinding.

use kvd_testkit::{RawConnection, RawResponse, Server};

use crate::rest::support::code;

fn raw(server: &Server, request: &str) -> RawResponse {
    let mut connection = RawConnection::open(server.address());
    connection.send(request.replace('\n', "\r\n").as_bytes());
    connection.read_response()
}

#[test]
fn only_allowed_hosts_are_served() {
    let server = Server::start_with(&["--set", "http.allowed_hosts=kvd.example"]);
    let listen_host = format!("Host: {}", server.address());
    for (hosts, status) in [
        ("Host: localhost", 404),
        ("Host: localhost:7480", 404),
        ("Host: 127.0.0.1", 404),
        ("Host: [::1]:80", 404),
        ("Host: kvd.example", 404),
        (listen_host.as_str(), 404),
        ("Host: evil.example", 421),
        ("Host: localhost.evil.example", 421),
        ("Host: 127.0.0.1.evil.example", 421),
        // Any IP address is allowed, such as that of a Kubernetes pod.
        ("Host: 10.1.2.3:7480", 404),
        ("Host: ", 400),
        ("X-None: 1", 400),
        ("Host: localhost\nHost: localhost", 400),
        ("Host: localhost\nHost: evil.example", 400),
    ] {
        for method in ["GET", "PUT", "OPTIONS"] {
            let response = raw(&server, &format!("{method} /v1/keys/k HTTP/1.1\n{hosts}\nContent-Length: 0\n\n"));
            let expected = match (status, method) {
                (404, "PUT") => [201, 204].contains(&response.status),
                (404, "OPTIONS") => response.status == 405,
                (404, _) => [200, 404].contains(&response.status),
                _ => response.status == status,
            };
            assert!(expected, "{method} {hosts}: {}", response.status);
        }
    }

    let rebound = raw(&server, "GET http://evil.example/v1/keys/k HTTP/1.1\nHost: localhost\n\n");
    assert_eq!((rebound.status, code(&rebound).as_str()), (421, "unknown-host"));
    let by_proxy = raw(&server, "GET http://kvd.example/healthz HTTP/1.1\nHost: evil.example\n\n");
    assert_eq!((by_proxy.status, by_proxy.text()), (200, r#"{"status":"ok"}"#));
}

#[test]
fn health_probes_need_no_host_header() {
    let server = Server::start();
    for probe in ["/healthz", "/readyz"] {
        let response = raw(&server, &format!("GET {probe} HTTP/1.0\n\n"));
        assert_eq!((response.status, response.text()), (200, r#"{"status":"ok"}"#), "{probe}");
    }
    assert_eq!(raw(&server, "GET /v1/keys/k HTTP/1.0\n\n").status, 421);
}

#[test]
fn cross_site_requests_are_rejected() {
    let server = Server::start();
    for (headers, allowed) in [
        ("Sec-Fetch-Site: same-origin", true),
        ("Sec-Fetch-Site: none", true),
        ("Sec-Fetch-Site: cross-site", false),
        ("Sec-Fetch-Site: same-site", false),
        ("Origin: http://evil.example", false),
        ("Origin: null", false),
        ("Origin: http://localhost:1", false),
    ] {
        let response = raw(&server, &format!("GET /v1/stats HTTP/1.1\nHost: localhost\n{headers}\n\n"));
        assert_eq!(response.status, if allowed { 200 } else { 403 }, "{headers}");
    }

    let typed = "PUT /v1/keys/k HTTP/1.1\nHost: localhost\nSec-Fetch-Site: none\nContent-Length: 0\n\n";
    assert_eq!(raw(&server, typed).status, 403, "`Sec-Fetch-Site: none` is allowed only for safe methods");
    let form = "POST /v1/mset HTTP/1.1\nHost: localhost\nContent-Type: text/plain\nContent-Length: 2\n\n{}";
    assert_eq!(raw(&server, form).status, 415);

    let response = raw(&server, "GET /v1/stats HTTP/1.1\nHost: localhost\n\n");
    assert!(response.header("access-control-allow-origin").is_none());
}
