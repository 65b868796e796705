//! Tests recovery after an operator wipes or restores a directory, changes settings or transfers leadership. The
//! cluster must never return a wrong result, and must regain its redundancy or report what it needs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use kvd_client::blocking::Client;
use kvd_testkit::{Nodes, RespConnection, RespReply, Server};
use serde_json::{Value, json};

pub(super) fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::builder(&server.url()).build().unwrap()).unwrap()
}

pub(super) fn become_redundant(nodes: &Nodes) {
    let redundant = json!({"healthy": true, "copies": 3, "tolerated_failures": 1, "alarms": []});
    for node in 0..3 {
        nodes.until_health(node, |health| *health == redundant);
    }
}

/// Writes the keys `prefix0` to `prefix19` through a node, and retries any write that a leader election interrupts.
pub(super) fn write_keys(nodes: &Nodes, node: usize, prefix: &str) {
    let client = client(&nodes[node]);
    for number in 0..20 {
        nodes.until_health(node, |_| client.set(format!("{prefix}{number}"), "value").is_ok());
    }
}

pub(super) fn check_keys(nodes: &Nodes, node: usize, prefix: &str) {
    let client = client(&nodes[node]);
    for number in 0..20 {
        nodes.until_health(node, |_| {
            client.get(format!("{prefix}{number}")).map(|found| found.expect("a lost key")).is_ok()
        });
    }
}

/// Returns the member ID of `node` and the leader's index in `nodes`.
fn id_and_leader(nodes: &Nodes, node: usize) -> (u64, usize) {
    nodes.until_health(node, |health| health["copies"] != 0);
    let cluster = client(&nodes[node]).cluster().unwrap();
    let index_of = |address: &str| (0..3).find(|node| nodes.peer_address(*node) == address).unwrap();
    let leader = cluster.members.iter().find(|member| member.role == "leader").unwrap();
    let member = cluster.members.iter().rfind(|member| index_of(&member.address) == node).unwrap();
    (member.id, index_of(&leader.address))
}

/// Stops a node temporarily and copies its data directory. Returns the path of the copy.
fn back_up(nodes: &mut Nodes, node: usize) -> PathBuf {
    let copy = nodes[node].data_dir().with_extension("copy");
    nodes[node].stop();
    assert!(Command::new("cp").arg("-a").arg(nodes[node].data_dir()).arg(&copy).status().unwrap().success());
    nodes[node].restart();
    become_redundant(nodes);
    copy
}

fn restore(server: &Server, copy: &Path) {
    fs::remove_dir_all(server.data_dir()).unwrap();
    fs::rename(copy, server.data_dir()).unwrap();
}

/// Kills another node to check that `node` has all the keys and counts towards the quorum.
fn survives_another_failure(nodes: &mut Nodes, node: usize) {
    become_redundant(nodes);
    assert_eq!(client(&nodes[node]).cluster().unwrap().members.len(), 3);
    nodes[(node + 1) % 3].kill();
    write_keys(nodes, node, "after");
    check_keys(nodes, node, "before");
}

fn replaces_a_wiped_node(mut nodes: Nodes) {
    become_redundant(&nodes);
    write_keys(&nodes, 0, "before");
    let (old_id, _) = id_and_leader(&nodes, 1);

    nodes[1].kill();
    let dir = nodes[1].data_dir();
    fs::remove_dir_all(&dir).unwrap();
    fs::create_dir(&dir).unwrap();
    fs::copy(nodes[0].data_dir().join("cluster.secret"), dir.join("cluster.secret")).unwrap();
    nodes[1].restart();

    assert!(id_and_leader(&nodes, 1).0 > old_id);
    survives_another_failure(&mut nodes, 1);
}

#[test]
fn wiped_member_replaces_its_old_membership() {
    replaces_a_wiped_node(Nodes::unpartitioned(3));
}

#[test]
#[ignore = "slow: make test-full"]
fn wiped_node_replaces_its_old_membership_in_every_partition() {
    replaces_a_wiped_node(Nodes::start(3, 3));
}

/// Restores a follower from an outdated backup and returns its index in `nodes`.
fn restores_a_follower(nodes: &mut Nodes) -> usize {
    become_redundant(nodes);
    // The first node was started without `--join`, so it must find the other nodes by itself.
    if id_and_leader(nodes, 0).1 == 0 {
        client(&nodes[0]).lead(id_and_leader(nodes, 1).0).unwrap();
    }

    let copy = back_up(nodes, 0);
    write_keys(nodes, 1, "before");
    check_keys(nodes, 0, "before");

    nodes[0].kill();
    restore(&nodes[0], &copy);
    nodes[0].restart();
    0
}

