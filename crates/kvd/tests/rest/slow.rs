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
    // Each worker could allocate one body before it notices the others.
    let server = Server::start_with(&[&args[..], &["--set", "server.workers=1"]].concat());
    let client_memory = || json(&ask(server.address(), "GET /v1/stats", b""))["client_memory"].take();

    // Each client sends the start of a 1 MiB body, and stalls.
    let stalled = [(); 6].map(|()| {
        let mut connection = RawConnection::open(server.address());
        connection.send(b"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1048576\r\n\r\n");
        connection.send(&[1; 1000]);
        connection
    });
    let memory = loop {
        let memory = client_memory();
        if memory["waiting"] != 0 && memory["largest"][0]["bytes"].as_u64() >= Some(1 << 20) {
            break memory;
        }
    };

    // One client may exceed the budget. A small request passes those that wait.
    assert!(memory["connection_bytes"].as_u64() <= Some(4 << 20), "{memory}");
    assert!(memory["largest"][0]["client"].as_str().unwrap().starts_with("127.0.0.1:"), "{memory}");
    assert_eq!(ask(server.address(), "PUT /v1/keys/b", &[2; 1000]).status, 201);

    // A large request succeeds once stalled clients have been closed.
    assert_eq!(ask(server.address(), "PUT /v1/keys/c", &vec![2; 1 << 20]).status, 201);
    assert_ne!(client_memory()["closed"], 0);
    let reason = "does not send the rest of its request, because other clients need its memory";
    assert!(server.log().contains(reason), "{}", server.log());

    drop(stalled);
    while client_memory()["connection_bytes"] != 0 {}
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
