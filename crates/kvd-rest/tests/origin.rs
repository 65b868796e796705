//! Tests the protection against cross-site requests and DNS rebinding. A server on loopback trusts every connection,
//! and a browser connects on behalf of any page, so requests from other sites must be rejected for every method.

use http::{Method, Uri, Version};
use kvd_rest::origin::{Admission, HostAllowlist, is_origin};
use kvd_rest::request::RequestHead;

use crate::support::{headers, status_and_code};

/// Returns 0 if the request is admitted, and otherwise the error status.
fn check(access: &HostAllowlist, method: &str, target: &str, lines: &[(&str, &str)]) -> u16 {
    check_version(Version::HTTP_11, access, method, target, lines)
}

fn check_version(version: Version, access: &HostAllowlist, method: &str, target: &str, lines: &[(&str, &str)]) -> u16 {
    let uri: Uri = target.parse().unwrap();
    let method: Method = method.parse().unwrap();
    match access.check(&RequestHead::new(&method, &uri, &headers(lines)).with_version(version)) {
        Ok(_) => 0,
        Err(problem) => {
            let expected = [(400, "bad-header"), (421, "unknown-host"), (403, "cross-site")];
            assert!(expected.contains(&status_and_code(&problem)), "{problem:?}");
            problem.status().as_u16()
        }
    }
}

fn access() -> HostAllowlist {
    HostAllowlist::new(["127.0.0.1:7480", "10.0.0.5:7480", "DB.example:80", "[fd00::5]:7480", "fd00::6"]).unwrap()
}

#[test]
fn only_allowed_hosts_are_served() {
    let table = [
        ("localhost", 0),
        ("localhost:7480", 0),
        ("LocalHost:9999", 0),
        ("127.0.0.1", 0),
        ("127.0.0.1:7480", 0),
        ("127.8.9.10:1", 0),
        ("[::1]:7480", 0),
        ("[0:0:0:0:0:0:0:1]", 0),
        ("[::ffff:127.0.0.1]:7480", 0),
        ("10.0.0.5:7480", 0),
        ("10.0.0.5", 0),
        ("db.example", 0),
        ("Db.Example:7480", 0),
        ("[fd00:0::5]:7480", 0),
        ("[fd00::6]", 0),
        ("localhost:", 0),
        // DNS rebinding: the attacker's host name resolves to this server.
        ("evil.example:7480", 421),
        ("evil.example", 421),
        ("localhost.evil.example:7480", 421),
        ("127.0.0.1.evil.example:7480", 421),
        ("db.example.evil.example", 421),
        ("evil-localhost", 421),
        ("x.localhost", 421),
        ("localhost.", 421),
        ("127.1", 421),
        ("0x7f.0.0.1", 421),
        ("2130706433", 421),
        ("local%68ost", 421),
        // DNS rebinding needs a host name, so any IP address, such as a pod's, is accepted.
        ("10.0.0.6:7480", 0),
        ("0.0.0.0:7480", 0),
        ("[::]:7480", 0),
        ("[::2]:7480", 0),
        ("192.168.0.1", 0),
        // Malformed Host headers.
        ("", 400),
        (":7480", 400),
        ("::1", 400),
        ("[::1", 400),
        ("[::1]x:7480", 400),
        ("localhost:7480:7480", 400),
        ("localhost:x", 400),
        ("user@localhost:7480", 400),
        ("localhost:7480@evil.example", 400),
        ("localhost/", 400),
        ("localhost evil.example", 400),
    ];

    for (host, status) in table {
        for method in ["GET", "PUT", "DELETE", "POST", "OPTIONS"] {
            assert_eq!(check(&access(), method, "/v1/keys/a", &[("host", host)]), status, "{method} Host: {host}");
        }
    }
}

#[test]
fn a_request_names_exactly_one_host() {
    let access = access();
    assert_eq!(check(&access, "GET", "/", &[]), 400);
    assert_eq!(check(&access, "GET", "/", &[("host", "localhost"), ("host", "localhost")]), 400);
    assert_eq!(check(&access, "GET", "/", &[("host", "localhost"), ("host", "evil.example")]), 400);

    // The host in an absolute request target overrides the Host header.
    let absolute = "http://127.0.0.1:7480/v1/keys/a";
    for host in ["127.0.0.1:7480", "127.0.0.1", "localhost:7480", "evil.example"] {
        assert_eq!(check(&access, "GET", absolute, &[("host", host)]), 0, "{host}");
        assert_eq!(check(&access, "GET", "http://evil.example/", &[("host", host)]), 421, "{host}");
    }

    assert_eq!(check(&access, "GET", absolute, &[]), 400);
    assert_eq!(check(&access, "GET", "http://user@127.0.0.1/", &[("host", "localhost")]), 421);
    assert_eq!(check(&access, "GET", absolute, &[("host", "127.0.0.1:7480"), ("host", "127.0.0.1:7480")]), 400);
    assert_eq!(check(&access, "GET", absolute, &[("host", "")]), 400);
    let other_origin = [("host", "evil.example"), ("origin", "http://evil.example")];
    assert_eq!(check(&access, "GET", absolute, &other_origin), 403);
}

#[test]
fn http_1_0_probe_needs_no_host() {
    let check = |target, lines| check_version(Version::HTTP_10, &access(), "GET", target, lines);
    assert_eq!((check("/healthz", &[]), check("/readyz", &[])), (0, 0));
    assert_eq!((check("http://localhost/v1/keys/a", &[]), check("http://evil.example/", &[])), (0, 421));
    let balancer = |target| check_version(Version::HTTP_10, &access(), "OPTIONS", target, &[]);
    assert_eq!([balancer("/"), balancer("*"), balancer("/readyz"), balancer("/v1/keys/a")], [0, 0, 0, 421]);
    assert_eq!(check("/v1/keys/a", &[]), 421);
    assert_eq!(check("/healthz", &[("origin", "http://evil.example")]), 403);
}

