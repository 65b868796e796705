//! Tests export and import. An export shows one revision despite concurrent writes, and a truncated export never looks
//! complete. A failed import reports its progress and can be resumed.

use kvd_client::{Bytes, Error, ExportOptions, Format, Import, ImportMode};
use kvd_testkit::{RawConnection, Server};

use crate::rest::support::{ask, client, code, json, request};

/// The number of values, chosen so that an export exceeds the socket and server buffers.
const VALUES: usize = 400;

fn fill(server: &Server, byte: u8) {
    let client = client(server);
    for number in 0..VALUES {
        client.set(format!("k{number:03}"), vec![byte; 50_000]).unwrap();
    }
}

fn exported(server: &Server, options: ExportOptions) -> Vec<u8> {
    client(server).export(options).unwrap().map(Result::unwrap).collect::<Vec<Bytes>>().concat()
}

fn sorted() -> ExportOptions {
    ExportOptions { sorted: true, ..ExportOptions::default() }
}

#[test]
#[ignore = "slow: make test-full"]
fn export_is_unaffected_by_concurrent_writes() {
    let server = Server::start();
    fill(&server, b'a');
    let before = exported(&server, sorted());

    for options in [sorted(), ExportOptions::default()] {
        let client = client(&server);
        let mut pieces = client.export(options.clone()).unwrap();
        let mut file = pieces.next().unwrap().unwrap().to_vec();

        fill(&server, b'b');
        client.delete_prefix("k1").unwrap();
        client.set("new", "1").unwrap();
        for piece in pieces {
            file.extend_from_slice(&piece.unwrap());
        }

        let mut lines: Vec<&[u8]> = file.split_inclusive(|byte| *byte == b'\n').collect();
        if !options.sorted {
            assert!(lines[0].starts_with(b"{\"kvd_export\":1,\"revision\":"));
            lines[0] = b"{\"kvd_export\":1}\n";
            lines[1..=VALUES].sort_unstable();
        }
        assert!(lines.concat() == before, "sorted: {}", options.sorted);

        client.delete_all().unwrap();
        fill(&server, b'a');
    }
}

#[test]
fn half_closed_connection_gets_a_complete_export() {
    let server = Server::start();
    fill(&server, b'a');
    let mut connection = RawConnection::open(server.address());
    connection.send(&request("GET /v1/export", b""));
    connection.finish_sending();
    let end = format!("{{\"end\":true,\"items\":{VALUES}}}\n\r\n0\r\n\r\n");
    assert!(connection.wait_until_closed().ends_with(end.as_bytes()));
}

#[test]
#[ignore = "slow: make test-full"]
fn export_is_aborted_when_its_snapshot_is_dropped() {
    let server = Server::start_with(&["--max-memory", "32MiB", "--in-memory"]);
    fill(&server, b'a');
    let mut pieces = client(&server).export(ExportOptions::default()).unwrap();
    pieces.next().unwrap().unwrap();

    // Overwrite all keys. The server retains the old versions for the export in addition to the new versions, until
    // memory runs out.
    fill(&server, b'b');
    fill(&server, b'c');

    let error = pieces.find_map(Result::err).expect("a truncated export must end with an error");
    assert!(matches!(error, Error::ConnectionLost { .. }), "{error}");
    assert_eq!(exported(&server, sorted()).split(|byte| *byte == b'\n').count(), VALUES + 3);
    assert!(server.log().contains("an export was aborted"), "{}", server.log());
}

#[test]
fn failed_import_reports_progress_and_can_resume() {
    let server = Server::start();
    let item = |number: usize| format!("{{\"key\":\"k{number}\",\"value\":\"{number}\"}}\n");
    let items = |numbers: std::ops::Range<usize>| numbers.map(item).collect::<String>();
    let file = |broken: &str| {
        format!(
            "{{\"kvd_export\":1}}\n{}{broken}{}{{\"end\":true,\"items\":3000}}\n",
            items(0..2_500),
            items(2_501..3_000)
        )
    };

    let refused = ask(server.address(), "POST /v1/import", file("{\"key\":\"k2500\"}\n").as_bytes());
    assert_eq!((refused.status, code(&refused)), (422, "invalid-item".to_owned()));
    let problem: serde_json::Value = serde_json::from_slice(&refused.body).unwrap();
    assert_eq!(problem["items_done"], 2_500, "{problem}");
    assert!(problem["detail"].as_str().unwrap().starts_with("line 2502: "), "{problem}");

    let client = client(&server);
    assert_eq!(client.stats().unwrap().keys, 2_500);
    client.set("k0", "mine").unwrap();

    let response = ask(server.address(), "POST /v1/import?skip=2500", file(&item(2_500)).as_bytes());
    let response = json(&response);
    assert_eq!(
        (&response["items"], &response["created"], &response["skipped"]),
        (&3_000.into(), &500.into(), &2_500.into())
    );
    assert_eq!(client.get("k0").unwrap().unwrap().bytes, "mine");
    let stats = client.stats().unwrap();
    assert_eq!((stats.keys, stats.ops.set, stats.ops.get), (3_000, 3_001, 1));

    let cut = format!("{{\"kvd_export\":1}}\n{}", items(0..3));
    let refused = ask(server.address(), "POST /v1/import", cut.as_bytes());
    assert_eq!((refused.status, code(&refused)), (422, "incomplete-file".to_owned()));

    // An item is missing at an unknown position, so the server reports no position to resume from.
    let refused = ask(server.address(), "POST /v1/import", file("").as_bytes());
    assert_eq!((refused.status, code(&refused)), (422, "incomplete-file".to_owned()));
    let problem: serde_json::Value = serde_json::from_slice(&refused.body).unwrap();
    assert_eq!(problem.get("items_done"), None, "{problem}");
}

