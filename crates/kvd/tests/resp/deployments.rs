//! Tests conditional writes, shard channels, CLIENT REPLY, WAIT and CONFIG SET on a standalone server, a cluster and a
//! partitioned store.

use std::time::{Duration, Instant};

use kvd_testkit::{Nodes, RespConnection, RespReply, Server, run_script};

pub(crate) fn open(server: &Server) -> RespConnection {
    RespConnection::open(server.resp_address())
}

/// Sends inline commands in one write, and checks the replies that arrive.
#[track_caller]
pub(crate) fn expect(client: &mut RespConnection, commands: &str, replies: &[&str]) {
    client.send(format!("{}\r\n", commands.replace("; ", "\r\n")).as_bytes());
    assert_eq!(Vec::from_iter(replies.iter().map(|_| client.read().to_string())), replies, "{commands}");
}

#[track_caller]
pub(crate) fn eventually(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
    }
}

/// Checks CLIENT REPLY. Each case starts on a new connection, so that a follower starts proxying the connection while
/// replies are off.
fn check_reply_modes(server: &Server) {
    let client = &mut open(server);
    expect(client, "PING; CLIENT REPLY OFF; SET n 1; NOSUCH; CLIENT REPLY SKIP; INCR n; GET n", &["PONG"]);
    expect(client, "KEYS *; CLIENT REPLY ON; GET n", &["OK", "\"2\""]);
    expect(client, "CLIENT REPLY OFF; RESET; CLIENT REPLY SKIP; RESET; PING", &["RESET", "PONG"]);

    let client = &mut open(server);
    expect(client, "PING; CLIENT REPLY SKIP", &["PONG"]);
    expect(client, "INCR n; INCR n", &["(integer) 4"]);
    expect(client, "CLIENT REPLY SKIP; CLIENT REPLY SKIP; PING; ECHO x", &["\"x\""]);

    // A command on this many keys must move to another thread for its memory, although its request is short.
    let client = &mut open(server);
    let keys: String = (0..3_000).map(|number| format!(" {{s}}{number}")).collect();
    expect(client, &format!("CLIENT REPLY SKIP; DEL{keys}; ECHO x"), &["\"x\""]);

    let client = &mut open(server);
    expect(client, "CLIENT REPLY OFF; SSUBSCRIBE muted; PING", &[r#"["ssubscribe", "muted", (integer) 1]"#]);
    let publish = "MULTI; SPUBLISH muted m; PUBLISH muted m; EXEC";
    expect(&mut open(server), publish, &["OK", "QUEUED", "QUEUED", "[(integer) 1, (integer) 0]"]);
    assert_eq!(client.read().to_string(), r#"["smessage", "muted", "m"]"#);
    expect(client, "SUNSUBSCRIBE; PING; CLIENT REPLY ON", &[r#"["sunsubscribe", "muted", (integer) 0]"#, "OK"]);
}

/// Sets the memory limit through one server, and checks that it applies on all servers.
fn check_memory_settings(servers: &[Server]) {
    let client = &mut open(&servers[servers.len() - 1]);
    let all_show = |settings: &str| {
        for server in servers {
            eventually(|| open(server).run_line("CONFIG GET maxmemory*") == settings);
        }
    };
    let value = "v".repeat(64 << 10);
    let mut keys = 0..;
    let mut set = |client: &mut RespConnection| {
        client.command(&["SET", &format!("{{m}}{}", keys.next().unwrap()), &value]).to_string()
    };

    for invalid in ["maxmemory-policy other", "databases 1"] {
        let reply = client.run_line(&format!("CONFIG SET maxmemory 8mb {invalid}"));
        assert!(reply.starts_with("(error) ERR CONFIG SET failed"), "{reply}");
    }
    all_show(r#"["maxmemory", "0", "maxmemory-policy", "noeviction"]"#);

    assert_eq!(client.run_line("CONFIG SET maxmemory 8mb"), "OK");
    all_show(r#"["maxmemory", "8388608", "maxmemory-policy", "noeviction"]"#);
    eventually(|| set(client).starts_with("(error) OOM"));

    assert_eq!(client.run_line("CONFIG SET maxmemory-policy allkeys-lru"), "OK");
    all_show(r#"["maxmemory", "8388608", "maxmemory-policy", "allkeys-lfu"]"#);
    eventually(|| set(client) == "OK" && !client.run_line("INFO stats").contains("evicted_keys:0"));

    assert_eq!(client.run_line("CONFIG SET maxmemory default maxmemory-policy default"), "OK");
    all_show(r#"["maxmemory", "0", "maxmemory-policy", "noeviction"]"#);
}

/// Runs all checks on three members, and then kills the last of them.
fn check_cluster(mut nodes: Nodes, wait_in_multi: &str) {
    run_script(nodes[1].resp_address(), include_str!("scripts/conditions.txt"), false);
    for node in nodes.iter() {
        check_reply_modes(node);
    }

    let client = &mut open(&nodes[1]);
    expect(client, "SET a 1; SET b 1; WAIT 2 0; WAIT 3 150", &["OK", "OK", "(integer) 2", "(integer) 2"]);
    expect(client, "MULTI; WAIT 2 0; EXEC", &["OK", "QUEUED", wait_in_multi]);
    check_memory_settings(&nodes);

    nodes[2].kill();
    // The killed member may have been a leader, so the first attempts can fail.
    eventually(|| {
        let client = &mut open(&nodes[0]);
        client.send(b"SET a 2\r\nWAIT 1 0\r\nWAIT 2 150\r\n");
        let replies: Vec<_> = (0..3).map_while(|_| client.try_read()).collect();
        let is_written = replies.first() == Some(&RespReply::Simple("OK".to_owned()));
        assert!(!is_written || !replies.contains(&RespReply::Integer(2)), "{replies:?}");
        is_written && replies[1..] == [RespReply::Integer(1), RespReply::Integer(1)]
    });
}

#[test]
fn reply_modes_and_memory_settings_work_on_a_standalone_server() {
    let server = [Server::start()];
    check_reply_modes(&server[0]);
    check_memory_settings(&server);
}

#[test]
fn the_commands_work_in_a_cluster() {
    check_cluster(Nodes::unpartitioned(3), "[(integer) 1]");
}

#[test]
fn the_commands_work_with_partitions() {
    check_cluster(Nodes::start(2, 3), "[(integer) 0]");
}

#[test]
fn eviction_enabled_at_runtime_keeps_hot_keys() {
    let server = Server::start_with(&["--in-memory"]);
    let client = &mut open(&server);
    let value = "v".repeat(16 << 10);
    client.command(&["SET", "hot", &value]);
    assert_eq!(client.run_line("CONFIG SET maxmemory 4mb maxmemory-policy allkeys-lfu"), "OK");

    for number in 0..1_000 {
        client.command(&["SET", &format!("cold:{number}"), &value]);
        assert_eq!(client.run_line("STRLEN hot"), "(integer) 16384", "after {number} writes");
    }

    assert!(!client.run_line("INFO stats").contains("evicted_keys:0"));
}

#[test]
fn an_unlimited_wait_ends_with_its_client_or_the_server() {
    let mut server = Server::start();
    let mut waiting = [open(&server), open(&server)];
    for client in &mut waiting {
        expect(client, "PING; WAIT 1 0", &["PONG"]);
    }

    let [closed, mut remaining] = waiting;
    drop(closed);
    let mut observer = open(&server);
    eventually(|| observer.run_line("INFO clients").contains("connected_clients:2"));

    assert!(server.stop().success());
    assert_eq!(remaining.read(), RespReply::Integer(0));
}

#[test]
fn a_percentage_for_maxmemory_is_rejected_with_the_accepted_forms() {
    let server = Server::start();
    let reply = open(&server).run_line("CONFIG SET maxmemory 75%");
    assert!(reply.contains("- argument must be a memory value: ") && reply.contains("--max-memory"), "{reply}");
}

#[test]
fn memory_settings_that_the_leader_already_has_reach_the_other_members() {
    let mut nodes = Nodes::unpartitioned(2);
    nodes[1].stop();
    nodes[1].launch_mut().args.extend(["--max-memory", "64MiB", "--set", "memory.policy=evict"].map(str::to_owned));
    nodes[1].restart();

    eventually(|| {
        let mut client = open(&nodes[0]);
        client.send(b"CONFIG SET maxmemory 0 maxmemory-policy noeviction\r\n");
        client.try_read() == Some(RespReply::Simple("OK".to_owned()))
    });

    let expected = r#"["maxmemory", "0", "maxmemory-policy", "noeviction"]"#;
    eventually(|| open(&nodes[1]).run_line("CONFIG GET maxmemory*") == expected);
}
