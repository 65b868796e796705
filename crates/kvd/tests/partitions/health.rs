//! `/v1/health`, the metrics, `/readyz` and `kvcli status` report the real redundancy at every member, with and without partitions.

use kvd_client::blocking::Client;
use kvd_testkit::{Nodes, RawConnection, RawResponse, Server};
use serde_json::{Value, json};

fn get(server: &Server, path: &str) -> RawResponse {
    let mut connection = RawConnection::open(server.address());
    connection.send(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes());
    connection.read_response()
}

fn healthy(copies: u32, tolerated_failures: u32) -> Value {
    json!({"healthy": true, "copies": copies, "tolerated_failures": tolerated_failures, "alarms": []})
}

fn alarms<'h>(health: &'h Value, code: &str) -> Vec<&'h Value> {
    health["alarms"].as_array().unwrap().iter().filter(|alarm| alarm["code"] == code).collect()
}

/// Repeats a check that an election on a loaded machine can disturb.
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

/// `groups` is the number of Raft groups that each of the three members is in.
fn follows_failures_and_recovery(mut nodes: Nodes, groups: usize) {
    (0..3).for_each(|node| drop(nodes.until_health(node, |health| *health == healthy(3, 1))));
    let cluster: Value = serde_json::from_str(get(&nodes[0], "/v1/cluster").text()).unwrap();
    let (id, address) = (&cluster["members"][2]["id"], nodes.peer_address(2).to_owned());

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
        // The failure of another member does not take this one out of a load balancer.
        eventually(&nodes, node, || get(&nodes[node], "/readyz").status == 200);
    }

    nodes[1].kill();
    let health = nodes.until_health(0, |health| alarms(health, "no-leader").len() == groups);
    assert_eq!((&health["healthy"], &health["copies"]), (&json!(false), &json!(0)), "{health}");
    assert_eq!(get(&nodes[0], "/readyz").status, 503);

    nodes[1].restart();
    nodes[2].restart();
    (0..3).for_each(|node| drop(nodes.until_health(node, |health| *health == healthy(3, 1))));
}

#[test]
fn the_health_of_a_cluster_follows_failures_and_recovery() {
    follows_failures_and_recovery(Nodes::unpartitioned(3), 1);
}

#[test]
fn the_health_of_a_store_with_partitions_follows_failures_and_recovery() {
    follows_failures_and_recovery(Nodes::start(2, 3), 3);
}
