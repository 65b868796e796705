//! Tests that each request is recorded exactly once in a cluster and in a partitioned store.

use std::collections::BTreeSet;

use kvd_testkit::{Launch, Nodes, RawConnection, Server, resp_request};
use rustix::process::Signal;

use super::{ENDLESS, LOG_ALL, eventually, get, info, keys, logged, metrics, pipeline, resp, series};
use crate::disk_usage::kvcli;
use crate::rest::support::{ask, request};

fn flags() -> Vec<&'static str> {
    [&LOG_ALL[..], &["--set", "script.time_max=300ms", "--set", "cluster.election_timeout=5s"]].concat()
}

/// Returns how many requests for an operation each server has counted.
fn counts(servers: &[Server], protocol: &str, operation: &str) -> Vec<f64> {
    let name = series("kvd_requests_total", protocol, operation);
    servers.iter().map(|server| metrics(server).get(&name).copied().unwrap_or(0.0)).collect()
}

#[test]
fn member_that_executes_a_request_records_it() {
    let nodes = Nodes::unpartitioned_with(2, &flags());
    let leader_index = usize::from(metrics(&nodes[1])["kvd_cluster_leads"] == 1.0);
    let leader = &nodes[leader_index];
    let follower = &nodes[1 - leader_index];
    let only_on = |server: usize| if server == 0 { [1.0, 0.0] } else { [0.0, 1.0] };

    let mut connection = resp(follower);
    pipeline(&mut connection, &[&["GET", "read"]]);
    pipeline(&mut connection, &[&["SET", "written", "1"], &["EVAL", ENDLESS, "0"]]);
    assert_eq!(ask(follower.address(), "PUT /v1/keys/written", b"2").status, 204);
    assert_eq!(ask(follower.address(), "GET /v1/keys/read", b"").status, 404);

    for (protocol, operation, server, key) in [
        ("resp", "get", 1 - leader_index, "read"),
        ("http", "get", 1 - leader_index, "read"),
        ("resp", "set", leader_index, "written"),
        ("http", "put", leader_index, "written"),
    ] {
        assert_eq!(counts(&nodes, protocol, operation), only_on(server), "{protocol} {operation}");
        assert_eq!(keys(&logged(&nodes[server], protocol, operation)[0]), [key]);
        assert_eq!(keys(&get(&nodes[server], "/v1/popular")), [key]);
    }

    assert!(logged(leader, "resp", "eval")[0]["duration_us"].as_u64() >= Some(300_000));
    let found = metrics(leader);
    assert!(found["kvd_raft_commit_duration_seconds_count"] >= 2.0 && found["kvd_fsync_duration_seconds_count"] >= 2.0);
    for name in ["kvd_cluster_behind_entries", "kvd_cluster_silent_seconds"] {
        let prefix = format!("{name}{{member=");
        eventually(leader, || metrics(leader).into_keys().find(|series| series.starts_with(&prefix)));
    }

    ask(leader.address(), "GET /v1/keys/on-leader", b"");
    assert_eq!(keys(&logged(leader, "http", "get")[0]), ["on-leader"]);

    assert_eq!(connection.run_line("CONFIG SET slowlog-log-slower-than 777"), "OK");
    nodes.until_health(1 - leader_index, |_| get(follower, "/v1/slow")["threshold_us"] == 777);
}

#[test]
fn wait_for_a_quorum_counts_towards_reads_and_writes() {
    let nodes = Nodes::unpartitioned_with(2, &flags());
    let timer = Server::start();
    let leader_index = usize::from(metrics(&nodes[1])["kvd_cluster_leads"] == 1.0);
    let leader = &nodes[leader_index];
    let follower = &nodes[1 - leader_index];
    let mut writer = resp(leader);
    let mut reader = RawConnection::open(leader.address());
    let mut timer = resp(&timer);
    assert_eq!(writer.run_line("SET early 1"), "OK");

    follower.signal(Signal::STOP);
    timer.run_line("WAIT 1 200");
    writer.send(&resp_request(&["SET", "held", "1"]));
    reader.send(&request("GET /v1/keys/early", b""));
    timer.run_line("WAIT 1 1000");
    follower.signal(Signal::CONT);

    assert_eq!((writer.read().to_string(), reader.read_response().status), ("OK".to_owned(), 200));
    for (protocol, operation, key) in [("resp", "set", "held"), ("http", "get", "early")] {
        let entry = logged(leader, protocol, operation).pop().unwrap();
        assert!(keys(&entry) == [key] && entry["duration_us"].as_u64() >= Some(100_000), "{entry}");
    }
}

