//! Tests how the server delivers the web console. The tests in `console/tests` run the console in a browser.

use std::fs;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use kvd_testkit::Server;
use serde_json::json;

use crate::rest::support::{ask, code, json};

/// The limit on the compressed size of all files together.
const CONSOLE_BYTES_MAX: usize = 135_000;

fn web_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../console/web")
}

/// Returns the names of the pages, styles and scripts below `dir`, relative to the console's directory.
fn served_files(dir: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            names.extend(served_files(&path));
        } else if path
            .extension()
            .is_some_and(|extension| ["html", "css", "js"].iter().any(|served| extension == *served))
        {
            names.push(path.strip_prefix(web_dir()).unwrap().to_str().unwrap().to_owned());
        }
    }
    names
}

#[test]
fn every_console_file_is_served_with_its_headers_within_the_size_limit() {
    let server = Server::start();

    let mut total = 0;
    for name in served_files(&web_dir()) {
        let get = |headers: &str| ask(server.address(), &format!("GET /ui/{name}\n{headers}"), b"");
        let plain = get("Accept-Encoding: gzip;q=0\n");
        let compressed = get("Accept-Encoding: br, gzip\n");
        assert!(plain.body == fs::read(web_dir().join(&name)).unwrap(), "{name} differs from its source");
        assert_eq!((plain.header("content-encoding"), compressed.header("content-encoding")), (None, Some("gzip")));
        total += compressed.body.len();

        let media_type =
            format!("text/{}; charset=utf-8", name.rsplit('.').next().unwrap().replace("js", "javascript"));
        let policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src blob:; connect-src 'self'; \
            base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";
        for (header, expected) in [
            ("content-type", media_type.as_str()),
            ("content-security-policy", policy),
            ("x-content-type-options", "nosniff"),
            ("referrer-policy", "no-referrer"),
            ("cross-origin-opener-policy", "same-origin"),
            ("cache-control", "no-cache"),
        ] {
            assert_eq!(compressed.header(header), Some(expected), "{name}");
        }

        assert_eq!(get(&format!("If-None-Match: {}\n", plain.header("etag").unwrap())).status, 304, "{name}");
        assert_eq!(get("If-None-Match: W/\"older\"\n").status, 200, "{name}");
    }

    assert!((1..=CONSOLE_BYTES_MAX).contains(&total), "the console takes {total} bytes");
}

#[test]
fn vendored_console_files_match_their_recorded_hashes() {
    let table = fs::read_to_string(web_dir().join("vendor/README.md")).unwrap();
    let names = served_files(&web_dir().join("vendor"));
    assert!(!names.is_empty());

    for name in names {
        let hash = digest(&SHA256, &fs::read(web_dir().join(&name)).unwrap());
        let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let row = table.lines().find(|row| row.starts_with(&format!("| {} |", name.trim_start_matches("vendor/"))));
        assert!(row.is_some_and(|row| row.ends_with(&format!("| {hash} |"))), "{name} has the hash {hash}: {row:?}");
    }
}

#[test]
fn browsers_and_links_reach_only_the_console_page() {
    let server = Server::start();
    let link = "Accept: text/html\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\n";

    for (request, headers, status) in [
        ("GET /", "Accept: text/html,*/*\n", 302),
        ("GET /", "Accept: */*\n", 404),
        ("GET /ui", "", 302),
        ("HEAD /ui/", "", 200),
        ("GET /ui/missing.js", "", 404),
        ("GET /ui/../package.json", "", 404),
        ("PUT /ui/", "", 404),
        ("GET /", link, 302),
        ("GET /ui/", link, 200),
        ("POST /ui/", link, 403),
        ("GET /ui/vendor/htm.js", link, 403),
        ("GET /v1/stats", link, 403),
        ("GET /ui/", "Sec-Fetch-Site: cross-site\nSec-Fetch-Mode: no-cors\n", 403),
        ("GET /ui/app.js", "Origin: http://localhost:8080\n", 200),
        ("GET /v1/stats", "Origin: http://localhost:8080\n", 403),
        ("GET http://evil.example/ui/", "", 421),
    ] {
        let response = ask(server.address(), &format!("{request}\n{headers}"), b"");
        assert_eq!(response.status, status, "{request} with {headers}");
        assert_eq!(response.header("location"), (status == 302).then_some("ui/"));
    }
}

#[test]
fn the_console_can_be_disabled() {
    let server = Server::start_with(&["--set", "http.console=false"]);
    for path in ["/", "/ui", "/ui/", "/ui/vendor/htm.js"] {
        let response = ask(server.address(), &format!("GET {path}\nAccept: text/html\n"), b"");
        assert_eq!((response.status, code(&response).as_str()), (404, "no-such-route"), "{path}");
    }

    let settings = json(&ask(server.address(), "GET /v1/admin/settings", b""));
    let setting =
        |name: &str| settings["settings"].as_array().unwrap().iter().find(|entry| entry["name"] == name).unwrap();
    assert_eq!(setting("http.console")["value"], "false");
    assert!(setting("http.console")["origin"].as_str().unwrap().contains("--set"));
    assert_eq!(*setting("tls.cert"), json!({"name": "tls.cert", "value": null, "origin": null}));
}
