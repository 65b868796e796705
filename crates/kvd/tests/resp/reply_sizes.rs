//! Tests that the limit on a reply counts only the parts of values that the client receives.

use kvd_testkit::{Nodes, RespConnection, Server};

use super::deployments::{eventually, expect, open};

/// This many copies of a value of 1 MiB exceed the limit on a reply.
const COPIES: usize = 150;

/// Runs the commands in a transaction, and returns the reply to EXEC.
fn exec(client: &mut RespConnection, commands: &[&str]) -> String {
    expect(client, "MULTI", &["OK"]);
    expect(client, &commands.join("; "), &vec!["QUEUED"; commands.len()]);
    client.run_line("EXEC")
}

fn check_reply_sizes(server: &Server) {
    let client = &mut open(server);
    eventually(|| client.run_line("SADD ready 1").starts_with("(integer)"));
    client.command(&["SET", "large", &"v".repeat(1 << 20)]);

    let append = format!("APPEND log {}", "v".repeat(100));
    let lengths = Vec::from_iter((1..=2_000).map(|count| format!("(integer) {}", 100 * count)));
    assert_eq!(exec(client, &vec![&*append; 2_000]), format!("[{}]", lengths.join(", ")));

    let cases = [
        ("PING", "PONG"),
        ("STRLEN large", "(integer) 1048576"),
        ("EXISTS large large", "(integer) 2"),
        ("TOUCH large large", "(integer) 2"),
        ("SETRANGE large x x", "(error) ERR value is not an integer or out of range"),
        ("ECHO x", "\"x\""),
        ("TTL large", "(integer) -1"),
        ("TYPE large", "string"),
        ("GETRANGE large 1 2", "\"vv\""),
        ("SETRANGE large 1 v", "(integer) 1048576"),
        ("GETBIT large 1", "(integer) 1"),
        ("OBJECT ENCODING large", "\"raw\""),
    ];
    // The keys of the second transaction are in several partitions.
    for last in [("GETDEL {large}missing", "(nil)"), ("DEL a b c d e f", "(integer) 0")] {
        let (commands, replies): (Vec<_>, Vec<_>) = cases.repeat(COPIES).into_iter().chain([last, cases[0]]).unzip();
        assert_eq!(exec(client, &commands), format!("[{}]", replies.join(", ")));
    }

    for count in [COPIES, 1_000] {
        let script = format!("EVAL \"return redis.call('exists', unpack(KEYS))\" {count}");
        for command in ["EXISTS", "TOUCH", &script] {
            let reply = client.run_line(&format!("{command}{}", " large".repeat(count)));
            assert_eq!(reply, format!("(integer) {count}"), "{command}");
        }
    }

    let reply = exec(client, &["GETRANGE large 0 -1"; COPIES]);
    assert!(reply.starts_with("(error) ") && reply.contains("batch_bytes_max"), "{reply:.200}");
}

#[test]
fn unreturned_values_do_not_count_on_a_standalone_server() {
    check_reply_sizes(&Server::start());
}

#[test]
fn unreturned_values_do_not_count_with_partitions() {
    let nodes = Nodes::start(2, 3);
    check_reply_sizes(&nodes[0]);
}

#[test]
fn partial_writes_change_neither_earlier_replies_nor_undone_values() {
    let server = Server::start();
    let client = &mut open(&server);
    let value = "v".repeat(20_000);
    let set = format!("SET k {value}");
    let failing = r#"EVAL "redis.call('setrange', 'k', 0, 'x') redis.call('append', 'k', 'x') error('no')" 0"#;

    for middle in ["PING", failing] {
        let reply = exec(client, &[&set, "APPEND k a", "GET k", "SETRANGE k 0 b", "APPEND k c", middle, "APPEND k d"]);

        assert!(reply.contains(&format!("\"{value}a\"")) && reply.ends_with("(integer) 20003]"), "{middle}");
        expect(client, "GETRANGE k 0 1; GETRANGE k -4 -1", &["\"bv\"", "\"vacd\""]);
    }
}
