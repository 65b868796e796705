//! Tests which copies of a replica are throttled. The tests read the node's log, because the duration of a copy depends on
//! the machine.

use std::fs;

use kvd_testkit::{Nodes, Server};

/// The log messages of the two steps that can be throttled.
const STEPS: [&str; 2] = ["copied the replica from the leader", "loaded the replica"];

/// Returns what the servers have logged so far.
fn logs(servers: &[Server]) -> Vec<String> {
    servers.iter().map(Server::log).collect()
}

/// Returns what the servers have logged since `earlier_logs`.
fn logged_since(servers: &[Server], earlier_logs: &[String]) -> String {
    servers.iter().zip(earlier_logs).map(|(server, earlier)| server.log().split_off(earlier.len())).collect()
}

/// Asserts that `log` shows at least `count` new replicas, and that each step was throttled or not, as specified.
#[track_caller]
fn assert_copies(log: &str, count: usize, is_throttled: bool) {
    let field = format!(r#""throttled":{is_throttled}"#);
    for step in STEPS {
        let lines: Vec<&str> = log.lines().filter(|line| line.contains(step)).collect();
        assert!(lines.len() >= count, "expected {count} lines with {step:?}:\n{log}");
        assert!(lines.iter().all(|line| line.contains(&field)), "expected {field}: {lines:#?}");
    }
}

#[test]
fn moves_are_throttled_but_the_replicas_of_a_failed_node_are_replaced_at_full_speed() {
    let mut nodes = Nodes::start(4, 3);
    nodes.add();
    nodes.settle();
    assert_copies(&nodes[3].log(), 3, true);

    // The failed node remains a voter of its partitions until they have a new replica.
    nodes[0].kill();
    for node in 1..nodes.len() {
        nodes.until(node, |placement| placement["nodes"][0]["answers"] == false);
    }
    let earlier_logs = logs(&nodes[1..]);

    let mut remove = nodes[1].launch().command("kvcli");
    remove.args(["--url", &nodes[1].url(), "member", "remove", nodes.peer_address(0)]);
    let output = remove.output().unwrap();
    assert!(output.status.success(), "{output:?}");

    nodes.until(3, |placement| placement["nodes"].as_array().unwrap().len() == 3);
    nodes.settle();
    assert_copies(&logged_since(&nodes[1..], &earlier_logs), 3, false);
}

#[test]
fn a_replica_whose_files_are_lost_is_replaced_at_full_speed() {
    let mut nodes = Nodes::start(2, 3);
    assert!(nodes[2].stop().success());
    fs::remove_dir_all(nodes[2].data_dir().join("partitions/1")).unwrap();
    let earlier_logs = logs(&nodes[2..]);

    nodes[2].restart();
    nodes.until(2, |_| logged_since(&nodes[2..], &earlier_logs).contains("this node now has a replica"));
    assert_copies(&logged_since(&nodes[2..], &earlier_logs), 1, false);
}
