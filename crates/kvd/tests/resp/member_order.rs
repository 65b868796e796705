//! Tests that a collection which has grown beyond the packed form and has shrunk again lists its members in one order, on all
//! members of a cluster and after a restart.

use kvd_testkit::{Nodes, RespConnection, RespReply, Server};

use super::deployments::{eventually, open};
use crate::rest::support::{ask, json};

/// The commands that add a member, remove a member and scan a collection. `#` stands for the member's number.
const KINDS: [[&str; 3]; 3] = [
    ["HSET @ m# #", "HDEL @ m#", "HSCAN @ 0"],
    ["SADD @ m#", "SREM @ m#", "SSCAN @ 0"],
    ["ZADD @ # m#", "ZREM @ m#", "ZSCAN @ 0"],
];

/// The ways in which a shrunken collection gets from the key `@` to the key `@2`. Without one, it stays in `@`.
const COPIES: [&str; 6] = ["", "RENAME @ @2", "COPY @ @2", "MOVE", "RESTORE", "ROLLBACK"];

/// A collection whose order is compared.
struct Subject {
    key: String,
    add: &'static str,
    scan: &'static str,
}

fn run(client: &mut RespConnection, template: &str, key: &str) -> String {
    let reply = client.run_line(&template.replace('@', key));
    assert!(!reply.starts_with("(error)"), "{template}: {reply}");
    reply
}

/// Runs a command for each number, in one transaction.
fn run_for_each(client: &mut RespConnection, template: &str, key: &str, numbers: impl Iterator<Item = usize>) {
    run(client, "MULTI", key);
    for number in numbers {
        run(client, &template.replace('#', &number.to_string()), key);
    }
    run(client, "EXEC", key);
}

/// Copies the collection in `key`, and returns the key of the copy.
fn copy(server: &Server, client: &mut RespConnection, way: &str, key: &str) -> String {
    match way {
        "" => {}
        "MOVE" => {
            for line in ["MOVE @ 1", "SELECT 1", "MOVE @ 0", "SELECT 0"] {
                run(client, line, key);
            }
        }
        "RESTORE" => {
            let RespReply::Bulk(payload) = client.command(&["DUMP", key]) else { panic!("expected a payload") };
            let request: [&[u8]; 5] = [b"RESTORE", key.as_bytes(), b"0", &payload, b"REPLACE"];
            assert_eq!(client.command(&request).to_string(), "OK");
        }
        "ROLLBACK" => {
            // The read makes a follower apply the earlier writes.
            run(client, "TYPE @", key);
            let revision = json(&ask(server.address(), "GET /v1/stats", b""))["revision"].clone();
            run(client, "DEL @", key);

            let head = format!("POST /v1/rollback/{key}\nContent-Type: application/json\n");
            let response = ask(server.address(), &head, format!(r#"{{"to_revision":{revision}}}"#).as_bytes());
            assert!(response.status < 300, "{}", response.text());
        }
        command => {
            run(client, command, key);
            return format!("{key}2");
        }
    }
    key.to_owned()
}

/// Creates a shrunken collection of each kind, and copies it in each way.
fn create(server: &Server) -> Vec<Subject> {
    let client = &mut open(server);
    assert_eq!(client.run_line("SADD first m"), "(integer) 1");

    let mut subjects = Vec::new();
    for [add, remove, scan] in KINDS {
        for way in COPIES {
            let key = format!("k{}x", subjects.len());
            run_for_each(client, add, &key, 0..200);
            run_for_each(client, remove, &key, 5..200);
            subjects.push(Subject { key: copy(server, client, way, &key), add, scan });
        }
    }
    subjects
}

/// Adds five members to each collection, starting with the number `first`.
fn grow(server: &Server, subjects: &[Subject], first: usize) {
    let client = &mut open(server);
    for Subject { key, add, .. } in subjects {
        run_for_each(client, add, key, first..first + 5);
    }
}

fn orders(server: &Server, subjects: &[Subject]) -> Vec<String> {
    let client = &mut open(server);
    // A member that has just started may not know a leader yet.
    eventually(|| client.run_line("SCARD first") == "(integer) 1");
    subjects.iter().map(|Subject { key, scan, .. }| run(client, &format!("{scan} COUNT 100"), key)).collect()
}

#[track_caller]
fn assert_orders(server: &Server, subjects: &[Subject], expected: &[String]) {
    for (index, (found, expected)) in orders(server, subjects).iter().zip(expected).enumerate() {
        assert_eq!(found, expected, "after `{}`", COPIES[index % COPIES.len()]);
    }
}

fn take_snapshot(server: &Server) {
    let response = ask(server.address(), "POST /v1/admin/snapshot?wait=true", b"");
    assert!(response.status < 300, "{}", response.text());
}

#[test]
fn a_restart_keeps_the_order_of_members() {
    for has_snapshot in [false, true] {
        let mut server = Server::start_with(&["--history", "2", "--fsync", "always"]);
        let subjects = create(&server);
        if has_snapshot {
            take_snapshot(&server);
        }
        grow(&server, &subjects, 200);
        let expected = orders(&server, &subjects);

        server.kill();
        server.restart();
        assert_orders(&server, &subjects, &expected);
    }
}

#[test]
fn all_members_of_a_cluster_have_one_order_of_members() {
    let mut nodes = Nodes::unpartitioned_with(3, &["--history", "2"]);
    let subjects = create(&nodes[0]);
    grow(&nodes[0], &subjects, 200);
    let expected = orders(&nodes[0], &subjects);
    assert_orders(&nodes[1], &subjects, &expected);
    assert_orders(&nodes[2], &subjects, &expected);

    // A member that catches up loads the leader's snapshot in the same way as its own.
    take_snapshot(&nodes[2]);
    nodes[2].stop();
    nodes[2].restart();
    assert_orders(&nodes[2], &subjects, &expected);

    grow(&nodes[0], &subjects, 300);
    assert_orders(&nodes[2], &subjects, &orders(&nodes[0], &subjects));
}