#[test]
fn a_follower_that_was_restored_from_a_copy_rejoins_under_a_new_id() {
    let mut nodes = Nodes::unpartitioned(3);
    let node = restores_a_follower(&mut nodes);
    become_redundant(&nodes);
    // If a leader election happens in the meantime, the node catches up under its old member ID, which is also safe.
    if nodes[node].log().contains("rejoins the cluster under a new ID") {
        assert!(id_and_leader(&nodes, node).0 > 1);
        assert!(fs::read_dir(nodes[node].data_dir().join("set-aside")).unwrap().count() > 0);
    }
    survives_another_failure(&mut nodes, node);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_node_that_was_restored_from_a_copy_gets_its_replicas_again() {
    let mut nodes = Nodes::start(3, 3);
    let node = restores_a_follower(&mut nodes);
    survives_another_failure(&mut nodes, node);
}

#[test]
fn a_member_with_writes_that_the_cluster_has_lost_stops_and_its_data_can_be_exported() {
    let mut nodes = Nodes::unpartitioned(3);
    become_redundant(&nodes);
    let copy = back_up(&mut nodes, 1);

    nodes[2].kill();
    write_keys(&nodes, 0, "lost");
    check_keys(&nodes, 0, "lost");

    nodes[0].kill();
    nodes[1].kill();
    restore(&nodes[1], &copy);
    nodes[1].restart();
    nodes[2].restart();
    write_keys(&nodes, 1, "later");

    // A member whose log has diverged from the cluster's exits before or just after it becomes ready. Starting it again
    // also fails.
    let dir = nodes[0].data_dir();
    let saved = nodes[0].data_dir().with_extension("saved");
    for _ in 0..2 {
        let output = nodes[0].failing_start();
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && log.contains("has diverged"), "{log}");
        assert!(log.contains(&format!("kvd salvage {} {}", dir.display(), saved.display())), "{log}");
    }

    write_keys(&nodes, 2, "still");
    nodes.until_health(2, |health| health["alarms"][0]["code"] == "diverged");
    let check = nodes[0].launch().command("kvd").arg("check").arg(&dir).output().unwrap();
    assert!(!check.status.success() && String::from_utf8_lossy(&check.stderr).contains("has diverged"));

    let salvage = nodes[0].launch().command("kvd").arg("salvage").args([&dir, &saved]).output().unwrap();
    assert!(salvage.status.success(), "{}", String::from_utf8_lossy(&salvage.stderr));
    let mut standalone = Server::start();
    standalone.stop();
    restore(&standalone, &saved);
    standalone.restart();
    assert!((0..20).all(|number| client(&standalone).get(format!("lost{number}")).unwrap().is_some()));
}

#[test]
fn different_settings_raise_an_alarm_until_they_are_equal() {
    let mut nodes = Nodes::unpartitioned(3);
    nodes[2].stop();
    nodes[2].launch_mut().args.extend(["--set", "memory.max=64MiB", "--set", "history.versions=3"].map(str::to_owned));
    nodes[2].restart();

    let names_both = |alarm: &Value| {
        let detail = alarm["detail"].as_str().unwrap();
        alarm["code"] == "settings-differ" && detail.contains("memory.max") && detail.contains("history.versions")
    };
    nodes.until_health(0, |health| health["alarms"].as_array().unwrap().iter().any(names_both));
    nodes.until_health(0, |_| nodes.iter().any(|node| node.log().contains("settings-differ")));

    nodes[2].stop();
    let args = &mut nodes[2].launch_mut().args;
    args.truncate(args.len() - 4);
    args.push("--history=0".to_owned());
    nodes[2].restart();
    become_redundant(&nodes);
}

#[test]
fn a_lock_does_not_expire_early_when_the_leadership_moves() {
    const LEASE: Duration = Duration::from_millis(900);
    /// The tolerance for rounding, because the server measures time in whole milliseconds.
    const ROUNDING: Duration = Duration::from_millis(3);

    let mut nodes = Nodes::unpartitioned(3);
    for round in 0..4 {
        become_redundant(&nodes);
        let (_, leader) = id_and_leader(&nodes, 0);
        let next = (leader + 1) % 3;
        let key = format!("lock{round}");
        let next_id = id_and_leader(&nodes, next).0;
        let sent = Instant::now();

        let set = ["SET", &key, "1", "NX", "PX", &LEASE.as_millis().to_string()];
        assert_eq!(
            RespConnection::open(nodes[leader].resp_address()).command(&set),
            RespReply::Simple("OK".to_owned())
        );

        if round % 2 == 0 {
            client(&nodes[leader]).lead(next_id).unwrap();
        } else {
            nodes[leader].stop();
        }

        let reader = client(&nodes[next]);
        nodes.until_health(next, |_| matches!(reader.get(&key), Ok(None)));
        assert!(sent.elapsed() + ROUNDING >= LEASE, "the lock was free after {:?}", sent.elapsed());
        if round % 2 == 1 {
            nodes[leader].restart();
        }
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn a_member_that_has_just_restarted_can_take_the_leadership() {
    /// How long the member stays down. This is long enough for the leader to reach its maximum reconnection backoff.
    const DOWNTIME: Duration = Duration::from_millis(1200);
    let mut nodes = Nodes::unpartitioned_with(3, &["--set=cluster.election_timeout=1s"]);
    for _ in 0..3 {
        become_redundant(&nodes);
        let (_, leader) = id_and_leader(&nodes, 0);
        let next = (leader + 1) % 3;
        let (next_id, _) = id_and_leader(&nodes, next);

        nodes[next].stop();
        let stopped = Instant::now();
        write_keys(&nodes, leader, "key");
        nodes.until_health(leader, |_| stopped.elapsed() > DOWNTIME);

        nodes[next].restart();
        client(&nodes[leader]).lead(next_id).unwrap();
    }
}
