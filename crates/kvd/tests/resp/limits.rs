//! Tests that each limit rejects exactly the RESP requests that exceed it, with an error that explains why.

use kvd_client::{Client, blocking};
use kvd_testkit::{Nodes, RawConnection, RespConnection, RespReply, Server, resp_request};

use super::deployments::{eventually, expect, open};

fn server(limits: &[&str]) -> Server {
    let limits: Vec<_> = limits.iter().map(|limit| format!("limits.{limit}")).collect();
    let args: Vec<&str> = limits.iter().flat_map(|limit| ["--set", limit.as_str()]).collect();
    Server::start_with(&args)
}

#[test]
fn the_destination_of_a_move_is_bounded() {
    let server = server(&["key_bytes_max=10"]);
    let mut connection = RespConnection::open(server.resp_address());
    connection.run_line("RPUSH list m");
    connection.run_line("SADD set m");

    for command in
        ["LMOVE list LONG LEFT LEFT", "RPOPLPUSH list LONG", "BLMOVE list LONG LEFT LEFT 0", "SMOVE set LONG m"]
    {
        let reply = connection.run_line(&command.replace("LONG", &"k".repeat(11)));
        assert_eq!(reply, "(error) ERR key_bytes_max is 10, but this request has 11; use a shorter key", "{command}");
    }
}

#[test]
fn keys_values_and_batches_are_bounded() {
    let server = server(&["key_bytes_max=10", "value_bytes_max=100", "batch_items_max=3"]);
    let mut connection = RespConnection::open(server.resp_address());
    let fits = "k".repeat(10);
    let over = "k".repeat(11);

    assert_eq!(connection.run_line(&format!("SET {fits} 1")), "OK");
    for command in [format!("SET {over} 1"), format!("INCR {over}"), format!("COPY {fits} {over}")] {
        let refused = connection.run_line(&command);
        assert_eq!(refused, "(error) ERR key_bytes_max is 10, but this request has 11; use a shorter key", "{command}");
    }

    // Longer keys can still be read and deleted, because they may have been stored under a higher limit.
    for (command, reply) in
        [("GET", "(nil)"), ("DEL", "(integer) 0"), ("TTL", "(integer) -2"), ("EXISTS", "(integer) 0")]
    {
        assert_eq!(connection.run_line(&format!("{command} {over}")), reply);
    }

    // Other commands in the same pipeline still succeed.
    let pipeline = [resp_request(&["GET", &fits]), resp_request(&["INCR", &over]), resp_request(&["GET", &fits])];
    connection.send(&pipeline.concat());
    let replies: Vec<_> = (0..3).map(|_| connection.read().to_string()).collect();
    assert_eq!(
        replies,
        ["\"1\"", "(error) ERR key_bytes_max is 10, but this request has 11; use a shorter key", "\"1\""]
    );

    assert_eq!(connection.run_line(&format!("SET a {}", "v".repeat(100))), "OK");
    let too_long = "(error) ERR string exceeds maximum allowed size (proto-max-bulk-len)";
    assert_eq!(connection.run_line("APPEND a x"), too_long);
    assert_eq!(connection.run_line("SETRANGE a 100 x"), too_long);
    assert_eq!(connection.run_line("STRLEN a"), "(integer) 100");

    let refused = connection.run_line("MSET a 1 b 2 c 3 d 4");
    assert_eq!(
        refused,
        "(error) ERR batch_items_max is 3, but this request has 4; send fewer items at once, or raise that limit"
    );
    assert_eq!(connection.run_line("EXISTS b"), "(integer) 0");
    assert_eq!(connection.run_line(&format!("SET a {}", "v".repeat(101))), too_long);

    // An argument that exceeds both the value limit and the longest possible key is skipped without being stored.
    expect(&mut connection, "MULTI; DEL a", &["OK", "QUEUED"]);
    let refused = connection.command(&["SET", "a", &"v".repeat(65_537)]).to_string();
    assert!(refused.starts_with("(error) ERR an argument of 65537 bytes exceeds limits.value_bytes_max"), "{refused}");
    assert!(connection.run_line("EXEC").starts_with("(error) EXECABORT"));
    assert_eq!(connection.run_line("STRLEN a"), "(integer) 100");
}

#[test]
fn oversized_transaction_is_rejected_entirely() {
    let server = server(&["transaction_ops_max=3"]);
    let mut connection = RespConnection::open(server.resp_address());
    connection.run_line("MULTI");
    for _ in 0..3 {
        assert_eq!(connection.run_line("INCR n"), "QUEUED");
    }

    let refused = connection.run_line("INCR n");
    assert_eq!(
        refused,
        "(error) ERR transaction_ops_max is 3, but this request has 4; use a smaller transaction, or raise that limit"
    );
    assert!(connection.run_line("EXEC").starts_with("(error) EXECABORT"));
    assert_eq!(connection.run_line("EXISTS n"), "(integer) 0");

    let refused = connection.run_line("WATCH a b c d");
    assert_eq!(
        refused,
        "(error) ERR transaction_ops_max is 3, but this request has 4; use a smaller transaction, or raise that limit"
    );
}