#[test]
fn node_of_the_client_records_a_forwarded_request() {
    let nodes = Nodes::start_with(2, 2, &flags());
    let mut connection = resp(&nodes[1]);

    // The keys `a` and `b` are in different partitions, which have different leaders.
    let replies = pipeline(
        &mut connection,
        &[
            &["SET", "a", "x"],
            &["SET", "b", "x"],
            &["INCR", "a"],
            &["INCR", "b"],
            &["MGET", "a", "b"],
            &["EVAL", ENDLESS, "1", "a"],
            &["DBSIZE"],
        ],
    );
    assert_eq!(replies[6], "(integer) 2");
    for key in ["a", "b"] {
        assert_eq!(ask(nodes[1].address(), &format!("GET /v1/keys/{key}"), b"").status, 200);
    }

    for (protocol, operation, expected) in [
        ("resp", "set", &["a", "b"][..]),
        ("resp", "mget", &["a b"]),
        ("resp", "eval", &["a"]),
        ("resp", "dbsize", &[""]),
        ("http", "get", &["a", "b"]),
    ] {
        assert_eq!(counts(&nodes, protocol, operation), [0.0, expected.len() as f64], "{protocol} {operation}");
        let entries = logged(&nodes[1], protocol, operation);
        assert_eq!(Vec::from_iter(entries.iter().map(|entry| keys(entry).join(" "))), expected);
    }

    assert!(logged(&nodes[1], "resp", "eval")[0]["duration_us"].as_u64() >= Some(300_000));
    assert_eq!(info(&mut connection, "stats")["total_error_replies"], "3");
    assert_eq!(keys(&get(&nodes[1], "/v1/popular")).len(), 2);
    assert_eq!(keys(&get(&nodes[0], "/v1/popular")).len(), 0);
    assert!(nodes.iter().all(|node| metrics(node)["kvd_fsync_duration_seconds_count"] > 0.0));

    assert_eq!(connection.run_line("CONFIG SET slowlog-log-slower-than 777"), "OK");
    nodes.until_health(0, |_| nodes.iter().all(|node| get(node, "/v1/slow")["threshold_us"] == 777));
}

#[test]
fn the_durable_revision_of_a_cluster_is_a_revision() {
    let nodes = Nodes::unpartitioned(2);

    // A pipeline commits many revisions in few log entries.
    pipeline(&mut resp(&nodes[0]), &[&["INCR", "count"][..]; 300]);
    let read = ask(nodes[0].address(), "GET /v1/keys/count", b"");
    let revision: f64 = read.header("kvd-revision").unwrap().parse().unwrap();

    assert_eq!(metrics(&nodes[0])["kvd_durable_revision"], revision);
}

#[test]
fn the_status_shows_the_zones() {
    let nodes = Nodes::unpartitioned_with(2, &["--set", "cluster.zone=east"]);
    nodes.until_health(0, |health| health["zones"]["east"].as_array().is_some_and(|members| members.len() == 2));

    let status = kvcli(&nodes[0], &["status"]).unwrap_or_else(|unhealthy| unhealthy);
    assert!(status.contains("zones.east 1\n"), "{status}");
}

#[test]
fn request_ids_are_unique_across_members_and_restarts() {
    for partitions in [None, Some(2)] {
        let mut nodes = Nodes::launched(partitions, 2, Launch::with(&["--workers", "1"]));
        let mut ids = BTreeSet::new();
        let mut add_ids = |server: &Server| {
            for _ in 0..20 {
                let response = ask(server.address(), "GET /nosuch", b"");
                let problem: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
                let id = problem["request_id"].as_str().unwrap();
                assert!(ids.insert(id.to_owned()), "{id} is repeated");
            }
        };

        add_ids(&nodes[0]);
        add_ids(&nodes[1]);
        nodes[1].kill();
        nodes[1].restart();
        add_ids(&nodes[1]);

        let is_logged = |id: &&String| nodes[0].log().contains(id.split('-').next().unwrap());
        assert_eq!(ids.iter().filter(is_logged).count(), 20, "the log names the prefix of the member's own IDs");
    }
}
