//! Tests function libraries: their commands, their isolation and their durability, in every mode.

use std::thread;

use kvd_testkit::{Nodes, RespConnection, RespReply, Server, resp_request, unique_peer_address};
use rustix::process::Signal;

use super::deployments::{eventually, expect, open};
use super::every_command::Valkey;
use crate::rest::support::ask;

const COUNTERS: &str = "#!lua name=counters
    local function add(keys, arguments) return server.call('INCRBY', keys[1], arguments[1]) end
    redis.register_function('add', add)
    redis.register_function('add_to_both', function(keys) return {add({keys[1]}, {1}), add({keys[2]}, {1})} end)
    redis.register_function('add_and_fail', function(keys) add(keys, {1}) error('no') end)
    redis.register_function{function_name = 'peek', description = 'Reads.', flags = {'no-writes'},
      callback = function(keys) return redis.call('GET', keys[1]) end}";

fn load(client: &mut RespConnection, source: &str) -> String {
    client.command(&["FUNCTION", "LOAD", "REPLACE", source]).to_string()
}

/// Returns a library with one function of the same name, whose code is `body`.
fn library(name: &str, body: &str) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function(keys, arguments) {body} end)")
}

fn dump(client: &mut RespConnection) -> Vec<u8> {
    let RespReply::Bulk(payload) = client.command(&["FUNCTION", "DUMP"]) else { panic!("expected a string") };
    payload.to_vec()
}

fn restore(client: &mut RespConnection, payload: &[u8], policy: &str) -> String {
    client.send(&resp_request(&[&b"FUNCTION"[..], b"RESTORE", payload, policy.as_bytes()]));
    client.read().to_string()
}

