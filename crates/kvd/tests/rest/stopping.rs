//! Tests graceful shutdown: acknowledged writes are kept, in-flight requests finish, and no new requests start.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use kvd_testkit::{RawConnection, Server};
use rustix::process::Signal;

use crate::rest::support::{client, request};

#[test]
fn shutdown_finishes_requests_and_closes_idle_connections() {
    let mut server = Server::start();
    let mut idle = RawConnection::open(server.address());
    idle.send(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert_eq!(idle.read_response().status, 200);
    let mut upload = RawConnection::open(server.address());
    upload.send(b"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 10\r\n\r\n");
    assert_eq!(upload.read_response().status, 100, "the server is waiting for the body");

    server.signal(Signal::TERM);
    assert!(idle.is_closed());
    upload.send(b"0123456789");
    assert_eq!(upload.read_response().status, 201);
    assert!(upload.is_closed());
    assert!(server.wait().success());
}

#[test]
fn a_small_request_in_flight_announces_the_end_of_its_connection() {
    let mut server = Server::start_with(&["--set", "script.time_max=3s"]);
    let mut connection = RawConnection::open(server.address());
    connection
        .send(&[request("GET /readyz", b""), request("POST /v1/redis", br#"["EVAL","while true do end",0]"#)].concat());
    assert_eq!(connection.read_response().status, 200, "an earlier response does not wait for the script");

    server.signal(Signal::TERM);
    assert_eq!(connection.read_response().header("connection"), Some("close"));
    assert!(connection.is_closed());
    assert!(server.wait().success());
}

#[test]
fn unfinished_request_is_aborted_after_the_timeout() {
    let mut server = Server::start_with(&["--set", "server.stop_timeout=200ms"]);
    let mut upload = RawConnection::open(server.address());
    upload.send(b"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 10\r\n\r\n");
    assert_eq!(upload.read_response().status, 100);

    server.signal(Signal::TERM);
    assert!(!server.wait().success());
    assert!(server.log().contains("1 connections were still busy"), "{}", server.log());
}

#[test]
fn shutdown_under_load_sends_no_partial_responses() {
    let mut server = Server::start();
    let acknowledged = AtomicUsize::new(0);

    thread::scope(|scope| {
        for thread in 0..4 {
            let server = &server;
            let acknowledged = &acknowledged;
            let client = client(server);
            scope.spawn(move || {
                for n in 0.. {
                    match client.set(format!("{thread}/{n}"), "v") {
                        Ok(written) => assert!(written.created),
                        // The connection may be refused or closed, but the server must not send an error response.
                        Err(error) => {
                            assert!(error.status().is_none(), "{error}");
                            break;
                        }
                    }
                    acknowledged.fetch_add(1, Ordering::Relaxed); // the counter publishes no other data
                }
            });
        }

        // Relaxed: the counter publishes no other data.
        while acknowledged.load(Ordering::Relaxed) < 1000 {
            thread::yield_now();
        }
        server.signal(Signal::TERM);
    });
    assert!(server.wait().success());

    // The last log line reports the number of keys.
    let log = server.log();
    let keys: usize =
        log.rsplit("\"keys\":").next().and_then(|rest| rest.split([',', '}']).next()).unwrap().parse().unwrap();
    let acknowledged = acknowledged.into_inner();
    assert!(keys >= acknowledged, "{keys} keys for {acknowledged} acknowledged sets:\n{log}");
}

#[test]
fn connection_is_idle_after_a_large_pipeline() {
    let mut server = Server::start();
    client(&server).set("a", "1").unwrap();
    const HEAD: &str = "GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nX: ";
    let get = |bytes: usize| format!("{HEAD}{}\r\n\r\n", "x".repeat(bytes - HEAD.len() - 4));

    let mut connection = RawConnection::open(server.address());
    // The first pipeline exceeds the server's read buffer, and the second fills it exactly.
    for gets in [get(100).repeat(1_000), get(100).repeat(160) + &get(384)] {
        connection.send(gets.as_bytes());
        for _ in 0..gets.matches("GET").count() {
            assert_eq!(connection.read_response().status, 200);
        }
    }

    assert!(server.stop().success(), "no request had to be aborted");
    assert!(connection.is_closed());
}