/// kvcli sets `default_ttl` when it imports plain key-value pairs, which have no exported expiry to preserve.
#[test]
fn import_applies_the_default_ttl_if_the_header_asks_for_it() {
    let server = Server::start_with(&["--set", "expiry.default_ttl=1h"]);
    for (header_field, has_expiry) in [("", false), (",\"default_ttl\":true", true)] {
        let items = r#"{"key":"a","value":"1"}
            {"key":"b","value":"1","ttl":"1d"}
            {"end":true,"items":2}"#;
        let file = format!("{{\"kvd_export\":1{header_field}}}\n{items}\n");
        client(&server).import(Import::default(), std::io::Cursor::new(file)).unwrap();
        let ttl = |key| client(&server).get(key).unwrap().unwrap().meta.ttl_ms;
        assert_eq!(ttl("a").is_some_and(|ms| ms <= 3_600_000), has_expiry);
        assert!(ttl("b").is_some_and(|ms| ms > 3_600_000));
    }
}

#[test]
fn import_modes_select_keys_and_preserve_ttls() {
    let from = Server::start();
    let to = Server::start_with(&["--set", "expiry.default_ttl=1h"]);
    for line in ["PUT /v1/keys/a", "PUT /v1/keys/b?ttl=1d"] {
        assert_eq!(ask(from.address(), line, b"new").status, 201);
    }

    let file = exported(&from, sorted());
    let client = client(&to);
    let import = |mode| {
        client.delete_all().unwrap();
        client.set("a", "old").unwrap();
        let import = Import { mode, ..Import::default() };
        let imported = client.import(import, std::io::Cursor::new(file.clone())).unwrap();
        let value = |key| client.get(key).unwrap().map(|value| (value.bytes, value.meta.ttl_ms.is_some()));
        (imported.created, imported.replaced, value("a"), value("b"))
    };

    let old = Bytes::from("old");
    let new = Bytes::from("new");
    assert_eq!(import(ImportMode::Upsert), (1, 1, Some((new.clone(), false)), Some((new.clone(), true))));
    assert_eq!(import(ImportMode::Insert), (1, 0, Some((old, true)), Some((new.clone(), true))));
    assert_eq!(import(ImportMode::Replace), (0, 1, Some((new, false)), None));

    let past =
        b"{\"kvd_export\":1}\n{\"key\":\"gone\",\"value\":\"1\",\"expires_at_ms\":1}\n{\"end\":true,\"items\":1}\n";
    let response = json(&ask(to.address(), "POST /v1/import", past));
    assert_eq!((&response["items"], &response["created"]), (&1.into(), &0.into()), "{response}");
    assert!(client.get("gone").unwrap().is_none());
}

#[test]
fn export_handles_large_values_and_head_requests() {
    let from = Server::start();
    let to = Server::start();
    let large: Vec<u8> = (0..5_000_000_u32).map(|number| (number % 251) as u8).collect();
    client(&from).set("large", large.clone()).unwrap();

    for format in [Format::Json, Format::Cbor] {
        let file = exported(&from, ExportOptions { format, ..sorted() });
        let import = Import { format, ..Import::default() };
        client(&to).import(import, std::io::Cursor::new(file.clone())).unwrap();
        assert!(client(&to).get("large").unwrap().unwrap().bytes == large);
        assert!(exported(&to, ExportOptions { format, ..sorted() }) == file);
    }

    let head = ask(from.address(), "HEAD /v1/export", b"");
    assert_eq!((head.status, head.header("content-type")), (200, Some("application/x-ndjson")));
}