/// Runs a command of `kvd` that must succeed.
fn run(server: &Server, arguments: &[&str]) {
    let output = server.launch().command("kvd").args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn check_calls(servers: &[Server]) {
    assert_eq!(load(&mut open(&servers[servers.len() - 1]), COUNTERS), "\"counters\"");

    for server in servers {
        let client = &mut open(server);
        // The keys `a` and `b` are in different partitions.
        expect(client, "FLUSHALL; FCALL add 1 a 5; FCALL ADD 1 b 2", &["OK", "(integer) 5", "(integer) 2"]);
        expect(client, "FCALL add_to_both 2 a b; FCALL_RO peek 1 a", &["[(integer) 6, (integer) 3]", "\"6\""]);
        assert!(client.run_line("FCALL add_and_fail 1 a").contains("user_function:5: no script: add_and_fail"));
        assert!(client.run_line("FCALL_RO add 1 a 1").contains("write flag"));
        assert!(client.run_line("FCALL missing 1 a").contains("ERR Function not found"));

        let replies = ["OK", "QUEUED", "QUEUED", "QUEUED", "[(integer) 7, \"7\", []]"];
        expect(client, "MULTI; FCALL add 1 a 1; GET a; FUNCTION LIST LIBRARYNAME other; EXEC", &replies);
        assert!(client.run_line("FUNCTION LIST LIBRARYNAME COUNT*").contains(r#""Reads.", "flags", [no-writes]"#));
    }

    // A change through one server is in effect on the others as soon as it is acknowledged.
    for (version, server) in servers.iter().cycle().take(6).enumerate() {
        load(&mut open(server), &library("version", &format!("return {version}")));
        let reply = format!("(integer) {version}");
        for other in servers {
            expect(&mut open(other), "FCALL version 1 a; FCALL version 1 b", &[&reply, &reply]);
        }
    }

    let client = &mut open(&servers[0]);
    let payload = dump(client);
    expect(client, "FUNCTION DELETE version", &["OK"]);
    assert_eq!(restore(client, &payload, "APPEND"), "(error) ERR Library counters already exists");
    assert!(client.run_line("FCALL version 0").contains("not found"));
    expect(client, "FUNCTION FLUSH; FUNCTION LIST", &["OK", "[]"]);
    assert_eq!(restore(client, &payload, "APPEND"), "OK");
    expect(&mut open(&servers[servers.len() - 1]), "FCALL version 0", &["(integer) 5"]);
}

/// Loads libraries through all servers at once. Only one client can get each name, and no library is lost.
fn check_concurrent_loads(servers: &[Server]) {
    let load_all = |(number, server): (usize, &Server)| {
        let client = &mut open(server);
        let mut won = 0;
        for round in 0..5 {
            load(client, &library(&format!("own_{number}_{round}"), ""));
            let source = library(&format!("shared_{round}"), &format!("return {number}"));
            let reply = client.command(&["FUNCTION", "LOAD", &source]).to_string();
            assert!(reply.starts_with("\"shared") || reply.contains("already exists"), "{reply}");
            won += usize::from(reply.starts_with('"'));
        }
        won
    };

    let clients = servers.iter().cycle().take(4).enumerate();
    let won: usize = thread::scope(|scope| {
        let threads: Vec<_> = clients.map(|client| scope.spawn(move || load_all(client))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });

    assert_eq!(won, 5);
    assert_eq!(open(&servers[0]).run_line("FUNCTION LIST LIBRARYNAME own*").matches("library_name").count(), 20);
}

#[test]
fn functions_work_on_a_standalone_server() {
    let servers = [Server::start()];
    check_calls(&servers);
    check_concurrent_loads(&servers);
}

#[test]
fn functions_work_in_a_cluster_and_survive_its_leader() {
    let mut nodes = Nodes::unpartitioned(3);
    check_calls(&nodes);
    check_concurrent_loads(&nodes);

    nodes[0].kill();
    eventually(|| open(&nodes[1]).run_line("FCALL_RO peek 1 a") == "\"7\"");
}

#[test]
fn functions_work_with_partitions_and_survive_a_crash_of_all_nodes() {
    let mut nodes = Nodes::start(2, 2);
    check_calls(&nodes);
    check_concurrent_loads(&nodes);

    for node in nodes.iter_mut() {
        node.kill();
    }
    for node in nodes.iter_mut() {
        node.restart();
    }
    eventually(|| open(&nodes[1]).run_line("FCALL_RO peek 1 a") == "\"7\"");
}

#[test]
fn a_node_that_has_missed_a_change_never_calls_the_old_function() {
    let nodes = Nodes::start(2, 3);
    load(&mut open(&nodes[0]), &library("version", "return 1"));
    let mut late = open(&nodes[2]);
    // A call across partitions runs on the client's own node.
    expect(&mut late, "FCALL version 2 a b", &["(integer) 1"]);

    nodes[2].signal(Signal::STOP);
    eventually(|| load(&mut open(&nodes[0]), &library("version", "return 2")) == "\"version\"");
    late.send(b"FCALL version 2 a b\r\n");
    nodes[2].signal(Signal::CONT);

    assert_ne!(late.read().to_string(), "(integer) 1");
    eventually(|| open(&nodes[2]).run_line("FCALL version 2 a b") == "(integer) 2");
}

#[test]
fn libraries_survive_a_crash_a_salvage_and_the_growth_into_a_cluster() {
    let mut server = Server::start();
    let file = server.data_dir().join("libraries");
    expect(&mut open(&server), "FUNCTION FLUSH", &["OK"]);
    assert!(!file.exists());

    load(&mut open(&server), COUNTERS);
    server.kill();
    server.restart();
    expect(&mut open(&server), "FCALL add 1 a 1", &["(integer) 1"]);
    server.stop();

    let stored = std::fs::read(&file).unwrap();
    std::fs::write(&file, &stored[1..]).unwrap();
    let refusal = String::from_utf8(server.failing_start().stderr).unwrap();
    assert!(refusal.contains("libraries is unusable"), "{refusal}");
    std::fs::write(&file, &stored).unwrap();

    let salvage = |server: &Server| {
        let saved = tempfile::tempdir().unwrap();
        let to = saved.path().join("data");
        run(server, &["salvage", server.data_dir().to_str().unwrap(), to.to_str().unwrap()]);
        std::fs::read(to.join("libraries")).unwrap()
    };
    assert_eq!(salvage(&server), stored);

    run(&server, &["cluster", "init", &unique_peer_address(), "--data-dir", server.data_dir().to_str().unwrap()]);
    assert!(!file.exists());
    server.restart();
    eventually(|| open(&server).run_line("FCALL_RO peek 1 a") == "\"1\"");
    server.stop();
    assert_eq!(salvage(&server), stored);
}

#[test]
fn a_refused_change_keeps_the_libraries() {
    let server = Server::start_with(&["--set", "script.time_max=10s"]);
    let client = &mut open(&server);
    load(client, COUNTERS);
    let padded = |name: &str, bytes: usize| format!("{} --{}", library(name, "return 1"), "x".repeat(bytes));
    assert_eq!(load(client, &padded("large", 3 << 20)), "\"large\"");
    expect(client, "FCALL large 0", &["(integer) 1"]);
    let before = dump(client);

    for (source, error) in [
        (padded("second", 1 << 20), "remove unused ones with FUNCTION DELETE"),
        (padded("large", 5 << 20), "at most 4194304 bytes"),
        (library("add", ""), "Function add already exists"),
        ("#!lua name=counters\nredis.call('SET', 'k', 1)".to_owned(), "nonexistent global variable 'call'"),
        ("#!lua name=counters\nlocal s = 'x' while true do s = s .. s end".to_owned(), "bytes of memory"),
    ] {
        let reply = load(client, &source);
        assert!(reply.contains(error), "{reply}");
    }
    assert!(restore(client, &before[1..], "FLUSH").contains("checksum"));

    client.run_line("MULTI");
    assert!(client.run_line("FUNCTION FLUSH").contains("send FUNCTION FLUSH outside MULTI"));
    client.run_line("DISCARD");
    assert_eq!(ask(server.address(), "PUT /v1/admin/access", br#"{"mode":"read-only"}"#).status, 204);
    assert!(client.run_line("FUNCTION FLUSH").contains("read-only"));

    assert!(dump(client) == before);
}

#[test]
fn a_function_sees_nothing_of_other_runs() {
    let server = Server::start_with(&["--workers", "1"]);
    let client = &mut open(&server);
    load(client, &library("spy", "return ARGV"));
    client.run_line("EVAL return 0 secret");
    assert!(client.run_line("FCALL spy 0").contains("nonexistent global variable 'ARGV'"));

    // The first call is interrupted on the worker, while it fills the cache.
    let cached = "#!lua name=cached
        local cache
        redis.register_function('size', function(keys, arguments)
          if not cache then
            cache = {}
            for i = 1, arguments[1] do cache[1] = i end
          end
          return cache[1]
        end)";
    load(client, cached);
    expect(client, "FCALL size 0 500000; FCALL size 0 500000", &["(integer) 500000", "(integer) 500000"]);

    expect(client, "FUNCTION FLUSH", &["OK"]);
    for size in ["1", "2"] {
        load(client, cached);
        expect(client, &format!("FCALL size 0 {size}; FUNCTION DELETE cached"), &[&format!("(integer) {size}"), "OK"]);
    }
}

#[test]
fn an_endless_function_is_reported_and_can_be_killed() {
    let server = Server::start_with(&["--set", "script.time_max=600s"]);
    let mut caller = open(&server);
    let mut admin = open(&server);
    load(&mut caller, &library("spin", "redis.call('SET', keys[1], 1) while true do end"));

    caller.send(b"FCALL spin 1 k\r\n");
    eventually(|| admin.run_line("FUNCTION STATS").contains(r#""name", "spin""#));
    expect(&mut admin, "FUNCTION KILL", &["OK"]);

    assert!(matches!(caller.read(), RespReply::Error(_)));
    expect(&mut caller, "EXISTS k", &["(integer) 0"]);
    eventually(|| !admin.run_line("FUNCTION STATS").contains("spin"));
}

#[test]
#[ignore = "needs Valkey: make test-commands"]
fn functions_agree_with_valkey() {
    let (_valkey, mut valkey) = Valkey::start();
    let server = Server::start();
    let mut kvd = open(&server);

    // Both servers name themselves in errors, and only kvd names the function.
    let normalize = |reply: RespReply| {
        let text = reply.to_string().replace("server.register", "redis.register");
        text.split(" script: ").next().unwrap().to_owned()
    };
    for line in include_str!("functions.txt").lines().filter(|line| !line.is_empty() && !line.starts_with("# ")) {
        let source = line.replace("\\n", "\n");
        let request = match source.strip_prefix("load ") {
            Some(source) => vec!["FUNCTION", "LOAD", source],
            None => line.split(' ').collect(),
        };
        assert_eq!(normalize(kvd.command(&request)), normalize(valkey.command(&request)), "{line}");
    }

    // Each server accepts the other's payload.
    load(&mut valkey, COUNTERS);
    assert_eq!(restore(&mut kvd, &dump(&mut valkey), "FLUSH"), "OK");
    expect(&mut valkey, "FUNCTION FLUSH", &["OK"]);
    assert_eq!(restore(&mut valkey, &dump(&mut kvd), "APPEND"), "OK");
    expect(&mut valkey, "FCALL add 1 n 3", &["(integer) 3"]);
}