#[test]
fn connection_limit_is_shared_by_both_protocols() {
    let server = server(&["connections_max=4"]);
    let mut rest: Vec<_> = (0..2).map(|_| RawConnection::open(server.address())).collect();
    for connection in &mut rest {
        connection.send(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n");
        assert_eq!(connection.read_response().status, 200);
    }

    let mut resp: Vec<_> = (0..2).map(|_| RespConnection::open(server.resp_address())).collect();
    for connection in &mut resp {
        assert_eq!(connection.run_line("PING"), "PONG");
    }

    let mut waiting = RespConnection::open(server.resp_address());
    waiting.send(b"PING\r\n");
    drop(rest.pop());
    assert_eq!(waiting.read().to_string(), "PONG");
}

#[test]
fn large_idle_transaction_times_out() {
    let server = server(&["body_idle_timeout=1s"]);
    let open = |bytes: usize| {
        let mut connection = RespConnection::open(server.resp_address());
        connection.run_line("MULTI");
        assert_eq!(connection.run_line(&format!("SET a {}", "v".repeat(bytes))), "QUEUED");
        connection
    };
    let mut small = open(1_000);
    assert!(open(100_000).is_closed());
    assert_eq!(small.run_line("EXEC"), "[OK]");
}

#[test]
fn total_size_of_in_flight_requests_is_limited() {
    let server = server(&["value_bytes_max=1MiB", "batch_bytes_max=1MiB", "inbound_bytes_max=2MiB"]);
    let begin = || {
        let mut connection = RespConnection::open(server.resp_address());
        connection.send(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1000000\r\n");
        connection
    };

    let mut partial = [begin(), begin()];
    for connection in &mut partial {
        connection.send(&vec![b'x'; 999_999]);
    }
    let client = blocking::Client::new(Client::new(&server.url()).unwrap()).unwrap();
    // The first few KiB of each request do not count towards buffer memory.
    while client.stats().unwrap().memory.buffers < 2 * 990_000 {
        std::thread::yield_now();
    }

    // Further requests exceed the budget one at a time, instead of failing.
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut connection = begin();
                connection.send(&[&[b'x'; 1_000_000][..], b"\r\n"].concat());
                assert_eq!(connection.read().to_string(), "OK");
            });
        }
    });

    for connection in &mut partial {
        connection.send(b"x\r\n");
        assert_eq!(connection.read().to_string(), "OK");
    }

    // The buffer memory of the earlier requests has been released, so two more requests fit.
    let mut more = [begin(), begin()];
    for connection in &mut more {
        connection.send(&[&[b'x'; 1_000_000][..], b"\r\n"].concat());
    }
    for connection in &mut more {
        assert_eq!(connection.read().to_string(), "OK");
    }
}

#[test]
fn client_names_and_library_info_are_limited() {
    let server = server(&[]);
    let mut connection = RespConnection::open(server.resp_address());
    let fits = "n".repeat(256);
    let over = "n".repeat(257);

    for (prefix, subject) in [
        ("HELLO 2 SETNAME", "Client names"),
        ("CLIENT SETNAME", "Client names"),
        ("CLIENT SETINFO LIB-NAME", "lib-name"),
        ("CLIENT SETINFO lib-ver", "lib-ver"),
    ] {
        let refused = connection.run_line(&format!("{prefix} {over}"));
        assert_eq!(refused, format!("(error) ERR {subject} cannot be longer than 256 bytes, got 257"), "{prefix}");
        assert!(!connection.run_line(&format!("{prefix} {fits}")).starts_with("(error)"), "{prefix}");
    }

    assert_eq!(connection.run_line("CLIENT LIST").matches(&fits).count(), 3);
}

