//! Tests that `/v1/health`, the metrics, `/readyz` and `kvcli status` report the actual redundancy, with and without
//! partitions.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use kvd_client::blocking::Client;
use kvd_testkit::{Nodes, RawConnection, RawResponse, Server};
use rustix::process::Signal;
use serde_json::{Value, json};

fn get(server: &Server, path: &str) -> RawResponse {
    let mut connection = RawConnection::open(server.address());
    connection.send(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes());
    connection.read_response()
}

fn kvcli(server: &Server, urls: &str, words: &[&str]) -> Command {
    let mut command = server.launch().command("kvcli");
    command.args(["--url", urls]).args(words);
    command
}

fn status(server: &Server, words: &[&str]) -> String {
    let output = kvcli(server, &server.url(), &["status"]).args(words).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn healthy(copies: u32, tolerated_failures: u32) -> Value {
    json!({"healthy": true, "copies": copies, "tolerated_failures": tolerated_failures, "alarms": []})
}

fn alarms<'h>(health: &'h Value, code: &str) -> Vec<&'h Value> {
    health["alarms"].as_array().unwrap().iter().filter(|alarm| alarm["code"] == code).collect()
}

/// Retries `check` until it passes, because a leader election on a busy machine can make it fail temporarily.
#[track_caller]
fn eventually(nodes: &Nodes, node: usize, check: impl Fn() -> bool) {
    nodes.until_health(node, |_| check());
}

#[test]
fn a_standalone_server_has_one_copy_and_no_alarms() {
    let server = Server::start();
    assert_eq!(get(&server, "/v1/health").text(), r#"{"healthy":true,"copies":1,"tolerated_failures":0,"alarms":[]}"#);
    let health = Client::new(kvd_client::Client::builder(&server.url()).build().unwrap()).unwrap().health().unwrap();
    assert_eq!((health.healthy, health.copies, health.tolerated_failures, health.alarms.len()), (true, 1, 0, 0));
    assert!(!get(&server, "/metrics").text().contains("kvd_cluster"));
}

/// Checks that the health reports reflect a member's failure and recovery. `groups` is the number of Raft groups that
/// each of the three members belongs to.
fn follows_failures_and_recovery(mut nodes: Nodes, groups: usize) {
    for node in 0..3 {
        nodes.until_health(node, |health| *health == healthy(3, 1));
    }
    let cluster: Value = serde_json::from_str(get(&nodes[0], "/v1/cluster").text()).unwrap();
    let id = &cluster["members"][2]["id"];
    let address = nodes.peer_address(2).to_owned();

    nodes[2].kill();
    for node in 0..2 {
        let health = nodes.until_health(node, |health| {
            let unreachable = alarms(health, "unreachable");
            health["copies"] == 2
                && unreachable.len() == groups
                && unreachable.iter().all(|alarm| alarm["member"] == *id)
        });
        assert_eq!((&health["healthy"], &health["tolerated_failures"]), (&json!(false), &json!(0)), "{health}");
        assert!(alarms(&health, "unreachable").iter().all(|alarm| alarm["address"] == *address), "{health}");

        let alarm = format!("kvd_cluster_alarms{{code=\"unreachable\",member=\"{id}\"}} {groups}");
        let expected = ["kvd_cluster_healthy 0", "kvd_cluster_copies 2", "kvd_cluster_tolerated_failures 0", &alarm];
        eventually(&nodes, node, || {
            let metrics = get(&nodes[node], "/metrics");
            expected.iter().all(|expected| metrics.text().lines().any(|line| line == *expected))
        });
        // A healthy member must stay ready when another member fails, so that load balancers keep using it.
        eventually(&nodes, node, || get(&nodes[node], "/readyz").status == 200);
    }
    eventually(&nodes, 0, || {
        let text = status(&nodes[0], &["-o", "table"]);
        text.contains("NOT HEALTHY: 2 up-to-date copies; one more failure can stop writes")
            && text.matches(&format!("alarm unreachable, member {id} at {address}")).count() == 1
    });

    nodes[1].kill();
    let health = nodes.until_health(0, |health| alarms(health, "no-leader").len() == groups);
    assert_eq!((&health["healthy"], &health["copies"]), (&json!(false), &json!(0)), "{health}");
    assert_eq!(get(&nodes[0], "/readyz").status, 503);

    nodes[1].restart();
    nodes[2].restart();
    for node in 0..3 {
        nodes.until_health(node, |health| *health == healthy(3, 1));
    }
}

#[test]
fn the_health_of_a_cluster_follows_failures_and_recovery() {
    follows_failures_and_recovery(Nodes::unpartitioned(3), 1);
}

#[test]
fn partitioned_store_health_follows_failures_and_recovery() {
    follows_failures_and_recovery(Nodes::start(2, 3), 3);
}

#[test]
#[ignore = "slow: make test-full"]
fn status_wait_returns_with_two_nodes_but_not_while_a_replica_is_stuck() {
    let mut nodes = Nodes::start(2, 2);
    let text = status(&nodes[1], &["--wait"]);
    assert!(text.contains("healthy, but NO FAILURE IS TOLERATED: 2 up-to-date copies"), "{text}");

    nodes.add();
    nodes.settle();
    assert!(nodes[2].stop().success());
    // Prevent the node from recreating its deleted replicas. The partition leaders still list those replicas as voters.
    let replicas = nodes[2].data_dir().join("partitions");
    fs::remove_dir_all(&replicas).unwrap();
    std::os::unix::fs::symlink("missing", &replicas).unwrap();
    nodes[2].restart();

    nodes.until_health(0, |health| {
        let alarms = health["alarms"].as_array().unwrap();
        health["copies"] == 2 && !alarms.is_empty() && alarms.iter().all(|alarm| alarm["partition"].is_number())
    });

    let mut waiting = kvcli(&nodes[0], &nodes[0].url(), &["status", "--wait", "--json"]);
    let mut waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = BufReader::new(waiting.stderr.take().unwrap()).lines();
    assert!(progress.by_ref().any(|line| line.unwrap().contains("partitions 0 1")), "the wait ended without an alarm");

    fs::create_dir(nodes[2].data_dir().join("missing")).unwrap();
    for _line in progress {}
    let document: Value = serde_json::from_slice(&waiting.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!((&document["healthy"], &document["tolerated_failures"]), (&json!(true), &json!(1)), "{document}");
    assert!(["members", "nodes", "partitions"].iter().all(|field| document[field].is_array()), "{document}");
}

#[test]
fn commands_use_the_other_members_when_the_first_address_is_silent() {
    let nodes = Nodes::unpartitioned(3);
    nodes[2].signal(Signal::STOP);
    nodes.until_health(0, |health| health["copies"] == 2);

    let urls = [2, 0, 1].map(|node| nodes[node].url()).join(",");
    let run = |words: &[&str]| kvcli(&nodes[0], &urls, words).output().unwrap();
    let written = run(&["set", "a=1"]);
    assert!(written.status.success(), "{}", String::from_utf8_lossy(&written.stderr));

    let document: Value = serde_json::from_slice(&run(&["status", "--json"]).stdout).unwrap();
    assert_eq!((&document["copies"], alarms(&document, "no-leader").len()), (&json!(2), 0), "{document}");
}
