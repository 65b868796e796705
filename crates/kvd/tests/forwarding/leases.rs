//! Tests of reads under a lease, through both protocols. `kvd-cluster` tests the rules of the leases.

use kvd_testkit::{Nodes, RespConnection, RespReply, Server};
use rustix::process::Signal;

use super::{start_cluster, transfer_to};
use crate::resp::deployments::{eventually, expect, open};
use crate::rest::metrics::samples;
use crate::rest::support::{Session, ask, json};
use crate::secure::clusters::token;

const LEASE: &[&str] = &["--set", "cluster.reads=lease"];

/// Returns whether a lease covers all reads that `read` makes at this member, of which there must be at least one.
fn is_leased(member: &Server, read: impl FnOnce()) -> bool {
    let count = || {
        let samples = samples(&ask(member.address(), "GET /metrics", b""));
        ["true", "false"].map(|covered| samples[&format!(r#"kvd_lease_reads_total{{covered="{covered}"}}"#)])
    };

    let [covered, other] = count();
    read();
    let after = count();
    after[0] > covered && after[1] == other
}

/// Returns a connection to each member, once that member holds a lease.
fn open_leased(nodes: &Nodes) -> Vec<RespConnection> {
    let open_leased = |node| {
        let mut connection = open(node);
        eventually(|| is_leased(node, || drop(connection.run_line("GET none"))));
        connection
    };
    nodes.iter().map(open_leased).collect()
}

fn integer(reply: RespReply) -> i64 {
    let RespReply::Integer(number) = reply else { panic!("expected an integer, found {reply}") };
    number
}

#[test]
fn every_member_serves_the_reads_of_named_keys_under_a_lease_even_after_a_write() {
    let nodes = start_cluster(LEASE);
    let writes = "SET k v; SET e v EX 1800; HSET h f v; HEXPIRE h 1800 FIELDS 1 f; XADD s 1-1 f v";
    expect(&mut open(&nodes[0]), writes, &["OK", "OK", "(integer) 1", "[(integer) 1]", "\"1-1\""]);

    for node in nodes.iter() {
        let connection = &mut open(node);
        expect(connection, "SET own 1", &["OK"]);
        for (command, reply) in [
            ("GET own", "\"1\""),
            ("GET e", "\"v\""),
            ("GET none", "(nil)"),
            ("MGET k e", r#"["v", "v"]"#),
            ("EXISTS k none", "(integer) 1"),
            ("TTL k", "(integer) -1"),
            ("HGETALL h", r#"["f", "v"]"#),
            ("XLEN s", "(integer) 1"),
        ] {
            eventually(|| is_leased(node, || assert_eq!(connection.run_line(command), reply)));
        }

        for (head, body) in [
            ("GET /v1/keys/k", ""),
            ("GET /v1/keys/e", ""),
            ("GET /v1/keys/k?read=lease", ""),
            ("GET /v1/members/h", ""),
            ("POST /v1/mget", r#"{"keys":["k","e"]}"#),
        ] {
            eventually(|| is_leased(node, || assert_eq!(ask(node.address(), head, body.as_bytes()).status, 200)));
        }
    }
}

#[test]
fn one_request_can_ask_for_a_lease_in_a_linearizable_cluster() {
    let nodes = start_cluster(&[]);
    let follower = &nodes[1];
    let read = |head| assert_eq!(ask(follower.address(), head, b"").status, 404);

    eventually(|| is_leased(follower, || read("GET /v1/keys/k?read=lease")));
    assert!(!is_leased(follower, || read("GET /v1/keys/k")));
    assert!(!is_leased(follower, || expect(&mut open(follower), "GET k", &["(nil)"])));
}

#[test]
fn a_connection_that_chooses_linearizable_reads_uses_no_lease_on_any_member() {
    let nodes = start_cluster(LEASE);
    open_leased(&nodes);
    let connection = &mut open(&nodes[1]);
    expect(connection, "READWRITE; SET k v", &["OK", "OK"]);

    assert!(!is_leased(&nodes[1], || expect(connection, "GET k", &["\"v\""])));
    assert!(!is_leased(&nodes[0], || expect(connection, "DBSIZE", &["(integer) 1"])));
    expect(connection, "RESET", &["RESET"]);
    eventually(|| is_leased(&nodes[1], || expect(connection, "GET k", &["\"v\""])));
}

#[test]
fn every_member_sees_each_acknowledged_write_at_once_across_transfers() {
    let nodes = start_cluster(LEASE);
    let mut connections = open_leased(&nodes);
    let mut sessions: Vec<_> = nodes.iter().map(|node| Session::open(node.address())).collect();

    for round in 1..=240_usize {
        if round % 80 == 0 {
            transfer_to(&nodes, round / 80 % 3);
        }

        // A flush has no list of keys.
        let is_flush = round % 10 == 0;
        let write = if is_flush { "FLUSHALL".to_owned() } else { format!("SET k {round}") };
        assert_eq!(connections[round % 3].run_line(&write), "OK");

        let expected = (!is_flush).then(|| round.to_string());
        let reader = round / 3 % 3;
        let found = match round / 9 % 4 {
            0 => connections[reader].run_line("GET k").strip_prefix('"').map(|value| value.replace('"', "")),
            1 => connections[reader].run_line("MGET k").strip_prefix("[\"").map(|value| value.replace("\"]", "")),
            2 => Some(sessions[reader].ask("GET /v1/keys/k", b""))
                .filter(|found| found.status != 404)
                .map(|found| found.text().to_owned()),
            _ => json(&sessions[reader].ask("POST /v1/mget", br#"{"keys":["k"]}"#))["items"][0]["value"]
                .as_str()
                .map(str::to_owned),
        };
        assert_eq!(found, expected, "round {round}");
    }
}

#[test]
fn a_follower_reports_no_longer_ttl_than_the_leader_and_no_expired_key_or_field() {
    let nodes = start_cluster(LEASE);
    let [leader, follower, _] = &mut open_leased(&nodes)[..] else { panic!("expected three members") };
    let writes = "SET long v EX 1800; SET short v PX 1500; HSET h f v; HPEXPIRE h 2000 FIELDS 1 f";
    expect(leader, writes, &["OK", "OK", "(integer) 1", "[(integer) 1]"]);

    let mut is_over = false;
    while !is_over {
        let ttl_ms = integer(leader.command(&["PTTL", "long"]));
        assert!(integer(follower.command(&["PTTL", "long"])) <= ttl_ms);

        for read in ["GET short", "HGET h f"] {
            is_over = leader.run_line(read) == "(nil)";
            let is_absent = follower.run_line(read) == "(nil)";
            assert!(is_absent || !is_over, "{read}");
            assert!(!is_absent || leader.run_line(read) == "(nil)", "{read}");
        }
    }
}

#[test]
fn a_revoked_token_fails_at_once_on_every_member() {
    let nodes = start_cluster(LEASE);
    let mut connections = open_leased(&nodes);
    token(&nodes[0], &["create", "ops", "--admin"]);
    let secret = token(&nodes[0], &["create", "app", "--read"]);
    for connection in &mut connections {
        expect(connection, &format!("AUTH {secret}; GET k"), &["OK", "(nil)"]);
    }

    token(&nodes[0], &["revoke", "app"]);
    for (node, connection) in nodes.iter().zip(&mut connections) {
        assert_eq!(ask(node.address(), &format!("GET /v1/keys/k\nAuthorization: Bearer {secret}\n"), b"").status, 401);
        connection.send(&kvd_testkit::resp_request(&["GET", "k"]));
        assert!(connection.try_read().is_none_or(|reply| reply.to_string().contains("NOAUTH")));
    }
}

#[test]
fn writes_continue_without_a_paused_holder_which_then_reads_nothing_stale() {
    let nodes = start_cluster(LEASE);
    let [leader, holder, _] = &mut open_leased(&nodes)[..] else { panic!("expected three members") };
    expect(leader, "SET k old", &["OK"]);
    eventually(|| is_leased(&nodes[1], || assert_eq!(holder.run_line("GET k"), "\"old\"")));

    nodes[1].signal(Signal::STOP);
    expect(leader, "SET k new", &["OK"]);
    holder.send(&kvd_testkit::resp_request(&["GET", "k"]));
    nodes[1].signal(Signal::CONT);

    assert_eq!(holder.read().to_string(), "\"new\"");
    let metrics = samples(&ask(nodes[0].address(), "GET /metrics", b""));
    assert_eq!(metrics.keys().filter(|series| series.starts_with("kvd_lease_wait_seconds_total{holder=")).count(), 2);
}

#[test]
fn a_follower_answers_echo_without_the_leader_even_after_a_write() {
    let nodes = start_cluster(&["--set", "cluster.election_timeout=5s"]);
    let connection = &mut open(&nodes[1]);
    expect(connection, "SET k v", &["OK"]);
    expect(connection, "GET k", &["\"v\""]);

    nodes[0].signal(Signal::STOP);
    expect(connection, "ECHO hello", &["\"hello\""]);
    nodes[0].signal(Signal::CONT);
}
