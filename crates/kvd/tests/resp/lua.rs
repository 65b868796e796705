//! Tests that Lua scripts run as transactions. No client sees partial effects or loses a write, and a script that
//! fails, hangs or is killed changes nothing and blocks no other client.

use std::thread;

use kvd_testkit::{RawConnection, RespConnection, RespReply, Server, resp_request};

use super::deployments::expect;
use crate::rest::support::{ask, json};

fn connect(server: &Server) -> RespConnection {
    RespConnection::open(server.resp_address())
}

fn is_waiting_for_memory(server: &Server) -> bool {
    json(&ask(server.address(), "GET /v1/stats", b""))["client_memory"]["waiting"] != 0
}

fn eval(connection: &mut RespConnection, script: &str) -> String {
    connection.command(&["EVAL", script, "0"]).to_string()
}

#[test]
fn short_and_long_scripts_on_the_same_keys_are_atomic() {
    const TRANSFER: &str = "local a = redis.call('get', KEYS[1]) for i = 1, ARGV[1] do end \
        redis.call('set', KEYS[1], a - 1) return redis.call('incr', KEYS[2]) + a - 1";
    const SUM: &str = "while redis.call('get', 'a') + redis.call('get', 'b') ~= 0 do end return 0";
    let server = Server::start_with(&["--set", "server.workers=4", "--set", "script.time_max=50s"]);
    let mut reader = connect(&server);
    reader.run_line("MSET a 0 b 0");

    thread::scope(|scope| {
        for (rounds, pause) in [(300, "0"), (300, "0"), (300, "1000"), (10, "100000")] {
            let mut connection = connect(&server);
            scope.spawn(move || {
                connection.send(&resp_request(&["EVAL", TRANSFER, "2", "a", "b", pause]).repeat(rounds));
                for _ in 0..rounds {
                    assert_eq!(connection.read(), RespReply::Integer(0));
                }
            });
        }
        for _ in 0..200 {
            assert_eq!(eval(&mut reader, SUM), "(integer) 0");
        }
    });

    assert_eq!(reader.run_line("MGET a b"), r#"["-910", "910"]"#);
}

/// Runs a slow script that reads the keys `k1`, `k2` and so on without declaring them, and calls `write` until it has finished.
fn finish_slow_script(server: &Server, keys: usize, mut write: impl FnMut()) {
    let slow = format!(
        "for i = 1, {keys} do redis.call('exists', 'k' .. i) end \
         local start = os.clock() while os.clock() < start + 0.2 do end return redis.call('set', 'finished', 1)"
    );
    let mut client = connect(server);
    let script = thread::spawn(move || eval(&mut client, &slow));

    while !script.is_finished() {
        write();
    }
    assert_eq!(script.join().unwrap(), "OK");
}

#[test]
fn slow_script_finishes_while_plain_writes_change_its_keys() {
    let server = Server::start_with(&["--set", "server.workers=2", "--set", "script.time_max=50s"]);
    let mut writer = connect(&server);

    for count in [20, 1_000] {
        let mut requests = (1..=count).cycle().map(|number| format!("SET k{number} 0"));
        finish_slow_script(&server, count, || assert_eq!(writer.run_line(&requests.next().unwrap()), "OK"));
    }
    for (commands, replies) in [
        ("SET k1 0; INCR k1; GET k1; DEL k1", &["OK", "(integer) 1", "\"1\"", "(integer) 1"][..]),
        ("MULTI; MSET k2 0 k3 0; EXEC", &["OK", "QUEUED", "[OK]"]),
        ("SET k4 0; CLIENT REPLY SKIP; INCR k4; INCR k4", &["OK", "(integer) 2"]),
    ] {
        finish_slow_script(&server, 20, || expect(&mut writer, commands, replies));
    }

    let mut writer = RawConnection::open(server.address());
    finish_slow_script(&server, 20, || {
        writer.send(b"PUT /v1/keys/k5 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n1");
        assert!(writer.read_response().status < 300);
    });
}

#[test]
fn a_transaction_keeps_its_share_of_memory_while_its_script_runs() {
    let server = Server::start_with(&[
        "--set",
        "limits.inbound_bytes_max=1MiB",
        "--set",
        "limits.value_bytes_max=1MiB",
        "--set",
        "limits.batch_bytes_max=1MiB",
        "--set",
        "script.time_max=50s",
    ]);
    let mut first = connect(&server);
    let mut second = connect(&server);
    let value = "v".repeat(2_000);

    let queue = |client: &mut RespConnection| {
        client.run_line("MULTI");
        client.command(&["EVAL", "redis.log(redis.LOG_WARNING, 'it runs') while true do end", "0"]);
        (0..300).all(|_| client.command(&["SET", "key", &value]).to_string() == "QUEUED")
    };

    assert!(queue(&mut first));
    first.send(&resp_request(&["EXEC"]));
    while !server.log().contains("it runs") {}

    // The second transaction waits for the memory until the first one has ended.
    thread::scope(|scope| {
        scope.spawn(|| assert!(queue(&mut second)));
        while !is_waiting_for_memory(&server) {}
        assert_eq!(connect(&server).run_line("SCRIPT KILL"), "OK");
    });
}

#[test]
fn concurrent_setbits_in_one_byte_are_not_lost() {
    let server = Server::start_with(&["--set", "server.workers=4"]);
    thread::scope(|scope| {
        for client in 0..4 {
            let mut connection = connect(&server);
            scope.spawn(move || {
                for n in 0..200 {
                    assert_eq!(connection.run_line(&format!("SETBIT k {} 1", 4 * n + client)), "(integer) 0");
                }
            });
        }
    });
    assert_eq!(connect(&server).run_line("BITCOUNT k"), "(integer) 800");
}

#[test]
fn failed_script_discards_its_writes_and_messages() {
    const HANGS: &str = "ran for more than 0.2 s";
    for (time_max, end, refusal) in [
        ("50s", "error('no')", "user_script:1: no"),
        ("50s", "redis.call('lpush', 'l', 1) redis.call('fcall', 'f', 0)", "not allowed from script"),
        ("50s", "local s = 'x' while true do s = s .. s end", "raise script.memory_max"),
        ("50s", "for i = 1, 10000 do redis.pcall('set', i, i) end", "9999"),
        ("200ms", "while true do pcall(function() while true do end end) end", HANGS),
        ("200ms", "string.find(('a'):rep(60), ('a?'):rep(60) .. ('a'):rep(60) .. 'b')", HANGS),
    ] {
        let time_max = format!("script.time_max={time_max}");
        let server = Server::start_with(&["--set", &time_max, "--set", "limits.batch_items_max=9999"]);
        let [mut client, mut subscriber] = [connect(&server), connect(&server)];
        subscriber.run_line("SUBSCRIBE c");

        let reply = eval(&mut client, &format!("redis.call('set', 'k', 1) redis.call('publish', 'c', 'early') {end}"));
        assert!(reply.starts_with("(error) ERR") && reply.contains(refusal), "{end}: {reply}");

        assert_eq!(client.run_line("DBSIZE"), "(integer) 0", "{end}");
        client.run_line("PUBLISH c late");
        assert_eq!(subscriber.read().to_string(), r#"["message", "c", "late"]"#, "{end}");
    }
}

#[test]
fn retried_script_publishes_once_and_in_order() {
    let server = Server::start_with(&["--fsync", "always", "--set", "script.time_max=50s"]);
    let [mut client, mut subscriber, mut reader] = [(); 3].map(|()| connect(&server));
    subscriber.run_line("SUBSCRIBE c");

    let script = "redis.call('publish', 'c', redis.call('incr', 'n')) redis.call('keys', '*')";
    client.send(&[resp_request(&["EVAL", script, "0"]), resp_request(&["PUBLISH", "c", "end"])].concat());

    assert_eq!(subscriber.read().to_string(), r#"["message", "c", "1"]"#);
    assert_eq!(reader.run_line("GET n"), "\"1\"");
    assert_eq!(subscriber.read().to_string(), r#"["message", "c", "end"]"#);
}

#[test]
fn endless_script_does_not_block_its_worker_and_can_be_killed() {
    let mut server = Server::start_with(&["--set", "server.workers=1", "--set", "script.time_max=1h"]);
    let [mut endless, mut other] = [connect(&server), connect(&server)];
    assert!(other.run_line("SCRIPT KILL").starts_with("(error) NOTBUSY"));

    endless.send(&resp_request(&["EVAL", "redis.call('set', KEYS[1], 'lost') while true do end", "1", "k"]));
    while !other.run_line("INFO memory").contains("number_of_cached_scripts:1") {}
    assert_eq!(other.run_line("INCR k"), "(integer) 1");
    assert_eq!(
        other.run_line(r#"EVAL "redis.call('keys', '*') return redis.call('incr', KEYS[1])" 1 k"#),
        "(integer) 2"
    );

    while other.run_line("SCRIPT KILL") != "OK" {}
    assert!(endless.read().to_string().contains("Script killed by user"));
    assert_eq!(endless.run_line("GET k"), "\"2\"");

    assert!(server.stop().success(), "the script's thread has stopped");
}

#[test]
fn script_writes_and_swaps_survive_a_kill_but_cached_scripts_do_not() {
    let mut server = Server::start_with(&["--fsync", "always"]);
    let mut client = connect(&server);
    let digest =
        client.run_line(r#"SCRIPT LOAD "for d = 0, 2 do redis.call('select', d) redis.call('set', 'k', d) end""#);
    assert_eq!(client.run_line(&format!("EVALSHA {digest} 0")), "(nil)");
    assert_eq!(client.run_line("SWAPDB 0 2"), "OK");

    server.kill();
    server.restart();

    let mut client = connect(&server);
    assert!(client.run_line(&format!("EVALSHA {digest} 0")).starts_with("(error) NOSCRIPT"));
    for database in 0..3 {
        client.run_line(&format!("SELECT {database}"));
        assert_eq!(client.run_line("GET k"), format!("\"{}\"", 2 - database));
        assert!(client.run_line("INFO keyspace").contains(&format!("db{database}:keys=1,expires=0")));
    }
}

#[test]
fn oversized_flush_aborts_its_transaction_but_works_alone() {
    let server = Server::start_with(&["--set", "limits.transaction_ops_max=3"]);
    let mut client = connect(&server);
    let replies =
        ["MSET a 1 b 2 c 3 d 4", "MULTI", "SET e 5", "FLUSHDB", "EXEC", "SWAPDB 0 1"].map(|line| client.run_line(line));
    assert!(
        replies[4].ends_with("send the flush as a separate command") && replies[5].ends_with("raise that limit"),
        "{replies:?}"
    );
    assert_eq!(
        ["DBSIZE", "MULTI", "FLUSHDB", "EXEC", "DBSIZE"].map(|line| client.run_line(line)),
        ["(integer) 4", "OK", "QUEUED", "[OK]", "(integer) 0"]
    );
}

#[test]
fn neither_a_swap_nor_the_pending_writes_of_a_script_evict_keys() {
    let server = Server::start_with(&[
        "--in-memory",
        "--set",
        "memory.max=16MiB",
        "--set",
        "memory.policy=evict",
        "--set",
        "script.time_max=1h",
    ]);
    let [mut client, mut endless] = [connect(&server), connect(&server)];
    let fill = "local v = ('x'):rep(100000) for i = 1, 100 do redis.call('set', i, v) end";
    assert_eq!(eval(&mut client, fill), "(nil)");
    assert!(client.run_line("SWAPDB 0 1").ends_with("raise memory.max"));

    endless.send(&resp_request(&["EVAL", &format!("{fill} redis.log(3, 'is filled') while true do end"), "0"]));
    while !server.log().contains("is filled") {
        assert_eq!(client.run_line("PING"), "PONG");
    }

    assert_eq!(["SET k v", "DBSIZE"].map(|line| client.run_line(line)), ["OK", "(integer) 101"]);
    assert!(eval(&mut client, fill).ends_with("try again"));
}

#[test]
fn the_pending_writes_of_all_scripts_are_limited() {
    let limits = ["transactions_bytes_max", "batch_bytes_max", "value_bytes_max"]
        .map(|name| format!("--set=limits.{name}=16MiB"));
    let server = Server::start_with(&["--in-memory", "--set=script.time_max=1h", &limits[0], &limits[1], &limits[2]]);
    let [mut client, mut endless] = [connect(&server), connect(&server)];
    let fill = "local v = ('x'):rep(100000) for i = 1, 100 do redis.call('set', i, v) end";

    endless.send(&resp_request(&["EVAL", &format!("{fill} redis.log(3, 'is filled') while true do end"), "0"]));
    while !server.log().contains("is filled") {}

    assert!(eval(&mut client, fill).ends_with("try again"));
}

#[test]
fn commands_accept_as_many_unpacked_arguments_as_redis() {
    let server = Server::start();
    let mut connection = connect(&server);
    for (runs, count) in (1..).zip([7_990, 7_999]) {
        let script = format!(
            "local keys = {{}} for i = 1, {count} do keys[i] = 'key:' .. i end
             redis.call('set', keys[#keys], 19.99)
             return {{redis.call('incr', 'runs'), redis.call('mget', unpack(keys))[#keys], redis.call('del', unpack(keys))}}"
        );
        assert_eq!(eval(&mut connection, &script), format!(r#"[(integer) {runs}, "19.99", (integer) 1]"#));
    }

    let error = eval(&mut connection, "local t = {} for i = 1, 7999 do t[i] = '1' end return string.char(unpack(t))");
    assert!(error.contains("too many values") && !error.contains("memory"), "{error}");
}

#[test]
fn scripts_decode_megabytes_of_json_with_the_default_memory() {
    let server = Server::start_with(&["--set", "script.time_max=50s"]);
    let document = format!("[{}0]", r#"{"id":1,"tags":["a"]},"#.repeat(100_000));
    let mut connection = connect(&server);
    connection.command(&["SET", "document", &document]);

    // The script runs several times with growing memory, but takes effect once.
    let script = "redis.call('incr', 'runs') return #cjson.decode(redis.call('get', 'document'))";
    assert_eq!(eval(&mut connection, script), "(integer) 100001");
    assert_eq!(connection.run_line("GET runs"), r#""1""#);
}

#[test]
fn a_script_that_waits_for_memory_does_not_block_smaller_scripts() {
    let server = Server::start_with(&["--max-memory", "64MiB", "--set", "script.time_max=10m"]);
    let [mut endless, mut large, mut small] = [connect(&server), connect(&server), connect(&server)];

    // Only a long run has the memory for this string.
    let script = "local text = ('x'):rep(2200000) redis.log(redis.LOG_WARNING, 'is running') while true do end";
    endless.send(&resp_request(&["EVAL", script, "0"]));
    while !server.log().contains("is running") {
        assert_eq!(small.run_line("PING"), "PONG");
    }

    // This script needs the whole budget, so it cannot finish while the endless script has a part of it.
    let script = "local t = {} for i = 1, 20 do t[i] = ('x'):rep(2^20) .. i end return #t";
    large.send(&resp_request(&["EVAL", script, "0"]));
    for _ in 0..20 {
        assert_eq!(eval(&mut small, "return #('x'):rep(2200000)"), "(integer) 2200000");
    }

    // SCRIPT KILL also stops the large script if that is already waiting.
    assert_eq!(small.run_line("SCRIPT KILL"), "OK");
    assert!(endless.read().to_string().contains("killed"));
    large.read();
    assert_eq!(eval(&mut large, script), "(integer) 20");
}

#[test]
fn the_memory_of_scripts_follows_the_settings() {
    const ALLOCATES: &str = "local t = {} for i = 1, 40 do t[i] = ('x'):rep(2^20) .. i end return #t";
    for (settings, expected) in [
        (&["--set=memory.max=64MiB"][..], "more than 33554432 bytes"),
        (&["--set=memory.max=64MiB", "--set=script.memory_max=64MiB"], "(integer) 40"),
        (&["--set=memory.max=1GiB"], "(integer) 40"),
        (&["--set=memory.max=1GiB", "--set=script.memory_max=16MiB"], "(integer) 40"),
        (&["--set=memory.max=1GiB", "--set=script.memory_max=15MiB"], "more than 15728640 bytes"),
    ] {
        let server = Server::start_with(&[&["--set=script.time_max=50s"], settings].concat());
        let reply = eval(&mut connect(&server), ALLOCATES);
        assert!(reply.contains(expected), "{settings:?}: {reply}");
    }
}

#[test]
fn scripts_get_the_members_of_a_set_in_order_despite_a_constant_pattern() {
    let server = Server::start();
    let mut connection = connect(&server);
    connection.run_line("SADD set 10 9 2");

    assert_eq!(eval(&mut connection, "return redis.call('sort', 'set', 'by', 'nosort')"), r#"["10", "2", "9"]"#);
    assert_eq!(connection.run_line("SORT set BY nosort"), r#"["2", "9", "10"]"#);
}

#[cfg(target_os = "linux")]
#[test]
fn scripts_are_not_charged_for_the_time_that_others_take() {
    use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

    // The server inherits this thread's only core.
    let mut one_core = CpuSet::new();
    one_core.set(sched_getcpu());
    sched_setaffinity(None, &one_core).unwrap();
    let server = Server::start_with(&["--in-memory", "--set", "script.time_max=3s", "--set", "script.memory_max=4MiB"]);

    // The scripts end together after more than the limit, and each has then had a sixteenth of that time.
    let mut clients = [(); 16].map(|()| connect(&server));
    let start = clients[0].command(&["EVAL", "return math.ceil(1000 * os.clock())", "0"]);
    let RespReply::Integer(start_ms) = start else { panic!("{start}") };
    let script = format!("while 1000 * os.clock() < {start_ms} + 3500 do end return 1");
    for client in &mut clients {
        client.send(&resp_request(&["EVAL", &script, "0"]));
    }
    for client in &mut clients {
        assert_eq!(client.read(), RespReply::Integer(1));
    }
}
