//! Tests REST on a partitioned store: any node serves any request, and store-wide operations cover all partitions. Many
//! checks share one store, because starting it takes longer than running them.

mod cross_partition;
mod files;
mod keys;
mod lists;
mod moves;
mod tokens;
mod transactions;
mod watches;

use std::process::Output;

use kvd_client::{Client, Format, Import, blocking};
use kvd_testkit::{Nodes, RawConnection, RawResponse, Server};
use kvd_types::Partitions;
use serde_json::{Value, json};

/// The number of partitions in these tests. Key `a` is in partition 3, `b` in 0 and `c` in 1.
const PARTITIONS: u16 = 4;

#[test]
fn any_node_serves_the_entire_store() {
    // With four nodes and three replicas per partition, each node lacks one partition.
    let nodes = Nodes::start_with(PARTITIONS, 4, &["--history", "3"]);
    for check in [
        watches::watch_covers_all_partitions_and_resumes_on_any_node,
        keys::every_request_for_one_key_works_on_any_node,
        cross_partition::writes_are_atomic_with_per_partition_etags,
        keys::a_multi_get_is_merged,
        lists::lists_cover_all_partitions,
        lists::large_values_make_pages_short_and_lose_no_key,
        files::export_round_trips,
        files::failed_import_reports_progress,
        transactions::transaction_continues_on_any_node,
        transactions::cross_partition_transaction_is_atomic,
        keys::snapshot_covers_all_replicas,
    ] {
        client(&nodes[0]).delete_all().unwrap();
        check(&nodes);
    }
}

fn partition_of(key: impl AsRef<[u8]>) -> u16 {
    Partitions::new(PARTITIONS).unwrap().of(key.as_ref())
}

fn client(server: &Server) -> blocking::Client {
    blocking::Client::new(Client::new(&server.url()).unwrap()).unwrap()
}

fn kvcli(server: &Server, words: &[&str]) -> Output {
    server.launch().command("kvcli").args(["--url", &server.url()]).args(words).output().unwrap()
}

/// Sends one request. `head` contains the request line, followed by newline-terminated headers.
fn send(server: &Server, head: &str, body: &str) -> RawResponse {
    let (line, headers) = head.split_once('\n').unwrap_or((head, ""));
    let headers = headers.replace('\n', "\r\n");
    let length = body.len();
    let length = if length > 0 { format!("Content-Length: {length}\r\n") } else { String::new() };

    let mut connection = RawConnection::open(server.address());
    connection.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\n{length}{headers}\r\n{body}").as_bytes());
    if head.starts_with("HEAD ") { connection.read_head_response() } else { connection.read_response() }
}

#[track_caller]
fn expect_success(response: &RawResponse) -> Value {
    assert!(matches!(response.status, 200 | 201), "{}", response.text());
    serde_json::from_slice(&response.body).unwrap()
}

#[track_caller]
fn expect_problem(response: &RawResponse, status: u16, code: &str) -> Value {
    let problem: Value = serde_json::from_slice(&response.body).unwrap_or_else(|_| panic!("{response:?}"));
    assert_eq!((response.status, &problem["code"]), (status, &json!(code)), "{problem}");
    problem
}

/// Asserts that the response lists a revision for each of `partitions` partitions, and that its overall revision is the
/// highest of them.
#[track_caller]
fn check_revisions(response: &RawResponse, partitions: usize) {
    let body = expect_success(response);
    let revisions: Vec<_> =
        body["revisions"].as_object().unwrap().values().map(|revision| revision.as_u64().unwrap()).collect();
    assert_eq!((revisions.len(), revisions.into_iter().max()), (partitions, body["revision"].as_u64()), "{body}");
    assert_eq!(response.header("kvd-revision"), Some(&*body["revision"].to_string()));
}

/// Returns an export file that contains `items`.
fn file(items: &[Value]) -> String {
    let lines: String = items.iter().map(|item| format!("{item}\n")).collect();
    format!("{{\"kvd_export\":1}}\n{lines}{{\"end\":true,\"items\":{}}}\n", items.len())
}

/// Sets each key, using the key as its value.
fn fill(server: &Server, keys: &[String]) {
    let items: Vec<_> = keys.iter().map(|key| json!({"key": key, "value": key})).collect();
    let import = Import { format: Format::Json, ..Import::default() };
    assert_eq!(client(server).import(import, std::io::Cursor::new(file(&items))).unwrap().items, keys.len() as u64);
}
