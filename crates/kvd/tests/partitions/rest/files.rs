//! Tests export and import on a partitioned store.

use std::io::Cursor;

use kvd_client::{ExportOptions, Format, Import, blocking};
use kvd_testkit::Nodes;
use serde_json::{Value, json};

use super::{check_revisions, client, expect_problem, expect_success, file, send};

const IMPORT: &str = "\nContent-Type: application/x-ndjson\n";

pub(super) fn export(client: &blocking::Client, sorted: bool, format: Format) -> Vec<u8> {
    let pieces = client.export(ExportOptions { sorted, format, ..ExportOptions::default() }).unwrap();
    pieces.collect::<Result<Vec<_>, _>>().unwrap().concat()
}

pub(super) fn export_round_trips(nodes: &Nodes) {
    // Use more data than a partition sends in one chunk.
    let mut items: Vec<_> = (0..3_000).map(|n| json!({"key": format!("{n:04}"), "value": "v".repeat(1_000)})).collect();
    items.push(json!({"db": 3, "key": "0", "value": "1", "content_type": "text/plain", "expires_at_ms": 1_u64 << 42}));

    let imported = send(&nodes[0], &format!("POST /v1/import{IMPORT}"), &file(&items));
    check_revisions(&imported, 4);
    assert_eq!(expect_success(&imported)["created"], items.len());

    let records = |text: &[u8]| -> Vec<Value> {
        let lines = str::from_utf8(text).unwrap().lines();
        lines.skip(1).map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    let all = |at: usize| client(&nodes[at]).all_databases();
    assert!(records(&export(&all(1), true, Format::Json)) == records(file(&items).as_bytes()));

    let head = send(&nodes[2], "HEAD /v1/export?db=0", "");
    assert_eq!(head.header("kvd-other-databases"), Some("3"));
    assert_eq!(head.header("kvd-revisions").unwrap().split(", ").count(), 4);

    let unsorted = export(&all(2), false, Format::Cbor);
    client(&nodes[0]).delete_all().unwrap();
    let import = Import { format: Format::Cbor, ..Import::default() };
    let again = all(3).import(import, Cursor::new(unsorted)).unwrap();
    assert_eq!((again.items, again.created, again.replaced), (3_001, 3_000, 1));
    assert!(records(&export(&all(0), true, Format::Json)) == records(file(&items).as_bytes()));
}

pub(super) fn failed_import_reports_progress(nodes: &Nodes) {
    let item = |key| json!({"key": key, "value": "1"});
    let broken = file(&[item("a"), item("b"), json!({"key": "x"}), item("c")]);
    let problem = expect_problem(&send(&nodes[0], &format!("POST /v1/import{IMPORT}"), &broken), 422, "invalid-item");
    assert_eq!(problem["items_done"], 2);
    let found = client(&nodes[1]).get_many(&["a", "b", "c"]).unwrap();
    assert!(found.items.iter().map(|item| item.found.is_some()).eq([true, true, false]));

    let corrected = file(&[item("x"), item("b"), item("c")]);
    let response = expect_success(&send(&nodes[2], &format!("POST /v1/import?mode=insert&skip=1{IMPORT}"), &corrected));
    assert_eq!([&response["items"], &response["created"], &response["skipped"]], [3, 1, 2]);
}
