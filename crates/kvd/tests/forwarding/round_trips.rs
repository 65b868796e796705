//! Tests which requests wait for other members. A request that is answered while those members are paused needs no round trip.

use std::fs;

use kvd_testkit::{Nodes, Server, resp_request};
use rustix::process::Signal;

use super::{start_cluster, start_partitions, transfer_to};
use crate::resp::deployments::{eventually, expect, open};
use crate::rest::metrics::samples;
use crate::rest::support::{ask, begin, client};

/// An isolated leader stays in office for about one election timeout.
const SETTINGS: &[&str] = &["--set", "cluster.election_timeout=5s"];

/// Sends a signal to all nodes except the one with index `spared`.
fn signal_others(nodes: &Nodes, spared: usize, signal: Signal) {
    for (_, node) in nodes.iter().enumerate().filter(|(index, _)| *index != spared) {
        node.signal(signal);
    }
}

#[test]
fn an_isolated_leader_sends_only_the_replies_that_concern_the_connection() {
    let nodes = start_cluster(SETTINGS);
    let answered = [
        ("SELECT 1", "OK"),
        ("CLIENT SETNAME worker", "OK"),
        ("CLIENT SETINFO LIB-NAME test", "OK"),
        ("CLIENT GETNAME", "\"worker\""),
        ("WATCH a b", "OK"),
        ("UNWATCH", "OK"),
        ("WATCH a", "OK"),
        ("MULTI", "OK"),
        ("INCR a", "QUEUED"),
        ("DISCARD", "OK"),
        ("RESET", "RESET"),
        ("QUIT", "OK"),
    ];
    // Each case has the commands that prepare it, their replies, and the commands that get no reply.
    let unanswered: [(&str, &[&str], &str); 12] = [
        ("SELECT 0", &["OK"], "PING"),
        ("SELECT 0", &["OK"], "ECHO e"),
        ("SELECT 0", &["OK"], "AUTH default secret"),
        ("SELECT 0", &["OK"], "HELLO 3"),
        ("SELECT 0", &["OK"], "ROLE"),
        ("SELECT 0", &["OK"], "INFO"),
        ("SELECT 0", &["OK"], "WAIT 0 0"),
        ("SELECT 0", &["OK"], "GET a\r\nMULTI"),
        ("WATCH a", &["OK"], "GET a"),
        ("MULTI; GET a", &["OK", "QUEUED"], "EXEC"),
        ("WATCH a; INCR a; MULTI; INCR a", &["OK", "(integer) 1", "OK", "QUEUED"], "EXEC"),
        // The revision of a write that a quorum has not stored can be discarded.
        ("SELECT 0", &["OK"], "SET b 1\r\nWATCH b"),
    ];
    let mut connections = unanswered.map(|(commands, replies, _)| {
        let mut connection = open(&nodes[0]);
        expect(&mut connection, commands, replies);
        connection
    });

    signal_others(&nodes, 0, Signal::STOP);
    for (connection, (_, _, commands)) in connections.iter_mut().zip(unanswered) {
        connection.send(format!("{commands}\r\n").as_bytes());
    }
    let connection = &mut open(&nodes[0]);
    for (command, reply) in answered {
        expect(connection, command, &[reply]);
    }

    for (connection, (_, _, commands)) in connections.iter_mut().zip(unanswered) {
        assert_eq!(connection.try_read(), None, "{commands}");
    }
}

