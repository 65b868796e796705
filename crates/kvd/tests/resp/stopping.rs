//! Tests graceful shutdown by signal or by SHUTDOWN, and starting with RESP disabled.

use kvd_testkit::{RespConnection, Server, resp_request};
use rustix::process::Signal;

#[test]
fn shutdown_command_stops_cleanly_and_keeps_acknowledged_writes() {
    let mut server = Server::start();
    let mut connection = RespConnection::open(server.resp_address());
    connection.run_line("SET a 1");

    connection.send(&resp_request(&["SHUTDOWN"]));
    assert!(connection.is_closed());
    assert!(server.wait().success());
    assert!(server.log().contains("SHUTDOWN"), "{}", server.log());

    server.restart();
    let mut connection = RespConnection::open(server.resp_address());
    assert_eq!(connection.run_line("GET a"), "\"1\"");
}

#[test]
fn sigterm_closes_idle_and_partial_connections() {
    let mut server = Server::start();
    let mut idle = RespConnection::open(server.resp_address());
    let mut half = RespConnection::open(server.resp_address());
    assert_eq!(idle.run_line("PING"), "PONG");
    half.send(b"*1\r\n$4\r\nPING\r\n*2\r\n$3\r\nGET\r\n");
    assert_eq!(half.read().to_string(), "PONG");

    server.signal(Signal::TERM);
    assert!(idle.is_closed() && half.is_closed());
    assert!(server.wait().success());
}

#[test]
fn resp_off_opens_no_port() {
    let server = Server::start_with(&["--resp", "off"]);
    assert!(std::panic::catch_unwind(|| server.resp_address()).is_err());
}