#[test]
fn command_introspection_replies_are_limited() {
    let server = server(&[]);
    let mut connection = RespConnection::open(server.resp_address());
    for command in ["DOCS", "INFO"] {
        assert!(matches!(connection.run_line(&format!("COMMAND {command}{}", " set".repeat(512))).get(..1), Some("[")));
        let refused = connection.run_line(&format!("COMMAND {command}{}", " set".repeat(513)));
        let name = format!("command|{}", command.to_ascii_lowercase());
        assert_eq!(refused, format!("(error) ERR '{name}' takes at most 512 names, got 513"));
    }

    connection.run_line("MULTI");
    for _ in 0..500 {
        assert_eq!(connection.run_line("COMMAND DOCS"), "QUEUED");
    }
    assert_eq!(connection.run_line("INCR n"), "QUEUED");

    let RespReply::Array(replies) = connection.command(&["EXEC"]) else { panic!("expected an array") };
    assert_eq!(replies.len(), 501);
    let is_refused = |reply: &RespReply| reply.to_string().contains("exceed 1 MiB");
    let served = replies.iter().take_while(|reply| !is_refused(reply)).count();
    assert!((2..100).contains(&served), "{served}");
    assert!(replies[served..500].iter().all(is_refused));
    assert_eq!(replies[500].to_string(), "(integer) 1", "replies to data commands are not limited");
}

#[test]
fn errors_truncate_client_input() {
    let server = server(&[]);
    let mut connection = RespConnection::open(server.resp_address());
    let long = "x".repeat(60_000);
    for command in [
        format!("{long} a"),
        format!("NOSUCH {long} {long}"),
        format!("CLIENT {long}"),
        format!("EXPIRE a 1 {long}"),
        format!("HELLO 3 {long}"),
        format!("CLIENT LIST TYPE {long}"),
        format!("CLIENT SETINFO {long} x"),
        format!("CONFIG SET {long} x"),
    ] {
        let refused = connection.run_line(&command);
        assert!(refused.starts_with("(error) ERR ") && refused.contains("xxx") && refused.len() < 400, "{refused}");
    }
}

fn check_exceeded_limit_aborts_transaction(server: &Server) {
    let client = &mut open(server);
    let element = "x".repeat(100_000);
    eventually(|| client.run_line("SADD ready 1").starts_with("(integer)"));
    for _ in 0..40 {
        client.command(&["RPUSH", "l", &element]);
    }

    expect(client, "MULTI; LRANGE l 0 -1; DEL l", &["OK", "QUEUED", "QUEUED"]);
    let reply = client.run_line("EXEC");
    assert!(reply.starts_with("(error) ERR batch_bytes_max is 2097152, but the reply has"), "{reply:.200}");
    expect(client, "LLEN l", &["(integer) 40"]);

    let long_key = format!("{{l}}{}", "k".repeat(100));
    expect(client, &format!("MULTI; DEL l; SET {long_key} 1"), &["OK", "QUEUED", "QUEUED"]);
    let reply = client.run_line("EXEC");
    assert!(reply.starts_with("(error) ERR key_bytes_max"), "{reply}");

    let impossible_key = format!("{{l}}{}", "k".repeat(70_000));
    expect(client, "MULTI; DEL l", &["OK", "QUEUED"]);
    assert!(client.command(&["SET", &impossible_key, "1"]).to_string().contains("a key may have at most"));
    assert!(client.run_line("EXEC").starts_with("(error) EXECABORT"));

    expect(client, "MULTI; DEL {l}other", &["OK", "QUEUED"]);
    client.command(&["EVAL", "return redis.pcall('LRANGE', KEYS[1], 0, -1)", "1", "l"]);
    expect(client, "DEL l", &["QUEUED"]);
    let reply = client.run_line("EXEC");
    assert!(reply.starts_with("(error) ERR batch_bytes_max"), "{reply:.200}");
    expect(client, "LLEN l", &["(integer) 40"]);
}

#[test]
fn a_transaction_that_exceeds_a_limit_changes_nothing_in_any_mode() {
    let limits = ["limits.batch_bytes_max=2MiB", "limits.value_bytes_max=1MiB", "limits.key_bytes_max=100"];
    let flags: Vec<_> = limits.into_iter().flat_map(|limit| ["--set", limit]).collect();

    check_exceeded_limit_aborts_transaction(&Server::start_with(&flags));
    check_exceeded_limit_aborts_transaction(&Nodes::unpartitioned_with(2, &flags)[1]);
    for node in Nodes::start_with(2, 2, &flags).iter() {
        check_exceeded_limit_aborts_transaction(node);
        expect(&mut open(node), "DEL l", &["(integer) 1"]);
    }
}

#[test]
fn operations_on_strings_have_the_limits_of_other_string_commands() {
    let server = Server::start_with(&["--set=limits.value_bytes_max=10", "--set=limits.batch_items_max=3"]);
    let client = &mut open(&server);

    // Only the stored value counts towards `value_bytes_max`.
    expect(client, "SETBIT a-key-of-17-bytes 1 1; SET k v IFNE a-long-operand", &["(integer) 0", "OK"]);
    assert!(client.run_line("SET k a-value-of-19-bytes IFNE x").starts_with("(error) ERR"));
    assert!(client.run_line("BITOP OR d a b c").contains("batch_items_max"));
}