#[test]
fn only_a_commit_that_is_newer_than_a_request_replaces_its_confirmation() {
    let nodes = start_cluster(SETTINGS);
    let leader = &nodes[0];
    let count = |operation: &str| {
        samples(&ask(leader.address(), "GET /metrics", b""))[&format!(r#"kvd_operations_total{{op="{operation}"}}"#)]
    };

    // Entries still commit on the open connections, but the leader cannot open one for its first confirmation.
    fs::write(leader.data_dir().join("cluster.secret"), "another secret ".repeat(4)).unwrap();
    eventually(|| leader.log().contains("the cluster secrets have changed"));

    // The followers could have stored the SET, and then have elected another leader before the DEL arrives.
    let [writing, deleting] = &mut [(); 2].map(|()| open(leader));
    signal_others(&nodes, 0, Signal::STOP);
    writing.send(b"SET earlier 1\r\n");
    eventually(|| count("set") > 0.0);
    deleting.send(b"DEL missing\r\n");
    eventually(|| count("delete") > 0.0);
    signal_others(&nodes, 0, Signal::CONT);

    assert_eq!(writing.read().to_string(), "OK");
    assert_eq!(deleting.try_read(), None);
}

#[test]
fn a_watch_that_no_quorum_has_confirmed_does_not_reach_the_next_leader() {
    let nodes = start_cluster(SETTINGS);
    // For some seconds after a transfer, a member that loses the leadership moves its connections instead of closing them.
    transfer_to(&nodes, 1);
    transfer_to(&nodes, 0);
    let watching = &mut open(&nodes[0]);
    expect(watching, "SET k 1", &["OK"]);

    // The leader cannot know whether another leader has created the key.
    signal_others(&nodes, 0, Signal::STOP);
    expect(watching, "WATCH missing", &["OK"]);
    assert_eq!(watching.try_read(), None);
}

#[test]
fn a_watch_without_a_later_read_moves_in_a_planned_transfer() {
    let nodes = start_cluster(SETTINGS);
    let many_keys: String = (0..100).map(|number| format!(" key:{number}")).collect();

    for (leader, next) in [(0, 1), (1, 2)] {
        let mut connections = Vec::new();
        for node in [leader, next] {
            let [mut idle, mut large, mut incomplete, mut blocked] = [(); 4].map(|()| open(&nodes[node]));
            expect(&mut idle, "WATCH missing", &["OK"]);
            expect(&mut large, &format!("WATCH{many_keys}"), &["OK"]);
            expect(&mut blocked, "WATCH missing; BLPOP jobs 0", &["OK"]);
            incomplete.send(b"WATCH missing\r\nEC");
            assert_eq!(incomplete.read().to_string(), "OK");
            connections.push([idle, large, incomplete, blocked]);
        }

        transfer_to(&nodes, next);
        expect(&mut open(&nodes[next]), "RPUSH jobs job job", &["(integer) 2"]);
        for mut connections in connections {
            expect(&mut connections[2], "HO e", &["\"e\""]);
            assert_eq!(connections[3].read().to_string(), r#"["jobs", "job"]"#);
            for connection in &mut connections {
                expect(connection, "MULTI; SET k v; EXEC", &["OK", "QUEUED", "[OK]"]);
            }
        }
    }
}

#[test]
fn a_follower_forwards_the_reads_that_precede_a_write() {
    let nodes = start_cluster(&[]);
    let count_gets = || client(&nodes[1]).stats().unwrap().ops.get;
    expect(&mut open(&nodes[0]), "SET k v", &["OK"]);

    for (commands, replies, is_forwarded) in [
        ("GET k; EXPIRE k 1000", &["\"v\"", "(integer) 1"][..], true),
        (
            "PING; GET k; STRLEN k; MULTI; DEL none; EXEC",
            &["PONG", "\"v\"", "(integer) 1", "OK", "QUEUED", "[(integer) 0]"],
            true,
        ),
        ("GET k; EVAL \"return 1\" 0", &["\"v\"", "(integer) 1"], true),
        ("GET k; GET k; PING; UNWATCH", &["\"v\"", "\"v\"", "PONG", "OK"], false),
        ("GET k; GEORADIUS none 0 0 1 km", &["\"v\"", "[]"], false),
    ] {
        // The second round uses the connection to the leader that the first has left.
        let connection = &mut open(&nodes[1]);
        for _ in 0..2 {
            let before = count_gets();
            expect(connection, commands, replies);
            assert_eq!(count_gets() == before, is_forwarded, "{commands}");
        }
    }

    let connection = &mut open(&nodes[1]);
    let before = count_gets();
    expect(connection, "READONLY; GET none; SET other v", &["OK", "(nil)", "OK"]);
    assert!(count_gets() > before, "a local read needs no read index");
}

#[test]
fn a_follower_answers_unwatch_after_a_transaction() {
    let nodes = start_cluster(SETTINGS);
    let connection = &mut open(&nodes[1]);

    // The leader has the watched keys, and must get the UNWATCH.
    expect(connection, "WATCH n", &["OK"]);
    expect(connection, "UNWATCH", &["OK"]);
    expect(&mut open(&nodes[0]), "SET n 1", &["OK"]);
    expect(connection, "MULTI; INCR n; EXEC", &["OK", "QUEUED", "[(integer) 2]"]);
    expect(connection, "GET n", &["\"2\""]);

    signal_others(&nodes, 1, Signal::STOP);
    expect(connection, "UNWATCH", &["OK"]);
}

#[test]
fn an_open_transaction_without_a_token_needs_a_quorum_only_to_begin_and_commit() {
    let nodes = start_cluster(SETTINGS);
    ask(nodes[0].address(), "PUT /v1/keys/n", b"1");
    let transaction = begin(nodes[0].address(), "read-write");

    signal_others(&nodes, 0, Signal::STOP);
    assert_eq!(transaction.ask("GET /v1/keys/n", b"").text(), "1");
    assert_eq!(transaction.ask("POST /v1/incr/n", b"").status, 200);

    signal_others(&nodes, 0, Signal::CONT);
    assert_eq!(transaction.commit().status, 200);
}

/// Returns the number of keys that a node has set, including those that a quorum has not stored yet.
fn count_sets(node: &Server) -> f64 {
    samples(&ask(node.address(), "GET /metrics", b""))[r#"kvd_operations_total{op="set"}"#]
}

#[test]
fn a_partition_runs_the_transactions_of_a_pipeline_without_waiting_for_each() {
    let (nodes, _, leader) = start_partitions(SETTINGS);
    let connection = &mut open(&nodes[leader]);

    for (queued, replies) in [("GET {k}none", "[OK, (nil)]"), ("PUBLISH news m", "[OK, (integer) 0]")] {
        expect(connection, "SET {k}a 0", &["OK"]);
        let before = count_sets(&nodes[leader]);

        signal_others(&nodes, leader, Signal::STOP);
        connection.send(format!("MULTI\r\nSET {{k}}a 1\r\n{queued}\r\nEXEC\r\n").repeat(5).as_bytes());
        eventually(|| count_sets(&nodes[leader]) >= before + 5.0);

        signal_others(&nodes, leader, Signal::CONT);
        for reply in ["OK", "QUEUED", "QUEUED", replies].repeat(5) {
            assert_eq!(connection.read().to_string(), reply);
        }
    }
}

#[test]
fn the_writes_of_a_pipeline_do_not_wait_for_the_messages_between_them() {
    let (nodes, _, leader) = start_partitions(SETTINGS);
    let connection = &mut open(&nodes[leader]);
    expect(connection, "SET {k}a 0", &["OK"]);
    let before = count_sets(&nodes[leader]);

    signal_others(&nodes, leader, Signal::STOP);
    connection.send("SET {k}a 1\r\nPUBLISH news m\r\n".repeat(5).as_bytes());
    eventually(|| count_sets(&nodes[leader]) >= before + 5.0);

    signal_others(&nodes, leader, Signal::CONT);
    for reply in ["OK", "(integer) 0"].repeat(5) {
        assert_eq!(connection.read().to_string(), reply);
    }
}

#[test]
fn a_partition_runs_a_write_without_waiting_for_the_get_before_it() {
    let (nodes, _, leader) = start_partitions(SETTINGS);
    let connection = &mut open(&nodes[leader]);
    expect(connection, "SET {k}a 0", &["OK"]);
    let before = count_sets(&nodes[leader]);

    signal_others(&nodes, leader, Signal::STOP);
    connection.send(&[resp_request(&["GET", "{k}a"]), resp_request(&["SET", "{k}a", "1"])].concat());
    eventually(|| count_sets(&nodes[leader]) > before);

    signal_others(&nodes, leader, Signal::CONT);
    assert_eq!([connection.read().to_string(), connection.read().to_string()], ["\"0\"", "OK"]);
}
