//! Tests that a follower serves a connection's reads again after the leader has served its other requests.

use std::collections::VecDeque;

use kvd_testkit::{RespConnection, RespReply, Server};

use super::{start_cluster, transfer_to};
use crate::resp::deployments::{eventually, expect, open};
use crate::rest::support::client;

/// Returns whether `server` serves a GET of the connection itself.
fn serves_get(server: &Server, connection: &mut RespConnection) -> bool {
    let count_gets = || client(server).stats().unwrap().ops.get;
    let before = count_gets();
    connection.run_line("GET probe");
    count_gets() > before
}

#[test]
fn a_follower_serves_reads_unless_the_connection_needs_the_leader() {
    let nodes = start_cluster(&[]);
    let connection = &mut open(&nodes[1]);
    let large = "v".repeat(1 << 20);

    for (commands, replies, is_returned) in [
        ("SET a 1", &["OK"][..], true),
        ("EVAL \"return redis.call('incr', 'a')\" 0", &["(integer) 2"], true),
        ("INCR a; GET a; INCR a", &["(integer) 3", "\"3\"", "(integer) 4"], true),
        ("WATCH a", &["OK"], false),
        ("MULTI; INCR a; EXEC", &["OK", "QUEUED", "[(integer) 5]"], true),
        ("RPUSH list job; BLPOP list 0", &["(integer) 1", r#"["list", "job"]"#], true),
        ("CLIENT TRACKING ON", &["OK"], false),
        ("CLIENT TRACKING OFF", &["OK"], true),
        ("READONLY", &["OK"], false),
        ("READWRITE", &["OK"], true),
    ] {
        expect(connection, commands, replies);
        assert_eq!(serves_get(&nodes[1], connection), is_returned, "{commands}");
    }

    assert_eq!(connection.command(&["SET", "large", &large]).to_string(), "OK");
    assert!(serves_get(&nodes[1], connection));
    expect(connection, "STRLEN large", &["(integer) 1048576"]);
}

#[test]
fn a_connection_reads_its_writes_with_local_reads() {
    let nodes = start_cluster(&["--set", "cluster.reads=local"]);
    let connection = &mut open(&nodes[1]);
    let other = &mut open(&nodes[0]);

    for round in 1..=200 {
        expect(connection, "INCR own", &[&format!("(integer) {round}")]);
        expect(connection, "GET own", &[&format!("\"{round}\"")]);

        // After its first write, the connection also sees the acknowledged writes of other clients.
        expect(other, "INCR other", &[&format!("(integer) {round}")]);
        expect(connection, "GET other", &[&format!("\"{round}\"")]);
    }
    assert!(serves_get(&nodes[1], connection));
}

#[test]
fn requests_keep_their_order_when_the_client_does_not_wait() {
    let nodes = start_cluster(&[]);
    let connection = &mut open(&nodes[1]);
    let mut expected = VecDeque::new();
    let mut value = 0;

    // The number of requests in flight keeps changing, so that they meet the leader's notices at different times.
    for number in 0_usize..1_000 {
        if number % 7 == 0 || number % 11 == 0 {
            value += 1;
            connection.send(b"INCR n\r\n");
            expected.push_back(format!("(integer) {value}"));
        } else {
            connection.send(b"GET n\r\n");
            expected.push_back(format!("\"{value}\""));
        }
        while expected.len() > (999 - number) / 13 % 5 {
            assert_eq!(Some(connection.read().to_string()), expected.pop_front());
        }
    }
}

#[test]
fn settings_apply_on_both_members() {
    let nodes = start_cluster(&[]);
    let connection = &mut open(&nodes[1]);
    expect(connection, "CLIENT SETNAME first; SELECT 1; SET k one", &["OK", "OK", "OK"]);
    let id = connection.run_line("CLIENT ID");

    expect(connection, "SELECT 2", &["OK"]);
    expect(connection, "GET k", &["(nil)"]);
    expect(connection, "SET k two; MULTI; SELECT 1; EXEC", &["OK", "OK", "QUEUED", "[OK]"]);
    expect(connection, "GET k", &["\"one\""]);

    // A follower writes the replies to reads, so it must know the protocol.
    expect(connection, "HSET h f v", &["(integer) 1"]);
    assert!(matches!(connection.command(&["HGETALL", "h"]), RespReply::Array(_)));
    connection.run_line("HELLO 3");
    assert!(matches!(connection.command(&["HGETALL", "h"]), RespReply::Map(_)));
    expect(connection, "CLIENT GETNAME; CLIENT ID", &["\"first\"", &id]);

    expect(connection, "RESET", &["RESET"]);
    expect(connection, "GET k", &["(nil)"]);
    assert!(serves_get(&nodes[1], connection));
}

#[test]
fn the_leader_can_close_a_connection_that_only_reads_now() {
    let nodes = start_cluster(&[]);
    let connection = &mut open(&nodes[1]);
    let RespReply::Integer(id) = connection.command(&["CLIENT", "ID"]) else { panic!("expected an ID") };
    assert!(serves_get(&nodes[1], connection));

    expect(&mut open(&nodes[2]), &format!("CLIENT KILL ID {id}"), &["(integer) 1"]);
    assert_eq!(connection.try_read(), None);
}

#[test]
fn a_connection_that_has_written_survives_transfers_and_the_failure_of_the_leader() {
    let mut nodes = start_cluster(&[]);
    let connection = &mut open(&nodes[1]);
    expect(connection, "SELECT 1; SET n 0", &["OK", "OK"]);

    for (round, next) in [2, 1, 0].into_iter().enumerate() {
        transfer_to(&nodes, next);
        expect(connection, "GET n; INCR n", &[&format!("\"{round}\""), &format!("(integer) {}", round + 1)]);
    }

    nodes[0].kill();
    eventually(|| client(&nodes[1]).set("elected", "1").is_ok());
    expect(connection, "GET n; INCR n", &["\"3\"", "(integer) 4"]);
}
