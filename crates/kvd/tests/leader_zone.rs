//! Tests `cluster.leader_zone`: the return of the leadership, what postpones it, and the reports when it cannot be applied.

use std::fs;
use std::time::{Duration, Instant};

use kvd_cluster::{Links, NodeRequest};
use kvd_testkit::Nodes;
use serde_json::Value;

use crate::resp::deployments::eventually;
use crate::rest::support::client;

const SETTINGS: [&str; 4] = ["--set", "cluster.leader_zone=east", "--set", "cluster.election_timeout=1s"];

/// A time that exceeds the delay of the first transfer, even after the pause that follows a drain.
const OBSERVATION: Duration = Duration::from_secs(25);

const TRANSFER: &str = "transferring the leadership to cluster.leader_zone";

/// The node that the tests move into the preferred zone.
const EAST: usize = 2;

fn restart_with(nodes: &mut Nodes, node: usize, settings: &[&str]) {
    nodes[node].stop();
    nodes[node].launch_mut().args.extend(settings.iter().map(|setting| format!("--set={setting}")));
    nodes[node].restart();
}

/// Returns the ID of a node and whether it is the leader, according to the first node.
fn member(nodes: &Nodes, node: usize) -> Option<(u64, bool)> {
    let members = client(&nodes[0]).cluster().ok()?.members;
    let member = members.iter().find(|member| member.address == nodes.peer_address(node))?;
    Some((member.id, member.role == "leader"))
}

fn wait_for_leader(nodes: &Nodes, node: usize) {
    eventually(|| member(nodes, node).is_some_and(|(_, is_leader)| is_leader));
}

/// Asks for a transfer to a node, and returns the error's text if it fails.
fn lead(nodes: &Nodes, node: usize) -> Result<(), String> {
    let (id, _) = member(nodes, node).ok_or("the members are unknown")?;
    client(&nodes[0]).lead(id).map_err(|error| error.to_string())
}

fn alarm<'h>(health: &'h Value, code: &str) -> Option<&'h str> {
    health["alarms"].as_array()?.iter().find(|alarm| alarm["code"] == code)?["detail"].as_str()
}

fn count_transfers(nodes: &Nodes) -> usize {
    nodes.iter().map(|node| node.log().matches(TRANSFER).count()).sum()
}

#[test]
fn the_leadership_returns_after_a_restart_and_after_a_crash() {
    let mut nodes = Nodes::unpartitioned_with(3, &SETTINGS);

    // A zone without members is reported, and restricts nothing.
    nodes.until_health(0, |health| alarm(health, "leader-zone").is_some_and(|detail| detail.contains("no member has")));
    let status =
        nodes[0].launch().command("kvcli").args(["--url", &nodes[0].url(), "status", "--wait"]).output().unwrap();
    assert!(status.status.success() && String::from_utf8_lossy(&status.stdout).contains("leader-zone"), "{status:?}");
    eventually(|| lead(&nodes, 1).is_ok());

    restart_with(&mut nodes, EAST, &["cluster.zone=east"]);
    wait_for_leader(&nodes, EAST);
    nodes.until_health(0, |health| health["healthy"] == true);
    eventually(|| lead(&nodes, 1).is_err_and(|error| error.contains("outside the zone east")));

    // While the zone has no healthy member, any member can be chosen.
    nodes[EAST].kill();
    eventually(|| lead(&nodes, 0).is_ok());
    nodes[EAST].restart();
    wait_for_leader(&nodes, EAST);
    assert!(count_transfers(&nodes) > 0);
}

#[tokio::test]
#[ignore = "slow: make test-full"]
async fn a_drain_or_a_shrink_postpones_the_return() {
    let mut nodes = Nodes::unpartitioned_with(3, &SETTINGS);
    let secret = fs::read(nodes[0].data_dir().join("cluster.secret")).unwrap();
    let links = Links::new(secret.trim_ascii()).unwrap();
    restart_with(&mut nodes, EAST, &["cluster.zone=east"]);

    // The list has every member, so this shrink removes none.
    let shrink = NodeRequest::Shrink((0..3).map(|node| nodes.peer_address(node).to_owned()).collect());
    for request in [NodeRequest::Drain, shrink] {
        let started = Instant::now();
        while started.elapsed() < OBSERVATION {
            request.send(&links, nodes.peer_address(EAST)).await.unwrap();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(count_transfers(&nodes), 0);
    }

    tokio::task::spawn_blocking(move || wait_for_leader(&nodes, EAST)).await.unwrap();
}

#[test]
#[ignore = "slow: make test-full"]
fn members_that_prefer_different_zones_raise_an_alarm_and_do_not_alternate() {
    let mut nodes = Nodes::unpartitioned_with(3, &SETTINGS);
    restart_with(&mut nodes, 0, &["cluster.zone=west"]);
    restart_with(&mut nodes, EAST, &["cluster.zone=east", "cluster.leader_zone=west"]);

    let differs =
        |health: &Value| alarm(health, "settings-differ").is_some_and(|detail| detail.contains("leader_zone"));
    nodes.until_health(0, differs);
    std::thread::sleep(OBSERVATION);
    assert_eq!(count_transfers(&nodes), 0);
}

#[test]
fn a_partitioned_store_reports_that_the_setting_has_no_effect() {
    let nodes = Nodes::start_with(2, 1, &["--set", "cluster.zone=east", "--set", "cluster.leader_zone=east"]);
    nodes.until_health(0, |health| {
        alarm(health, "leader-zone").is_some_and(|detail| detail.contains("with partitions"))
    });
}
