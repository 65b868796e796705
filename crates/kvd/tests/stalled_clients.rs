//! Tests clients that request large values and never read the responses. The memory of those responses must be counted
//! and bounded, and other clients must still be served. The tests cover a standalone server, a follower, and partitions
//! with a local and a remote leader.

use std::fs;
use std::time::{Duration, Instant};

use kvd_client::blocking::Client;
use kvd_testkit::{Nodes, RawConnection, RespConnection, RespReply, Server, resp_request};

/// A value size that exceeds a connection's socket buffers.
const VALUE_BYTES: usize = 8 << 20;
const STALLED_CLIENTS: usize = 40;
const FLAGS: &[&str] = &["--max-memory", "96MiB"];

/// The maximum buffer memory in bytes: the shared part of the clients' budget, which is at most three quarters of `--max-memory`,
/// plus one response that may exceed it.
const BUFFER_BYTES_MAX: u64 = (72 << 20) + VALUE_BYTES as u64;

/// The allowed growth of the server's memory in bytes: half of what one copy of the value per stalled client would
/// need.
const GROWTH_BYTES_MAX: u64 = (STALLED_CLIENTS * VALUE_BYTES / 2) as u64;

/// Two keys that are in different partitions when the store has two partitions.
const KEYS: [&str; 2] = ["a", "b"];

fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::new(&server.url()).unwrap()).unwrap()
}

fn fill(server: &Server) {
    for key in KEYS {
        client(server).set(key, vec![b'v'; VALUE_BYTES]).unwrap();
    }
}

/// A request whose response has at least `VALUE_BYTES` of values.
enum Request {
    Rest(Vec<u8>),
    /// An encoded RESP pipeline and the number of commands in it.
    Resp(Vec<u8>, usize),
}

fn rest(line: &str, body: &str) -> Request {
    let head = format!("Host: localhost\r\nAccept: application/cbor\r\nContent-Length: {}", body.len());
    Request::Rest(format!("{line} HTTP/1.1\r\n{head}\r\n\r\n{body}").into())
}

/// Builds a RESP request from `pipeline`, in which commands are separated by `; ` and arguments by spaces.
fn resp(pipeline: &str) -> Request {
    let commands: Vec<_> =
        pipeline.split("; ").map(|line| resp_request(&line.split(' ').collect::<Vec<_>>())).collect();
    Request::Resp(commands.concat(), commands.len())
}

fn value_bytes(reply: &RespReply) -> usize {
    match reply {
        RespReply::Bulk(value) => value.len(),
        RespReply::Array(items) => items.iter().map(value_bytes).sum(),
        RespReply::Null | RespReply::Simple(_) | RespReply::Integer(_) => 0,
        other => panic!("expected values, found {other}"),
    }
}

impl Request {
    fn send(&self, server: &Server) -> RawConnection {
        let (address, bytes) = match self {
            Request::Rest(bytes) => (server.address(), bytes),
            Request::Resp(bytes, _) => (server.resp_address(), bytes),
        };
        let mut connection = RawConnection::open(address);
        connection.send(bytes);
        connection
    }

    fn read(&self, server: &Server) -> usize {
        if let Request::Resp(bytes, commands) = self {
            let mut connection = RespConnection::open(server.resp_address());
            connection.send(bytes);
            return (0..*commands).map(|_| value_bytes(&connection.read())).sum();
        }
        let response = self.send(server).read_response();
        assert_eq!(response.status, 200, "{}", response.text());
        response.body.len()
    }
}

pub(crate) fn process_bytes(server: &Server, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() << 10
}

