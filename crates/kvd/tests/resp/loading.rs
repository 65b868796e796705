//! Tests clients that connect while the store is loading. Commands that need data get a LOADING error, and succeed on
//! the same connection afterwards.

use std::net::SocketAddr;
use std::{process, thread};

use kvd_testkit::{Faults, RawConnection, RespConnection, Server};

#[test]
fn data_commands_fail_while_loading_and_others_succeed() {
    // All of 127.0.0.0/8 is loopback, so fixed ports are free on an address derived from the process ID.
    let [_, a, b, c] = process::id().to_be_bytes();
    let resp = SocketAddr::from(([127, a, b, c], 6679));
    let rest = SocketAddr::from(([127, a, b, c], 7480));
    let mut server = Server::start();
    RespConnection::open(server.resp_address()).run_line("SET a 1");
    assert!(server.stop().success());

    let faults = Faults::build();
    *server.launch_mut() = faults.of_start(&["--listen", &rest.to_string(), "--resp", &resp.to_string()]);
    let starting = thread::spawn(move || {
        server.restart();
        server
    });
    let held = faults.hold();

    let mut connection = RespConnection::open(resp);
    let loading = "(error) LOADING kvd is loading the dataset in memory";
    for command in ["GET a", "SET a 2", "PING", "DBSIZE", "KEYS *", "SCAN 0", "FLUSHALL", "OBJECT ENCODING a", "BGSAVE"]
    {
        assert_eq!(connection.run_line(command), loading, "{command}");
    }

    for (command, reply) in [("ECHO hi", "\"hi\""), ("SELECT 0", "OK"), ("CONFIG GET save", "[\"save\", \"\"]")] {
        assert_eq!(connection.run_line(command), reply, "{command}");
    }
    assert!(connection.run_line("HELLO").contains("\"server\", \"redis\""));
    assert!(connection.run_line("INFO persistence").contains("\\r\\nloading:1\\r\\n"));

    let mut probe = RawConnection::open(rest);
    probe.send(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert_eq!(probe.read_response().status, 503);

    drop(held);
    let server = starting.join().unwrap();
    assert_eq!(server.resp_address(), resp);
    assert_eq!(connection.run_line("GET a"), "\"1\"");
    assert!(connection.run_line("INFO persistence").contains("\\r\\nloading:0\\r\\n"));
}
