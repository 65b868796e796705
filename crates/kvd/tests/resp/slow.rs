//! Tests slow and idle RESP clients. An idle connection stays open, a client that stalls mid-request or stops reading
//! is disconnected, and a slow reader uses bounded memory.

use kvd_testkit::{RespConnection, Server, resp_request};

const SHORT: &[&str] = &[
    "--set",
    "limits.header_timeout=100ms",
    "--set",
    "limits.body_idle_timeout=200ms",
    "--set",
    "limits.keep_alive_timeout=100ms",
];

#[test]
fn partial_request_times_out_but_idle_connection_does_not() {
    let server = Server::start_with(SHORT);
    let mut idle = RespConnection::open(server.resp_address());
    assert_eq!(idle.run_line("PING"), "PONG");
    let mut untouched = RespConnection::open(server.resp_address());

    for half in [&b"*2\r\n$3\r\nGET\r\n"[..], b"GET a", b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$100000\r\nxxx"] {
        let mut connection = RespConnection::open(server.resp_address());
        connection.send(half);
        assert!(connection.is_closed());
    }

    // The idle connections have now been silent for longer than every timeout.
    assert_eq!(idle.run_line("PING"), "PONG");
    assert_eq!(untouched.run_line("PING"), "PONG");
}

#[test]
fn client_that_does_not_read_is_throttled_then_disconnected() {
    let server = Server::start_with(SHORT);
    let mut lazy = RespConnection::open(server.resp_address());
    lazy.run_line(&format!("SET k {}", "v".repeat(10_000)));

    // Without backpressure, the replies would take gigabytes.
    let gets = resp_request(&["GET", "k"]).repeat(10_000);
    while lazy.try_send(&gets).is_ok() {}

    let mut other = RespConnection::open(server.resp_address());
    while !other.run_line("INFO clients").contains("connected_clients:1\\r") {
        std::thread::yield_now();
    }

    let info = other.run_line("INFO memory");
    let rss: u64 = info.split("used_memory_rss:").nth(1).unwrap().split("\\r").next().unwrap().parse().unwrap();
    assert!(rss < 200 << 20, "{rss} bytes resident");
}

#[test]
fn many_connections_can_be_idle() {
    let server = Server::start();
    let mut idle: Vec<_> = (0..500).map(|_| RespConnection::open(server.resp_address())).collect();
    for connection in &mut idle {
        assert_eq!(connection.run_line("INCR n"), connection_number());
    }

    fn connection_number() -> String {
        use std::sync::atomic::{AtomicUsize, Ordering};
        static NEXT: AtomicUsize = AtomicUsize::new(1);
        format!("(integer) {}", NEXT.fetch_add(1, Ordering::Relaxed)) // the counter publishes no other data
    }
}