/// Sends `requests` from many clients that never read, and asserts that memory stays bounded and a reading client is
/// still served.
fn assert_bounded(server: &Server, requests: &[Request]) {
    let client = client(server);
    let buffers = || client.stats().map(|stats| stats.memory.buffers - stats.watch.retained_bytes).unwrap();
    let wait_until = |what: &str, condition: &dyn Fn(u64) -> bool| {
        let deadline = Instant::now() + Duration::from_secs(120);
        while !condition(buffers()) {
            assert!(Instant::now() < deadline, "{what}: {} bytes are counted", buffers());
        }
    };

    // Reset the kernel's record of the server's peak resident memory.
    fs::write(format!("/proc/{}/clear_refs", server.pid()), "5").unwrap();
    let before = process_bytes(server, "VmRSS:");

    let stalled: Vec<_> = requests.iter().cycle().take(STALLED_CLIENTS).map(|request| request.send(server)).collect();
    wait_until("unread responses are counted", &|bytes| bytes >= VALUE_BYTES as u64);
    for request in requests {
        assert!(request.read(server) >= VALUE_BYTES);
    }

    let growth = process_bytes(server, "VmHWM:").saturating_sub(before);
    assert!(growth < GROWTH_BYTES_MAX, "the process grew by {} MiB", growth >> 20);
    wait_until("responses stay within the budget", &|bytes| bytes <= BUFFER_BYTES_MAX);

    drop(stalled);
    wait_until("closed connections release their memory", &|bytes| bytes < 1 << 20);
}

