//! Tests that scripts and transactions finish whatever conflicts with them, and that reads continue while writes wait.

use std::thread;

use kvd_testkit::{Nodes, RawConnection, RespConnection, RespReply, Server, resp_request};

use super::deployments::{eventually, expect, open};

/// Increments a key without declaring it, so that the lanes do not hold the script back.
const UNDECLARED_WRITE: [&str; 4] = ["EVAL", "return redis.call('incr', '{k}runs')", "1", "{k}other"];

/// Sends requests in batches, and returns the last reply.
fn send_all(client: &mut RespConnection, requests: impl Iterator<Item = String>) -> RespReply {
    let mut last = None;
    for batch in Vec::from_iter(requests).chunks(1_000) {
        client.send(format!("{}\r\n", batch.join("\r\n")).as_bytes());
        for _ in batch {
            last = Some(client.read());
        }
    }
    last.unwrap()
}

/// Creates keys of which one expires every 6 ms.
fn create_expiring_keys(client: &mut RespConnection, count: usize) {
    let reply = send_all(client, (1..=count).rev().map(|number| format!("SET {{k}}:{number} v PX {}", 6 * number)));
    assert_eq!(reply.to_string(), "OK");
}

fn check_progress(server: &Server) {
    const KEYS: usize = 12_000;
    let client = &mut open(server);

    create_expiring_keys(client, KEYS);
    assert_eq!(client.run_line("MULTI"), "OK");
    let expires = (1..=KEYS).map(|number| format!("EXPIRE {{k}}:{number} 3600"));
    let reply = send_all(client, expires.chain(["EXEC".to_owned()]));
    let RespReply::Array(replies) = reply else { panic!("{reply}") };
    let RespReply::Array(keys) = client.command(&["KEYS", "{k}:*"]) else { panic!("expected keys") };
    assert_eq!(keys.len(), replies.iter().filter(|reply| **reply == RespReply::Integer(1)).count());

    let slow = "redis.call('incr', KEYS[1]) local start = os.clock() while os.clock() < start + 0.05 do end return 1";
    let mut writes = 0;
    thread::scope(|scope| {
        let script = scope.spawn(|| open(server).command(&["EVAL", slow, "1", "{k}runs"]));
        while !script.is_finished() {
            assert!(matches!(client.command(&UNDECLARED_WRITE), RespReply::Integer(_)));
            writes += 1;
        }
        assert_eq!(script.join().unwrap(), RespReply::Integer(1));
    });
    assert_eq!(client.run_line("GET {k}runs"), format!("\"{}\"", writes + 1));
}

#[test]
fn conflicting_work_finishes_on_a_standalone_server() {
    let server = Server::start();
    check_progress(&server);

    let client = &mut open(&server);
    create_expiring_keys(client, 12_000);
    let script = "for _, key in ipairs(redis.call('keys', '*')) do redis.call('del', key) end return 1";
    assert_eq!(client.command(&["EVAL", script, "0"]), RespReply::Integer(1));
    assert_eq!(client.run_line("KEYS *"), "[]");
}

#[test]
fn conflicting_work_finishes_in_a_cluster() {
    check_progress(&Nodes::unpartitioned(3)[1]);
}

#[test]
fn conflicting_work_finishes_with_partitions() {
    check_progress(&Nodes::start(2, 3)[1]);
}

/// Makes a script conflict until it is in its last attempt, and returns its connection. That attempt lasts until the channel
/// `go3` has a subscriber.
pub(crate) fn begin_last_attempt(server: &Server) -> RespConnection {
    let script = "local run = redis.call('get', '{k}runs') or '0' \
        redis.call('keys', 'none') redis.call('set', 'done', 1) redis.log(redis.LOG_WARNING, 'run number ' .. run) \
        while redis.call('pubsub', 'numsub', 'go' .. run)[2] == 0 do end return run";
    let mut client = open(server);
    client.send(&resp_request(&["EVAL", script, "0"]));

    let mut subscriber = open(server);
    for run in 0..3 {
        eventually(|| server.log().contains(&format!("run number {run}")));
        open(server).command(&UNDECLARED_WRITE);
        subscriber.run_line(&format!("SUBSCRIBE go{run}"));
    }
    eventually(|| server.log().contains("run number 3"));
    client
}

#[test]
fn reads_continue_while_many_writes_wait_in_order() {
    let server = Server::start_with(&["--set", "server.workers=1", "--set", "script.time_max=50s"]);
    let mut script = begin_last_attempt(&server);

    let mut writers = Vec::from_iter((0..100).map(|_| open(&server)));
    for (number, writer) in writers.iter_mut().enumerate() {
        let first = ["SET K 1", "MSET K 1 other 1", "EVAL \"return redis.call('set', 'K', 1)\" 0"][number % 3];
        writer.send(format!("{first}\r\nINCR K\r\nGET K\r\n").replace('K', &format!("k{number}")).as_bytes());
    }
    let mut rest = RawConnection::open(server.address());
    rest.send(b"PUT /v1/keys/rest HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n1");

    let reader = &mut open(&server);
    expect(reader, "GET done; EXISTS k0 k1 k2 rest; KEYS k*", &["(nil)", "(integer) 0", "[]"]);
    expect(reader, "MULTI; GET {k}runs; EXEC", &["OK", "QUEUED", r#"["3"]"#]);
    assert_eq!(reader.command(&["EVAL", "return redis.call('get', '{k}runs')", "0"]).to_string(), r#""3""#);
    #[cfg(target_os = "linux")]
    assert!(std::fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap().count() < 40);

    reader.run_line("SUBSCRIBE go3");
    assert_eq!(script.read().to_string(), r#""3""#);
    assert_eq!(rest.read_response().status, 201);
    for writer in &mut writers {
        assert_eq!([(); 3].map(|()| writer.read().to_string()), ["OK", "(integer) 2", r#""2""#]);
    }
}

#[test]
fn an_endless_last_attempt_ends_at_the_time_limit_without_a_change() {
    let server = Server::start_with(&["--set", "script.time_max=3s"]);
    let mut script = begin_last_attempt(&server);

    // The TTL is shorter than the wait, so it must not count from the frozen time.
    let writer = &mut open(&server);
    expect(writer, "SET late 1 PX 1500; MGET late done", &["OK", r#"["1", (nil)]"#]);

    let error = script.read().to_string();
    assert!(error.starts_with("(error) ERR the script ran for more than 3 s"), "{error}");
    eventually(|| writer.run_line("GET late") == "(nil)");
}
