//! Tests the limits on unauthenticated clients: what they may send, and that they cannot crowd out other clients.

use kvd_testkit::{RawConnection, RespConnection};

use crate::secure::guarded::{AuthServer, bearer};

#[test]
fn a_body_without_a_token_is_not_waited_for() {
    let guarded = AuthServer::start("", &[]);
    let mut connection = RawConnection::open(guarded.server.address());
    connection.send(b"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 20000000\r\n\r\nbegin");
    let refused = connection.read_response();
    assert_eq!((refused.status, refused.header("www-authenticate")), (401, Some("Bearer")));

    let mut connection = RawConnection::open(guarded.server.address());
    connection.send(b"GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert_eq!(connection.read_response().status, 401);
    assert_eq!(connection.wait_until_closed(), b"");
}

#[test]
fn kvcli_reports_a_missing_token_even_for_large_requests() {
    let guarded = AuthServer::start("", &[]);
    std::fs::write(guarded.path("value"), vec![b'v'; 30 << 20]).unwrap();
    for _ in 0..5 {
        let output = guarded.run("kvcli", &["--url", &guarded.server.url(), "set", "-F", "a=value"]);
        assert_eq!(output.status.code(), Some(6), "{output:?}");
    }
}

#[test]
fn only_small_auth_commands_are_accepted_before_authentication() {
    let guarded = AuthServer::start("", &[]);
    let admin = &guarded.admin;
    for (sent, response) in [
        ("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$20000000\r\n", "(error) ERR Protocol error: invalid bulk length"),
        ("*11\r\n", "(error) ERR Protocol error: invalid multibulk length"),
        ("*1\r\n$4\r\nPING\r\n", "(error) NOAUTH Authentication required."),
        ("*1\r\n$5\r\nHELLO\r\n", "(error) NOAUTH HELLO must be called"),
        ("*2\r\n$4\r\nAUTH\r\n$3\r\nkvd\r\n", "(error) WRONGPASS"),
    ] {
        let mut connection = RespConnection::open(guarded.server.resp_address());
        connection.send(sent.as_bytes());
        let read = connection.read().to_string();
        assert!(read.starts_with(response), "{sent:?}: {read}");
    }

    // A command that is pipelined after AUTH gets the limits of an authenticated client.
    let value = "v".repeat(100_000);
    let mut connection = RespConnection::open(guarded.server.resp_address());
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n${}\r\n{value}\r\n", value.len());
    connection.send(format!("*2\r\n$4\r\nAUTH\r\n${}\r\n{admin}\r\n{set}", admin.len()).as_bytes());
    assert_eq!((connection.read().to_string(), connection.read().to_string()), ("OK".to_owned(), "OK".to_owned()));
}

#[test]
fn unauthenticated_connections_do_not_crowd_out_authenticated_ones() {
    let guarded = AuthServer::start("", &["--workers", "1", "--set", "limits.connections_max=40"]);
    let mut authenticated = guarded.resp(&guarded.admin);
    let unauthenticated: Vec<RawConnection> = (0..200).map(|_| RawConnection::open(guarded.server.address())).collect();
    assert_eq!(authenticated.run_line("SET a 1"), "OK");
    // A new client can connect too, because the oldest unauthenticated connections were closed.
    assert_eq!(guarded.request(&bearer(&guarded.admin), "GET /v1/keys/a", "").text(), "1");
    drop(unauthenticated);
}

#[test]
fn probes_need_no_token_and_learn_no_details() {
    let guarded = AuthServer::start("", &[]);
    for path in ["/healthz", "/readyz", "/openapi.json"] {
        assert_eq!(guarded.request("", &format!("GET {path}"), "").status, 200, "{path}");
    }
    assert_eq!(
        guarded.request("", "GET /no/such", "").status,
        401,
        "unauthenticated clients must not learn which \
         routes exist"
    );
}