fn batches() -> [Request; 3] {
    [
        rest("POST /v1/mget", r#"{"keys":["a"]}"#),
        rest("POST /v1/txn", r#"{"ops":[{"op":"get","key":"b"}]}"#),
        rest("GET /v1/keys?prefix=a&values=full", ""),
    ]
}

/// A Lua script that increments its second key and returns the value of its first key.
const SCRIPT: &str = "redis.call('INCR',KEYS[2]);return(redis.call('GET',KEYS[1]))";

#[test]
#[ignore = "slow: make test-full"]
fn a_standalone_server_bounds_unread_responses_of_scripts_and_transactions() {
    let server = Server::start_with(FLAGS);
    fill(&server);
    assert_bounded(&server, &[resp(&format!("EVAL {SCRIPT} 2 a n"))]);
    client(&server).set("s", vec![b'v'; 8 << 10]).unwrap();
    assert_bounded(&server, &[resp(&format!("MULTI; INCR n; MGET{}; EXEC", " s".repeat(VALUE_BYTES / (8 << 10))))]);
}

/// Returns write requests that each return the value of `key` and increment `counter` once.
fn writes(key: &str, counter: &str) -> [Request; 4] {
    let ops = format!(r#"{{"ops":[{{"op":"incr","key":"{counter}","by":1}},{{"op":"get","key":"{key}"}}]}}"#);
    [
        resp(&format!("EVAL {SCRIPT} 2 {key} {counter}")),
        resp(&format!("MULTI; INCR {counter}; GET {key}; EXEC")),
        resp(&format!("INCR {counter}; SET {key} unused NX GET")),
        rest("POST /v1/txn", &ops),
    ]
}

/// Pairs of a key to read and a counter to increment: one pair in each of the two partitions, and one pair that spans
/// both.
const WRITTEN: [(&str, &str); 3] = [("a", "{a}n"), ("b", "{b}n"), ("a", "{b}across")];

#[test]
#[ignore = "slow: make test-full"]
fn a_node_bounds_unread_responses_of_writes() {
    let nodes = Nodes::start_with(2, 2, FLAGS);
    fill(&nodes[0]);
    let requests: Vec<_> = WRITTEN.iter().flat_map(|(key, counter)| writes(key, counter)).collect();
    let before = process_bytes(&nodes[1], "VmHWM:");
    assert_bounded(&nodes[0], &requests);
    assert!(process_bytes(&nodes[1], "VmHWM:") < before + GROWTH_BYTES_MAX, "forwarded writes grew the other node");
}

#[test]
fn writes_that_wait_for_memory_take_effect_once() {
    // The memory limit for unsent responses is 24 MiB, so most of these concurrent requests have to wait.
    let nodes = Nodes::start_with(2, 2, FLAGS);
    let node = &nodes[0];
    fill(node);

    std::thread::scope(|scope| {
        for request in WRITTEN.iter().flat_map(|(key, counter)| writes(key, counter)) {
            scope.spawn(move || assert!(request.read(node) >= VALUE_BYTES));
        }
    });

    let mut connection = RespConnection::open(node.resp_address());
    for (_, counter) in WRITTEN {
        connection.send(&resp_request(&["GET", counter]));
        assert_eq!(connection.read(), RespReply::Bulk(b"4".into()), "{counter}");
    }
}

#[test]
fn a_standalone_server_bounds_unread_rest_batches() {
    let server = Server::start_with(FLAGS);
    fill(&server);
    assert_bounded(&server, &batches());
}

#[test]
#[ignore = "slow: make test-full"]
fn a_standalone_server_bounds_unread_mgets_of_small_values() {
    let server = Server::start_with(FLAGS);
    client(&server).set("s", vec![b'v'; 8 << 10]).unwrap();
    assert_bounded(&server, &[resp(&format!("MGET{}", " s".repeat(VALUE_BYTES / (8 << 10))))]);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_follower_bounds_unread_responses() {
    let members = Nodes::unpartitioned_with(2, FLAGS);
    fill(&members[0]);
    let before = process_bytes(&members[0], "VmHWM:");
    assert_bounded(&members[1], &batches());
    assert!(process_bytes(&members[0], "VmHWM:") < before + GROWTH_BYTES_MAX, "forwarded requests grew the leader");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_node_bounds_unread_rest_responses_of_local_and_remote_partitions() {
    let nodes = Nodes::start_with(2, 2, FLAGS);
    fill(&nodes[0]);
    assert_bounded(&nodes[0], &KEYS.map(|key| rest(&format!("GET /v1/keys/{key}"), "")));
    assert_bounded(&nodes[0], &batches());
    assert_bounded(&nodes[0], &[rest("POST /v1/mget", r#"{"keys":["a","missing","d","f"]}"#)]);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_node_bounds_unread_resp_responses_of_local_and_remote_partitions() {
    let nodes = Nodes::start_with(2, 2, FLAGS);
    fill(&nodes[0]);
    assert_bounded(&nodes[0], &[resp("GET a"), resp("GET b"), resp("MGET a missing d f")]);

    let mut pipeline = RespConnection::open(nodes[0].resp_address());
    pipeline.send(&["a", "b", "missing", "a"].map(|key| resp_request(&["GET", key])).concat());
    assert_eq!([(); 4].map(|()| value_bytes(&pipeline.read())), [VALUE_BYTES, VALUE_BYTES, 0, VALUE_BYTES]);
}

/// Fills a list for each key, and returns requests that read the lists.
fn ranges(server: &Server) -> Vec<Request> {
    let mut connection = RespConnection::open(server.resp_address());
    let element = "e".repeat(VALUE_BYTES / 64);
    for key in KEYS.repeat(64) {
        assert!(matches!(connection.command(&["RPUSH", key, &element]), RespReply::Integer(_)));
    }
    vec![resp("LRANGE a 0 -1"), resp("LRANGE b 0 -1"), resp("MULTI; LRANGE a 0 -1; EXEC")]
}

#[test]
#[ignore = "slow: make test-full"]
fn unread_ranges_of_collections_are_bounded() {
    let server = Server::start_with(FLAGS);
    assert_bounded(&server, &ranges(&server));

    let nodes = Nodes::start_with(2, 2, FLAGS);
    assert_bounded(&nodes[0], &ranges(&nodes[0]));
}

#[test]
#[ignore = "slow: make test-full"]
fn unread_paged_strings_are_bounded() {
    let server = Server::start_with(FLAGS);
    fill(&server);
    RespConnection::open(server.resp_address()).command(&["APPEND", "a", "!"]);

    let plain_get = Request::Rest("GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\n\r\n".into());
    let conditional_get = Request::Rest("GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nIf-Match: *\r\n\r\n".into());
    assert_bounded(&server, &[resp("GET a"), plain_get, conditional_get]);
}
