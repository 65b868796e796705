//! Tests that a write that its sender has given up does not undo a later one.

use kvd_testkit::{Server, resp_request};
use rustix::process::Signal;

use super::{member_ids, start_cluster, start_partitions};
use crate::resp::deployments::{eventually, expect, open};
use crate::rest::support::{Session, ask, client, code};

/// Writes `old` to two keys through `sender` while `leader` is stalled, and then writes `new`.
fn overwrite_abandoned_writes(leader: &Server, sender: &Server) {
    // These requests open the connections to the leader.
    let mut rest = Session::open(sender.address());
    let mut redis = open(sender);
    assert_eq!(rest.ask("PUT /v1/keys/%7Bk%7Drest", b"first").status, 201);
    expect(&mut redis, "SET {k}redis first", &["OK"]);

    leader.signal(Signal::STOP);
    redis.send(b"SET {k}redis old\r\nSET {k}later old\r\n");
    assert_eq!(code(&rest.ask("PUT /v1/keys/%7Bk%7Drest", b"old")), "outcome-unknown");
    assert_eq!(redis.try_read(), None);

    for key in ["rest", "redis"] {
        eventually(|| ask(sender.address(), &format!("PUT /v1/keys/%7Bk%7D{key}"), b"new").status == 204);
    }
    leader.signal(Signal::CONT);
}

fn check_values(leader: &Server) {
    // This write follows any that have waited for the leadership.
    eventually(|| ask(leader.address(), "POST /v1/incr/%7Bk%7Dlater-writes", b"").status == 200);
    expect(&mut open(leader), "MGET {k}rest {k}redis {k}later", &[r#"["new", "new", (nil)]"#]);
}

#[test]
fn a_stalled_leader_does_not_run_abandoned_writes_when_it_leads_again() {
    let nodes = start_cluster(&[]);
    let first_id = member_ids(&nodes)[0];

    overwrite_abandoned_writes(&nodes[0], &nodes[1]);
    eventually(|| client(&nodes[1]).lead(first_id).is_ok());
    check_values(&nodes[0]);
}

#[test]
fn a_stalled_node_does_not_run_abandoned_writes_when_it_leads_its_partition_again() {
    let (nodes, partition, leader) = start_partitions(&[]);
    let span = format!(r#""number":{partition},"#);
    let is_election = |line: &&str| line.contains("this member is now the leader") && line.contains(&span);
    let count_elections = || nodes[leader].log().lines().filter(is_election).count();
    let earlier_elections = count_elections();

    overwrite_abandoned_writes(&nodes[leader], &nodes[(leader + 1) % 3]);
    eventually(|| count_elections() > earlier_elections);
    check_values(&nodes[leader]);
}

#[test]
fn a_deposed_leader_does_not_pass_on_an_abandoned_library() {
    let nodes = start_cluster(&["--set", "script.time_max=10m"]);
    let first_id = member_ids(&nodes)[0];
    let load = |name: &str, start: &str, result: &str| {
        let source =
            format!("#!lua name={name}\n{start} redis.register_function('{name}', function() return '{result}' end)");
        resp_request(&["FUNCTION", "LOAD", "REPLACE", &source])
    };
    let is_loaded = |server: &Server, name: &str, result: &str| {
        let mut redis = open(server);
        redis.send(&load(name, "", result));
        redis.try_read().is_some_and(|reply| reply.to_string() == format!("\"{name}\""))
    };

    // The leader stalls while it compiles the old library.
    let slow_start =
        "redis.log(redis.LOG_WARNING, 'compiling') for _ = 1, 1e8 do end redis.log(redis.LOG_WARNING, 'compiled')";
    let mut abandoning = open(&nodes[1]);
    abandoning.send(&load("replaced", slow_start, "old"));
    eventually(|| nodes[0].log().contains("compiling"));
    nodes[0].signal(Signal::STOP);
    abandoning.try_read();

    eventually(|| is_loaded(&nodes[1], "replaced", "new"));
    nodes[0].signal(Signal::CONT);
    eventually(|| nodes[0].log().contains("compiled"));

    // A member changes its libraries in order, so this change follows the abandoned one.
    eventually(|| client(&nodes[1]).lead(first_id).is_ok());
    eventually(|| is_loaded(&nodes[0], "later", ""));
    expect(&mut open(&nodes[0]), "FCALL replaced 0", &["\"new\""]);
}

#[test]
fn a_pipeline_through_a_follower_stops_at_an_unknown_outcome() {
    let nodes = start_cluster(&[]);
    let mut connection = open(&nodes[1]);
    expect(&mut connection, "SET a 1", &["OK"]);

    nodes[0].signal(Signal::STOP);
    connection.send(b"SET a 2\r\nGET a\r\nPING\r\n");
    assert_eq!(connection.try_read(), None);
}
