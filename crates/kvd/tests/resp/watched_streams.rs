//! Tests which changes of a stream abort a transaction that watches it, in all three modes.

use kvd_testkit::{Nodes, RespConnection, RespReply, Server, resp_request};

use super::deployments::{expect, open};

const SETUP: &str = "DEL {t}s {t}other; XADD {t}s 1 f v; XADD {t}s 2 f v; XGROUP CREATE {t}s g 0; \
    XREADGROUP GROUP g c COUNT 1 STREAMS {t}s >";

/// Commands that do not abort the transaction in Valkey 9.1.
const NO_CHANGES: &[&str] = &[
    "XREADGROUP GROUP g c STREAMS {t}s >; XACK {t}s g 2",
    "XREADGROUP GROUP g new STREAMS {t}s >",
    "XREADGROUP GROUP g c STREAMS {t}s 0",
    "XACK {t}s g 1",
    "XCLAIM {t}s g d 0 1",
    "XAUTOCLAIM {t}s g d 0 0",
    "XGROUP CREATE {t}s h 0",
    "XGROUP SETID {t}s g 0",
    "XGROUP DESTROY {t}s g",
    "XGROUP CREATECONSUMER {t}s g d",
    "XGROUP DELCONSUMER {t}s g c",
    "XSETID {t}s 5",
    "MULTI; XDEL {t}s 7; XTRIM {t}s MAXLEN 9; XACK {t}s g 1; EXEC",
    "EVAL redis.call('xack',KEYS[1],'g',1) 1 {t}s",
];

const CHANGES: &[&str] = &[
    "XADD {t}s 3 f v",
    "XADD {t}s 3 f v; XACK {t}s g 1",
    "XADD {t}s 3 f v; XDEL {t}s 3; XSETID {t}s 3",
    "XDEL {t}s 1",
    "XTRIM {t}s MAXLEN 1",
    "EXPIRE {t}s 1000",
    "DEL {t}s",
    "SET {t}s v",
    "DEL {t}s; XADD {t}s 1 f w; XADD {t}s 2 f v",
    "XADD {t}other 1 f w; XADD {t}other 2 f v; RENAME {t}other {t}s",
];

/// Sends commands in one pipeline, and checks that none of them fails.
#[track_caller]
fn run_all(client: &mut RespConnection, commands: &str) {
    let requests = commands.split("; ").flat_map(|command| resp_request(&Vec::from_iter(command.split(' '))));
    client.send(&Vec::from_iter(requests));

    for command in commands.split("; ") {
        let reply = client.read().to_string();
        assert!(!reply.contains("(error)"), "{command}: {reply}");
    }
}

/// Runs a transaction with one command, and returns whether it has committed.
fn commits(client: &mut RespConnection, command: &str) -> bool {
    run_all(client, &format!("MULTI; {command}"));
    match client.command(&["EXEC"]) {
        RespReply::Array(_) => true,
        RespReply::Null => false,
        other => panic!("{other}"),
    }
}

fn check_changes(server: &Server) {
    let producer = &mut open(server);
    let other = &mut open(server);

    for append in ["XADD {t}s 9 f v", "EVAL redis.pcall('xadd',KEYS[1],9,'f','v') 1 {t}s"] {
        for (cases, is_change) in [(NO_CHANGES, false), (CHANGES, true)] {
            for commands in cases {
                run_all(other, SETUP);
                run_all(producer, "WATCH {t}s");
                run_all(other, commands);
                assert_eq!(commits(producer, append), !is_change, "{commands}, and then {append}");
            }
        }
    }

    run_all(other, "DEL {t}s");
    run_all(producer, "WATCH {t}s");
    run_all(other, "XGROUP CREATE {t}s g 0 MKSTREAM");
    assert!(!commits(producer, "XADD {t}s 9 f v"), "the stream has been created");
}

fn check_consumer_keeps_its_progress(server: &Server) {
    let producer = &mut open(server);
    let consumer = &mut open(server);
    run_all(consumer, SETUP);
    run_all(consumer, "EXPIRE {t}s 1000");

    run_all(producer, "WATCH {t}s");
    run_all(consumer, "XREADGROUP GROUP g c STREAMS {t}s >; XACK {t}s g 1");
    assert!(commits(producer, "XADD {t}s 3 f v"));

    expect(consumer, "XPENDING {t}s g", &[r#"[(integer) 1, "2-0", "2-0", [["c", "1"]]]"#]);
    expect(consumer, "XREADGROUP GROUP g c STREAMS {t}s >", &[r#"[["{t}s", [["3-0", ["f", "v"]]]]]"#]);
}

fn check(servers: &[Server]) {
    for server in servers {
        check_changes(server);
        check_consumer_keeps_its_progress(server);
    }
}

#[test]
fn consumers_do_not_abort_a_transaction_on_a_standalone_server() {
    check(&[Server::start()]);
}

#[test]
fn consumers_do_not_abort_a_transaction_in_a_cluster() {
    check(&Nodes::unpartitioned(2)[1..]);
}

#[test]
fn consumers_do_not_abort_a_transaction_with_partitions() {
    check(&Nodes::start(2, 2));
}

#[test]
fn a_transaction_across_partitions_detects_a_new_entry() {
    let nodes = Nodes::start(2, 2);
    let client = &mut open(&nodes[0]);
    let several_partitions = "MSET a 1 b 1 c 1 d 1";
    run_all(client, "XGROUP CREATE s g 0 MKSTREAM; WATCH s");
    assert!(commits(client, several_partitions));

    run_all(client, "WATCH s; XADD s 1 f v");
    assert!(!commits(client, several_partitions));
}
