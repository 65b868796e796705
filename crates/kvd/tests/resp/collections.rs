//! Tests what the server adds to the commands on collections: long commands in pipelines, lanes, notifications and SORT's
//! patterns.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kvd_testkit::{Nodes, RespConnection, RespReply, Server};

use super::deployments::{eventually, expect, open};

/// More members than a command may visit on a worker thread.
const MEMBERS: usize = 5_000;

fn push_many(client: &mut RespConnection, key: &str, element: &str) {
    let request: Vec<_> = ["RPUSH", key].into_iter().chain([element; MEMBERS]).collect();
    std::assert_matches!(client.command(&request), RespReply::Integer(_));
}

fn check_long_commands(server: &Server) {
    let client = &mut open(server);
    // Each kind of request follows a long command, and sees its effect.
    for (next, reply) in [("LLEN l", "(integer) 0"), ("GET l", "(nil)"), ("ECHO e", "\"e\""), ("MULTI", "OK")] {
        push_many(client, "l", "x");
        expect(client, &format!("LPUSH l x; LREM l 0 x; {next}"), &["(integer) 5001", "(integer) 5001", reply]);
    }
    expect(client, "DISCARD", &["OK"]);

    // These responses exceed the output buffer, so the pipeline also pauses between the long commands.
    let element = "e".repeat(300);
    push_many(client, "l", &element);
    client.send("LPOP l\r\nLRANGE l 0 -1\r\n".repeat(10).as_bytes());
    client.send(b"MULTI\r\nLRANGE l 0 -1\r\nEXEC\r\n");

    let bulk = client.read();
    let all = |count| RespReply::Array(vec![bulk.clone(); count]);
    assert_eq!(bulk.to_string(), format!("\"{element}\""));
    for popped in 1..=10 {
        assert!(
            (popped == 1 || client.read() == bulk) && client.read() == all(MEMBERS - popped),
            "after {popped} pops"
        );
    }

    assert_eq!([client.read().to_string(), client.read().to_string()], ["OK", "QUEUED"]);
    assert!(client.read() == RespReply::Array(vec![all(MEMBERS - 10)]));
    expect(client, "RENAME l {l}2; LLEN {l}2", &["OK", "(integer) 4990"]);
}

fn check_notifications(server: &Server) {
    let client = &mut open(server);
    let subscriber = &mut open(server);
    expect(client, "CONFIG SET notify-keyspace-events Kghlzt", &["OK"]);
    subscriber.run_line("SUBSCRIBE __keyspace@0__:n");

    let commands = "SADD n m; DEL n; HSET n f v; EXPIRE n 99; PERSIST n; DEL n; RPUSH n 1 2; LPOP n; DEL n; ZADD n 1 m; \
        ZADD {n}2 1 m; RENAME {n}2 n; DEL n; \
        MULTI; HSET n f v; EXPIRE n 99; EXEC; MULTI; PERSIST n; HSET n f w; EXEC; \
        RPUSH {n}2 1; MULTI; RENAME {n}2 n; RPUSH n 2; EXEC; DEL n; XADD n 1 f v";
    for line in commands.split("; ") {
        client.run_line(line);
    }

    for event in
        "del hset expire persist del rpush lpop del zadd restore del hset expire hset persist restore rpush del xadd"
            .split(' ')
    {
        assert_eq!(subscriber.read().to_string(), format!(r#"["message", "__keyspace@0__:n", "{event}"]"#));
    }
}

#[test]
fn collections_work_on_a_standalone_server() {
    let server = Server::start_with(&["--fsync", "always"]);
    check_long_commands(&server);
    check_notifications(&server);
}

#[test]
fn collections_work_in_a_cluster() {
    let nodes = Nodes::unpartitioned(2);
    check_long_commands(&nodes[1]);
    check_notifications(&nodes[1]);
    for server in nodes.iter() {
        expect(&mut open(server), "LLEN {l}2; XLEN n", &["(integer) 4990", "(integer) 1"]);
    }
}

#[test]
fn collections_work_with_partitions() {
    let nodes = Nodes::start(2, 3);
    check_long_commands(&nodes[1]);
    check_notifications(&nodes[1]);

    let client = &mut open(&nodes[0]);
    expect(client, "RPUSH {s}ids 1; SET {s}name:1 one; SORT {s}ids GET {s}name:*", &["(integer) 1", "OK", "[\"one\"]"]);
    for pattern in ["name:*", "{t}name:*", "*{s}"] {
        let reply = client.run_line(&format!("SORT {{s}}ids BY {pattern}"));
        assert!(reply.contains("needs the hash tag of the sorted key"), "{reply}");
    }
}

#[test]
fn a_write_of_a_collection_invalidates_client_side_caches() {
    let server = Server::start();
    let reader = &mut open(&server);
    let writer = &mut open(&server);
    reader.run_line("HELLO 3");
    expect(reader, "CLIENT TRACKING ON; HLEN h; SINTERCARD 2 a b", &["OK", "(integer) 0", "(integer) 0"]);

    for (write, key) in [("HSET h f v", "h"), ("SADD b m", "b")] {
        writer.run_line(write);
        let push = reader.read().to_string();
        assert!(push.contains(&format!(r#""invalidate", ["{key}"]"#)), "{push}");
    }
}

#[test]
fn a_slow_script_commits_beside_pipelined_pushes() {
    let server = Server::start_with(&["--in-memory", "--set", "script.time_max=50s"]);
    let is_done = AtomicBool::new(false);
    let reply = thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut client = open(&server);
                // Relaxed: the flag guards no other data.
                while !is_done.load(Ordering::Relaxed) {
                    client.send("RPUSH q x\r\nLTRIM q -9 -1\r\n".repeat(100).as_bytes());
                    for _ in 0..200 {
                        client.read();
                    }
                }
            });
        }

        let mut client = open(&server);
        eventually(|| client.run_line("EXISTS q") == "(integer) 1");
        let script =
            "redis.call('llen', KEYS[1]) for i = 1, 5e6 do end redis.call('rpush', KEYS[1], 'y') return 'done'";
        let reply = client.command(&["EVAL", script, "1", "q"]);
        is_done.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data
        reply
    });

    assert_eq!(reply.to_string(), "\"done\"");
}