#[test]
fn cross_site_requests_are_rejected() {
    let host = ("host", "127.0.0.1:7480");
    type Lines = &'static [(&'static str, &'static str)];
    let table: &[(&str, Lines, u16)] = &[
        ("GET", &[], 0),
        ("PUT", &[], 0),
        ("GET", &[("sec-fetch-site", "none")], 0),
        ("HEAD", &[("sec-fetch-site", "none")], 0),
        ("PUT", &[("sec-fetch-site", "none")], 403),
        ("DELETE", &[("sec-fetch-site", "none")], 403),
        ("POST", &[("sec-fetch-site", "none")], 403),
        ("GET", &[("sec-fetch-site", "same-origin")], 0),
        ("PUT", &[("sec-fetch-site", "same-origin"), ("origin", "http://127.0.0.1:7480")], 0),
        ("GET", &[("sec-fetch-site", "same-site")], 403),
        ("GET", &[("sec-fetch-site", "cross-site")], 403),
        ("GET", &[("sec-fetch-site", "Same-Origin")], 403),
        ("GET", &[("sec-fetch-site", "")], 403),
        ("GET", &[("sec-fetch-site", "same-origin"), ("sec-fetch-site", "cross-site")], 403),
        ("OPTIONS", &[("sec-fetch-site", "cross-site"), ("origin", "http://evil.example")], 403),
        ("PUT", &[("origin", "http://127.0.0.1:7480")], 0),
        ("PUT", &[("origin", "https://127.0.0.1:7480")], 0),
        ("PUT", &[("origin", "http://127.0.0.1")], 403),
        ("PUT", &[("origin", "http://127.0.0.1:3000")], 403),
        ("PUT", &[("origin", "http://localhost:7480")], 403),
        ("GET", &[("origin", "http://evil.example")], 403),
        ("POST", &[("origin", "http://127.0.0.1:7480.evil.example")], 403),
        ("POST", &[("origin", "null")], 403),
        ("POST", &[("origin", "")], 403),
        ("POST", &[("origin", "127.0.0.1:7480")], 403),
        ("POST", &[("origin", "chrome-extension://127.0.0.1:7480")], 403),
        ("POST", &[("origin", "http://127.0.0.1:7480"), ("origin", "http://evil.example")], 403),
    ];

    for (method, lines, status) in table {
        let lines = [&[host], *lines].concat();
        assert_eq!(check(&access(), method, "/v1/keys/a", &lines), *status, "{method} {lines:?}");
    }
}

#[test]
fn host_may_lack_the_port_only_if_the_browser_reports_the_same_origin() {
    for (host, origin, site, status) in [
        ("db.example", "https://db.example:8443", Some("same-origin"), 0),
        ("[::1]", "http://[::1]:8080", Some("same-origin"), 0),
        ("db.example", "https://db.example:8443", Some("same-site"), 403),
        ("db.example", "http://db.example:8080", None, 403),
        ("db.example:7480", "http://db.example:8080", Some("same-origin"), 403),
        ("127.0.0.1", "https://other.example:8443", Some("same-origin"), 403),
    ] {
        let mut lines = vec![("host", host), ("origin", origin)];
        lines.extend(site.map(|site| ("sec-fetch-site", site)));
        assert_eq!(check(&access(), "PUT", "/v1/keys/a", &lines), status, "{lines:?}");
    }
}

#[test]
fn configured_origin_must_have_the_form_that_browsers_send() {
    for origin in ["https://App.example", "http://localhost:5173", "http://[::1]:3000", "capacitor://localhost"] {
        assert!(is_origin(origin), "{origin}");
    }
    for origin in
        ["", "*", "null", "a.example", "://a", "http://", "http://a/", "http://a:", "https://a:443", "https://*.a"]
    {
        assert!(!is_origin(origin), "{origin}");
    }
}

#[test]
fn invalid_configured_host_is_an_error() {
    for host in [
        "",
        "http://db.example",
        "db.example/",
        "a b",
        "[::1",
        "db.example:port",
        "*",
        "*.",
        "*..",
        "*a",
        "a.*",
        "*.*.a",
        "*.[::1]",
    ] {
        assert_eq!(HostAllowlist::new([host]).unwrap_err().host, host);
    }
}

#[test]
fn a_wildcard_allows_subdomains_of_any_depth_and_nothing_else() {
    let access = HostAllowlist::new(["*.Svc.example"]).unwrap();
    for (status, hosts) in [
        (0, &["a.svc.example", "A.SVC.example:7480", "kvd-0.kvd.svc.example"][..]),
        (421, &["svc.example", ".svc.example", "asvc.example", "a.svc.example.evil.example", "*.svc.example"]),
    ] {
        for host in hosts {
            assert_eq!(check(&access, "GET", "/v1/keys/a", &[("host", host)]), status, "{host}");
        }
    }
}

#[test]
fn only_probes_are_served_under_an_unknown_name() {
    let access = access();
    let unknown = ("host", "other.example");

    let admitted =
        |host| access.check(&RequestHead::new(&Method::GET, &Uri::from_static("/readyz"), &headers(&[host])));
    assert_eq!([admitted(unknown), admitted(("host", "db.example"))], [Ok(Admission::ProbeOnly), Ok(Admission::Full)]);

    for target in ["/healthz/", "/healthz/../v1/keys/a", "/v1/health", "/metrics", "/openapi.json", "/"] {
        assert_eq!(check(&access, "GET", target, &[unknown]), 421, "{target}");
    }
    assert_eq!(check(&access, "GET", "/healthz", &[unknown, ("sec-fetch-site", "cross-site")]), 403);
}
