//! Tests that scripts, functions and transactions that scan or count keys, and also write, are atomic. A partitioned store
//! rejects them.

use std::thread;

use kvd_testkit::{Nodes, RespReply, Server};

use super::deployments::{eventually, expect, open};

/// Lua conditions that hold if the database has no keys.
const IS_EMPTY: [&str; 4] = [
    "#redis.call('keys', '*') == 0",
    "#redis.call('scan', 0)[2] == 0",
    "not redis.call('randomkey')",
    "redis.call('dbsize') == 0",
];

/// Lets another client create a key between the scan and the write of a script and of a function.
fn check_scripts(servers: &[Server]) {
    let server = &servers[servers.len() - 1];
    for (number, is_empty) in IS_EMPTY.into_iter().enumerate() {
        for command in ["EVAL", "FCALL"] {
            let channel = format!("{command}{number}");
            let body = format!(
                "local is_empty = {is_empty} redis.log(redis.LOG_WARNING, 'scanned {channel}') \
                while redis.call('pubsub', 'numsub', '{channel}')[2] == 0 do end \
                if is_empty then redis.call('set', 'script', 1) end return is_empty"
            );
            let library = format!("#!lua name=l\nredis.register_function('f', function() {body} end)");
            let other = &mut open(server);
            assert_eq!(other.command(&["FUNCTION", "LOAD", "REPLACE", &library]).to_string(), r#""l""#);
            assert_eq!(other.run_line("FLUSHALL"), "OK");

            thread::scope(|scope| {
                let code = if command == "EVAL" { &body } else { "f" };
                let script = scope.spawn(move || open(server).command(&[command, code, "0"]));
                eventually(|| servers.iter().any(|server| server.log().contains(&format!("scanned {channel}"))));
                assert_eq!(other.run_line("SET other 1"), "OK");
                other.run_line(&format!("SUBSCRIBE {channel}"));

                assert_eq!(script.join().unwrap(), RespReply::Null, "{command}: {is_empty}");
            });
            expect(&mut open(server), "KEYS *", &[r#"["other"]"#]);
        }
    }
}

/// Lets clients count the keys and add one. No two transactions may see the same number.
fn check_transactions(server: &Server) {
    const CLIENTS: usize = 4;
    const ROUNDS: usize = 25;

    for command in ["DBSIZE", "KEYS *"] {
        assert_eq!(open(server).run_line("FLUSHALL"), "OK");
        let add_keys = |name: usize| {
            let client = &mut open(server);
            let add_key = |round| {
                expect(client, &format!("MULTI; {command}; SET {name}:{round} 1"), &["OK", "QUEUED", "QUEUED"]);
                let RespReply::Array(replies) = client.command(&["EXEC"]) else { panic!("EXEC has failed") };
                match &replies[0] {
                    RespReply::Integer(count) => *count as usize,
                    RespReply::Array(keys) => keys.len(),
                    other => panic!("{other}"),
                }
            };
            Vec::from_iter((0..ROUNDS).map(add_key))
        };

        let mut counts: Vec<usize> = thread::scope(|scope| {
            let clients = Vec::from_iter((0..CLIENTS).map(|name| scope.spawn(move || add_keys(name))));
            clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
        });
        counts.sort_unstable();
        assert_eq!(counts, Vec::from_iter(0..CLIENTS * ROUNDS), "{command}");
    }
}

const LONG_TIME_LIMIT: [&str; 2] = ["--set", "script.time_max=50s"];

#[test]
fn scans_are_atomic_on_a_standalone_server() {
    let servers = [Server::start_with(&LONG_TIME_LIMIT)];
    check_scripts(&servers);
    check_transactions(&servers[0]);
}

#[test]
fn scans_are_atomic_in_a_cluster() {
    let nodes = Nodes::unpartitioned_with(2, &LONG_TIME_LIMIT);
    check_scripts(&nodes);
    check_transactions(&nodes[1]);
}

#[test]
fn scans_are_rejected_with_partitions() {
    let nodes = Nodes::start(2, 1);
    let client = &mut open(&nodes[0]);

    for is_empty in IS_EMPTY {
        let script = format!("redis.call('set', KEYS[1], 1) return pcall(function() return {is_empty} end)");
        let reply = client.command(&["EVAL", &script, "1", "k"]).to_string();
        assert!(reply.starts_with("(error) ERR in a partitioned store, a script can only use"), "{is_empty}: {reply}");
    }
    for command in ["KEYS *", "SCAN 0", "RANDOMKEY", "DBSIZE"] {
        expect(client, "MULTI; SET k 1", &["OK", "QUEUED"]);
        assert!(client.run_line(command).starts_with("(error) ERR in a partitioned store, MULTI can only use"));
        assert!(client.run_line("EXEC").starts_with("(error) EXECABORT"));
    }
    assert_eq!(client.run_line("EXISTS k"), "(integer) 0");
}
