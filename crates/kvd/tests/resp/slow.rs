//! Tests slow and idle RESP clients. An idle connection stays open, an explicit timeout disconnects a client that stalls
//! mid-request or stops reading, and a client that sends before it reads uses bounded memory.

use kvd_testkit::{RespConnection, RespReply, Server, resp_request};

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

/// Sends numbered ECHO requests without reading, and then returns how many got their text before the first error.
fn echo_before_reading(connection: &mut RespConnection, count: usize) -> usize {
    // The lengths vary, so that the requests straddle the server's reads in many ways.
    let text = |number: usize| format!("{number} ").repeat(1 + number * 7_919 % 8_000);
    for number in 0..count {
        connection.send(&resp_request(&["ECHO", &text(number)]));
    }

    (0..count).take_while(|number| connection.read() == RespReply::Bulk(text(*number).into_bytes())).count()
}

#[test]
fn a_client_can_send_a_whole_pipeline_before_it_reads() {
    let server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());

    assert_eq!(echo_before_reading(&mut connection, 3_000), 3_000);
    assert_eq!(connection.run_line("PING"), "PONG");
}

#[test]
fn each_request_after_the_limit_of_a_pipeline_gets_an_error() {
    let server = Server::start_with(&["--set=limits.batch_bytes_max=1MiB", "--set=limits.value_bytes_max=1MiB"]);
    let mut connection = RespConnection::open(server.resp_address());

    let executed = echo_before_reading(&mut connection, 4_000);
    assert!((1..3_999).contains(&executed), "{executed}");
    for _ in executed + 1..4_000 {
        assert!(connection.read().to_string().contains("the pipeline exceeds limits.batch_bytes_max"));
    }
    assert!(connection.is_closed());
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
