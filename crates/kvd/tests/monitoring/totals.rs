//! Tests the totals of all members, and that `kvcli stats` says what its figures cover.

use kvd_testkit::{Nodes, Server};
use serde_json::Value;

use super::{get, metrics, resp};
use crate::disk_usage::kvcli;
use crate::rest::support::{ask, code};

/// Sets five keys, reads two and deletes one, through both protocols.
fn use_keys(server: &Server) {
    let mut client = resp(server);
    for command in ["SET a 1", "SET b 1", "MSET c 1 d 1", "GET a"] {
        client.run_line(command);
    }
    assert_eq!(ask(server.address(), "PUT /v1/keys/e", b"1").status, 201);
    assert_eq!(ask(server.address(), "GET /v1/keys/missing", b"").status, 404);
    assert_eq!(ask(server.address(), "DELETE /v1/keys/b", b"").status, 204);
}

fn assert_totals(server: &Server) {
    let totals: Value = serde_json::from_str(&kvcli(server, &["stats", "--json"]).unwrap()).unwrap();
    let figures = ["/keys", "/value_bytes", "/ops/set", "/ops/get", "/hits", "/ops/delete"];
    assert_eq!(figures.map(|figure| totals.pointer(figure).unwrap().as_u64().unwrap()), [4, 4, 5, 2, 1, 1], "{totals}");
}

fn local_sets(server: &Server) -> u64 {
    let stats: Value = serde_json::from_str(&kvcli(server, &["stats", "--local", "--json"]).unwrap()).unwrap();
    stats["ops"]["set"].as_u64().unwrap()
}

fn assert_scope(server: &Server, flags: &[&str], expected: &str) {
    let report = kvcli(server, &[&["stats", "-o", "table"], flags].concat()).unwrap();
    let row = report.lines().find_map(|line| line.trim().strip_prefix("data and operations"));
    assert_eq!(row.unwrap_or_default().trim(), expected, "{report}");
}

/// Kills one of the other members, and checks that `nodes[asked]` names it instead of reporting totals.
fn assert_no_totals_without(nodes: &mut Nodes, asked: usize, killed: usize) {
    let id = get(&nodes[killed], "/v1/cluster")["member"].take();
    nodes[killed].kill();

    assert_eq!(code(&ask(nodes[asked].address(), "GET /v1/stats/totals", b"")), "unhealthy");
    let error = kvcli(&nodes[asked], &["stats"]).unwrap_err();
    assert!(
        error.contains(&format!("member {id} ")) && error.contains("--local") && !error.contains("ops.set"),
        "{error}"
    );
    kvcli(&nodes[asked], &["stats", "--local"]).unwrap();
}

#[test]
fn totals_of_a_standalone_server_are_its_statistics() {
    let server = Server::start();
    use_keys(&server);
    assert_totals(&server);
    assert_scope(&server, &[], "");
}

#[test]
fn totals_of_a_cluster_count_each_key_and_operation_once() {
    let mut nodes = Nodes::unpartitioned(2);
    let follower = usize::from(metrics(&nodes[0])["kvd_cluster_leads"] == 1.0);
    use_keys(&nodes[follower]);

    assert_eq!(local_sets(&nodes[follower]), 0);
    for node in nodes.iter() {
        assert_totals(node);
    }
    assert_scope(&nodes[follower], &["--local"], "one member");
    assert_scope(&nodes[follower], &[], "all members");
    assert_no_totals_without(&mut nodes, follower, 1 - follower);
}

#[test]
fn totals_of_partitions_count_each_key_and_operation_once() {
    let mut nodes = Nodes::start(2, 2);
    use_keys(&nodes[1]);

    for node in nodes.iter() {
        assert_totals(node);
    }
    assert_eq!(nodes.iter().map(local_sets).sum::<u64>(), 5);
    assert_no_totals_without(&mut nodes, 1, 0);
}
