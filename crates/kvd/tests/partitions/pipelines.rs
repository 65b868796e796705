//! Tests that the transactions and messages of a pipeline, which travel in batches, behave as on a standalone server.
//!
//! With 4 partitions, key `b` is in partition 0, `c` in 1, `d` in 2 and `a` in 3.

use std::{iter, thread};

use kvd_testkit::{Nodes, RespConnection, Server};

use super::resp::open;

/// Pipelines that start with empty databases. `@` stands for the digest of a script that only the client's node has cached.
const PIPELINES: [&str; 12] = [
    "MULTI; INCR a; INCR a; EXEC; GET a; MULTI; INCR b; EXEC; INCR a; MULTI; GET a; EXEC; MULTI; INCR b; EXEC; GET b",
    // These transactions span partitions, have no command, or have a command that the node answers.
    "INCR a; MULTI; INCR a; INCR b; EXEC; MULTI; EXEC; INCR b; MULTI; INCR b; ECHO e; EXEC; MULTI; INCR b; EXEC",
    "INCR a; MULTI; INCR a; SELECT 1; INCR a; EXEC; MULTI; INCR a; EXEC; SELECT 0; MULTI; INCR a; EXEC",
    "INCR a; MULTI; INCR a; DISCARD; INCR a; EXEC; MULTI; MULTI; INCR a; EXEC",
    "INCR a; MULTI; INCR a; NOSUCH; INCR a; EXEC; INCR a; MULTI; GET; EXEC; MULTI; INCR a; EXEC",
    "SET a v; MULTI; LPUSH a x; SET {a}2 v; EXEC; MULTI; SET a v EX never; APPEND a w; EXEC; GET a",
    "WATCH a; INCR a; MULTI; INCR a; EXEC; MULTI; INCR a; EXEC; WATCH a; MULTI; INCR a; EXEC; MULTI; INCR a; EXEC",
    "WATCH b; INCR b; MULTI; INCR a; EXEC; GET a",
    "RPUSH c x; MULTI; BLPOP c 0; BLPOP c 0; EXEC; MULTI; HSET d f v; HGETALL d; EXEC",
    "MULTI; INCR a; EVAL \"return 1\" 1 a; EXEC; MULTI; INCR a; EVALSHA @ 1 a; EXEC; MULTI; INCR a; EXEC; EVALSHA @ 1 a",
    "INCR a; CLIENT REPLY SKIP; MULTI; INCR a; EXEC; CLIENT REPLY OFF; MULTI; INCR a; EXEC; MULTI; INCR a; EXEC; CLIENT REPLY ON",
    "WATCH a; INCR a; MULTI; INCR a; EXEC; MULTI; HSET b f v; HGETALL b; EXEC; GET a",
];

/// Sends inline commands in one write, and returns all their replies.
fn run(connection: &mut RespConnection, commands: &str) -> Vec<String> {
    connection.send(format!("{}\r\nECHO end\r\n", commands.replace("; ", "\r\n")).as_bytes());
    let replies = iter::repeat_with(|| connection.read().to_string());
    replies.take_while(|reply| reply != "\"end\"").collect()
}

#[test]
fn pipelined_transactions_get_the_replies_of_a_standalone_server() {
    let nodes = Nodes::start(4, 3);
    let standalone = Server::start();

    for (index, node) in nodes.iter().enumerate() {
        for pipeline in PIPELINES {
            let [actual, expected] = [node, &standalone].map(|server| {
                let connection = &mut open(server);
                connection.run_line(&format!("HELLO {}", 2 + index % 2));
                run(connection, "FLUSHALL; SCRIPT FLUSH");
                let digest = connection.run_line("SCRIPT LOAD \"return redis.call('incr', KEYS[1])\"");
                run(connection, &pipeline.replace('@', digest.trim_matches('"')))
            });
            assert_eq!(actual, expected, "{pipeline}");
        }
    }
}

#[test]
fn a_batch_that_stops_for_large_replies_runs_each_transaction_once() {
    let nodes = Nodes::start(4, 3);
    let value = "v".repeat(300_000);

    for node in nodes.iter() {
        let connection = &mut open(node);
        for key in ["a", "b"] {
            connection.command(&["SET", &format!("{{{key}}}large"), &value]);
            connection.command(&["DEL", key]);
        }

        let round = "MULTI; INCR a; GET {a}large; EXEC; INCR a; MULTI; GET {b}large; EXEC; INCR b";
        let replies = run(connection, &[round; 12].join("; "));
        let replies = Vec::from_iter(replies.iter().map(|reply| reply.replace(&value, "large")));
        assert_eq!(replies.len(), 12 * 9);
        for (number, replies) in (1..).zip(replies.chunks(9)) {
            let expected = format!(
                "OK QUEUED QUEUED [(integer) {}, \"large\"] (integer) {} OK QUEUED [\"large\"] (integer) {number}",
                2 * number - 1,
                2 * number
            );
            assert_eq!(replies.join(" "), expected);
        }
    }
}

#[test]
fn the_messages_of_pipelined_transactions_keep_their_order() {
    let nodes = Nodes::start(4, 3);
    let subscriber = &mut open(&nodes[0]);
    subscriber.run_line("SUBSCRIBE news");

    for node in nodes.iter() {
        let keys = ["a", "a", "a", "b", "c", "c", "d", "a"];
        let transaction = |(number, key)| format!("MULTI; SET {key} v; PUBLISH news {number}; PUBLISH other m; EXEC");
        let transactions = Vec::from_iter(keys.iter().enumerate().map(transaction)).join("; ");

        let replies = run(&mut open(node), &format!("{transactions}; PUBLISH news 8; PUBLISH news 9"));
        let mut expected = ["OK", "QUEUED", "QUEUED", "QUEUED", "[OK, (integer) 1, (integer) 0]"].repeat(keys.len());
        expected.extend(["(integer) 1"; 2]);
        assert_eq!(replies, expected);

        for number in 0..10 {
            assert_eq!(subscriber.read().to_string(), format!(r#"["message", "news", "{number}"]"#));
        }
    }
}

#[test]
fn a_message_follows_the_earlier_writes_and_messages_of_its_pipeline() {
    let nodes = Nodes::start(4, 3);
    let subscriber = &mut open(&nodes[0]);
    subscriber.run_line("SUBSCRIBE news");
    let reader = &mut open(&nodes[0]);
    let script = r#"EVAL "return redis.call('publish', 'news', ARGV[1])" 1 c"#;

    // Large replies stop a partition's batch before its later writes.
    for (node, value_bytes) in nodes.iter().flat_map(|node| [(node, 1), (node, 600_000)]) {
        let connection = &mut open(node);
        connection.command(&["MSET", "{a}large", &"v".repeat(value_bytes), "a", "0", "b", "0"]);
        let round = |number| {
            let publish = if number % 7 == 0 { script } else { "PUBLISH news" };
            format!("GET {{a}}large; INCR a; INCR b; {publish} {number}")
        };
        let pipeline = Vec::from_iter((1..=20).map(round)).join("; ");

        thread::scope(|scope| {
            scope.spawn(|| assert_eq!(run(connection, &pipeline).len(), 20 * 4));
            for number in 1..=20 {
                assert_eq!(subscriber.read().to_string(), format!(r#"["message", "news", "{number}"]"#));
                // A script runs concurrently with the requests for other partitions.
                for key in if number % 7 == 0 { &[][..] } else { &["a", "b"] } {
                    let value: u32 = reader.run_line(&format!("GET {key}")).trim_matches('"').parse().unwrap();
                    assert!(value >= number, "message {number} has overtaken a write of {key}");
                }
            }
        });
    }
}
