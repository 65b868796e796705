//! Tests that an empty chunked body, which proxies send, is the same as no body.

use kvd_testkit::{Nodes, RawConnection, RawResponse, Server};

use super::support::{ask, code, json, request};
use crate::resp::deployments::{eventually, open};

const ORIGIN: [&str; 2] = ["--set", "http.allowed_origins=https://app.example"];

/// With a shorter timeout, a busy machine causes elections, during which requests fail.
const NO_ELECTIONS: [&str; 2] = ["--set", "cluster.election_timeout=5s"];

const LAST_CHUNK: &[u8] = b"0\r\n\r\n";

/// Sends a request whose chunked body is `chunks`. `head` has the format of [`ask`].
fn ask_chunked(connection: &mut RawConnection, head: &str, chunks: &[u8]) -> RawResponse {
    let separator = if head.ends_with('\n') { "" } else { "\n" };
    connection.send(&request(&format!("{head}{separator}Transfer-Encoding: chunked\n"), b""));
    connection.send(chunks);
    if head.starts_with("HEAD ") { connection.read_head_response() } else { connection.read_response() }
}

fn check_requests(server: &Server) {
    eventually(|| open(server).run_line("RPUSH jobs a b").starts_with("(integer)"));
    let connection = &mut RawConnection::open(server.address());
    let mut ask_empty = |head: &str| ask_chunked(connection, head, LAST_CHUNK);

    assert_eq!(ask_empty("GET /readyz").status, 200);
    assert!(ask_empty("POST /v1/incr/n").status < 300);
    assert_eq!(ask_empty("GET /v1/keys/n").text(), "1");
    assert_eq!(json(&ask_empty("POST /v1/pop/jobs"))["members"][0]["value"], "a");
    assert_eq!(json(&ask_empty("POST /v1/pop/jobs?wait=1h"))["members"][0]["value"], "b");
    assert_eq!(json(&ask_empty("POST /v1/pop/jobs?wait=10ms"))["count"], 0);
    let preflight = "OPTIONS /v1/keys/n\nOrigin: https://app.example\nAccess-Control-Request-Method: PUT\n";
    assert_eq!(ask_empty(preflight).status, 204);
    assert_eq!(ask(server.address(), "GET /v1/keys/n\nContent-Length: 00\n", b"").text(), "1");

    // A body with data is still rejected, and changes nothing.
    for head in ["POST /v1/incr/n", "GET /v1/keys/n", "POST /v1/pop/jobs?wait=1h"] {
        assert_eq!(code(&ask_chunked(connection, head, b"1\r\n5\r\n0\r\n\r\n")), "unexpected-body", "{head}");
    }
    assert_eq!(ask(server.address(), "GET /v1/keys/n", b"").text(), "1");
}

/// Compares the status of every operation in the OpenAPI document with and without the empty body. The unknown parameter makes
/// each request fail at the end of its parsing, so that none has an effect.
fn check_every_route(server: &Server) {
    let document = json(&ask(server.address(), "GET /openapi.json", b""));
    for (path, operations) in document["paths"].as_object().unwrap() {
        for method in operations.as_object().unwrap().keys() {
            let head = format!("{} {}?unknown=1", method.to_uppercase(), path.replace(['{', '}'], ""));
            let expected = ask(server.address(), &head, b"");
            let found = ask_chunked(&mut RawConnection::open(server.address()), &head, LAST_CHUNK);

            assert_eq!(found.status, expected.status, "{head}: {}", found.text());
            if method != "head" && expected.status >= 400 {
                assert_eq!(code(&found), code(&expected), "{head}");
            }
        }
    }
}

fn check_all(server: &Server) {
    check_requests(server);
    check_every_route(server);
}

#[test]
fn an_empty_chunked_body_is_ignored_on_a_standalone_server() {
    check_all(&Server::start_with(&ORIGIN));
}

#[test]
fn an_empty_chunked_body_is_ignored_through_a_follower() {
    check_all(&Nodes::unpartitioned_with(2, &[ORIGIN, NO_ELECTIONS].concat())[1]);
}

#[test]
fn an_empty_chunked_body_is_ignored_with_partitions() {
    let nodes = Nodes::start_with(2, 2, &[ORIGIN, NO_ELECTIONS].concat());
    nodes.settle();
    for node in nodes.iter() {
        check_all(node);
        ask(node.address(), "DELETE /v1/keys/n", b"");
    }
}
