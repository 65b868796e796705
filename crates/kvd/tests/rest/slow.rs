//! Tests timeouts and limits for slow, idle and numerous clients. The timeouts are low to keep the tests fast, but high
//! enough for a prompt client on a busy machine.

use kvd_testkit::{Faults, RawConnection, Server};

use crate::rest::support::{ask, client, code, json};

const SHORT: &[&str] = &[
    "--set",
    "limits.header_timeout=2s",
    "--set",
    "limits.body_idle_timeout=1s",
    "--set",
    "limits.keep_alive_timeout=2s",
];

#[test]
fn partial_headers_and_idle_connections_time_out() {
    let server = Server::start_with(SHORT);
    let mut half = RawConnection::open(server.address());
    half.send(b"GET /v1/keys/a HTTP/1.1\r\nHost: loc");
    let mut idle = RawConnection::open(server.address());
    idle.send(b"GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert_eq!(idle.read_response().status, 404);
    let mut silent = RawConnection::open(server.address());
    assert!(half.is_closed() && idle.is_closed() && silent.is_closed());
}

#[test]
fn stalled_body_gets_408() {
    let server = Server::start_with(SHORT);
    for line in ["PUT /v1/keys/a", "POST /v1/import"] {
        let mut slow = RawConnection::open(server.address());
        slow.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n12345").as_bytes());
        let response = slow.read_response();
        assert_eq!((response.status, code(&response).as_str()), (408, "request-timeout"), "{line}");
    }
    assert_eq!(client(&server).stats().unwrap().keys, 0);
}

#[test]
#[ignore = "slow: make test-full"]
fn client_that_does_not_read_is_disconnected() {
    let server = Server::start_with(SHORT);
    client(&server).set("big", vec![7; 60 << 20]).unwrap();
    let lazy = ["/v1/keys/big", "/v1/export"].map(|path| {
        let mut lazy = RawConnection::open(server.address());
        lazy.send(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes());
        lazy
    });
    wait_until_disconnected(&server);
    drop(lazy);
}

#[test]
fn client_that_does_not_read_its_pipeline_is_disconnected() {
    let server = Server::start_with(SHORT);
    client(&server).set("small", vec![7; 3_000]).unwrap();
    let mut lazy = RawConnection::open(server.address());
    lazy.send(&b"GET /v1/keys/small HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(5_000));
    wait_until_disconnected(&server);
}

/// Waits until the server's only connection is the one that requests the statistics.
fn wait_until_disconnected(server: &Server) {
    let connections = || {
        let stats = ask(server.address(), "GET /v1/stats\nConnection: close\n", b"");
        serde_json::from_slice::<serde_json::Value>(&stats.body).unwrap()["connections"].as_u64().unwrap()
    };
    while connections() > 1 {
        std::thread::yield_now();
    }
}

#[test]
fn total_size_of_in_flight_bodies_is_limited() {
    let limits = ["value_bytes_max=1MiB", "batch_bytes_max=1MiB", "inbound_bytes_max=2MiB"];
    let limits = limits.map(|limit| format!("limits.{limit}"));
    let args: Vec<&str> = limits.iter().flat_map(|limit| ["--set", limit.as_str()]).collect();
    let server = Server::start_with(&args);

    // Two clients each send all but the last byte of a 1 MiB body.
    let begin = || {
        let mut connection = RawConnection::open(server.address());
        connection.send(b"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1048576\r\n\r\n");
        connection.send(&vec![1; (1 << 20) - 1]);
        connection
    };
    let partial = [begin(), begin()];

    // Exclude the commits that are retained for watches.
    let inbound = || {
        let stats = client(&server).stats().unwrap();
        stats.memory.buffers - stats.watch.retained_bytes
    };
    while inbound() < (2 << 20) - 2 {
        std::thread::yield_now();
    }

    // One client at a time may exceed the budget, so the fourth one waits. A small request passes it.
    let borrower = begin();
    let mut waiting = RawConnection::open(server.address());
    let client_memory = || json(&ask(server.address(), "GET /v1/stats", b""))["client_memory"].take();
    while inbound() < 3 << 20 {
        std::thread::yield_now();
    }
    waiting.send(b"PUT /v1/keys/c HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100000\r\n\r\n");
    waiting.send(&[2; 100_000]);
    while client_memory()["waits"] == 0 {
        std::thread::yield_now();
    }
    assert_eq!(ask(server.address(), "PUT /v1/keys/b", &[2; 1000]).status, 201);

    // The stalled clients are closed, and the waiting request succeeds.
    assert_eq!(waiting.read_response().status, 201);
    assert_ne!(client_memory()["closed"], 0);
    assert!(
        server.log().contains("does not send the rest of its request, because other clients need"),
        "{}",
        server.log()
    );

    drop((partial, borrower));
    while inbound() > 0 {
        std::thread::yield_now();
    }
}

#[test]
fn connections_over_the_limit_wait_for_a_free_slot() {
    let server = Server::start_with(&["--set", "limits.connections_max=10"]);
    let mut open: Vec<RawConnection> = (0..10).map(|_| RawConnection::open(server.address())).collect();
    for connection in &mut open {
        connection.send(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n");
        assert_eq!(connection.read_response().status, 200);
    }

    let mut waiting = RawConnection::open(server.address());
    waiting.send(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n");
    drop(open.pop());
    assert_eq!(waiting.read_response().status, 200);
}

#[test]
fn server_starts_if_the_send_buffer_cannot_be_limited() {
    let server = Server::launched(Faults::build().of_unsent_bytes(&["--log-level", "debug"]));
    assert!(server.log().contains("cannot limit the kernel's send buffer"), "{}", server.log());
    assert_eq!(ask(server.address(), "GET /readyz", b"").status, 200);
}
