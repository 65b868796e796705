//! Tests RESP with `--fsync always`: a pipeline sees its own writes before they are visible to other clients, and
//! acknowledged writes survive a kill.

use kvd_client::blocking::Client;
use kvd_testkit::{RespConnection, RespReply, Server, resp_request};

#[test]
fn a_pipeline_sees_its_own_writes_before_they_are_on_disk() {
    let server = Server::start_with(&["--fsync", "always"]);
    let mut connection = RespConnection::open(server.resp_address());
    for round in 0..50 {
        let value = format!("v{round}");
        let pipeline = [
            resp_request(&["SET", "a", &value]),
            resp_request(&["GET", "a"]),
            resp_request(&["MGET", "a", "b"]),
            resp_request(&["TYPE", "a"]),
            resp_request(&["DEL", "a"]),
            resp_request(&["EXISTS", "a"]),
            resp_request(&["GET", "a"]),
            resp_request(&["SET", "a", &value]),
            resp_request(&["SCAN", "0"]),
            resp_request(&["MULTI"]),
            resp_request(&["GET", "a"]),
            resp_request(&["EXEC"]),
            resp_request(&["DEL", "a"]),
            resp_request(&["KEYS", "*"]),
        ];
        connection.send(&pipeline.concat());

        let replies: Vec<_> = (0..pipeline.len()).map(|_| connection.read().to_string()).collect();
        let quoted = format!("\"{value}\"");
        assert_eq!(
            replies,
            [
                "OK",
                &quoted,
                &format!("[{quoted}, (nil)]"),
                "string",
                "(integer) 1",
                "(integer) 0",
                "(nil)",
                "OK",
                "[\"0\", [\"a\"]]",
                "OK",
                "QUEUED",
                &format!("[{quoted}]"),
                "(integer) 1",
                "[]",
            ]
        );
    }
}

#[test]
fn acknowledged_writes_survive_a_kill() {
    let mut server = Server::start_with(&["--fsync", "always"]);
    let mut connection = RespConnection::open(server.resp_address());
    for n in 1..=20 {
        connection.send(&resp_request(&["INCR", "n"]).repeat(10));
        for at in 0..10 {
            assert_eq!(connection.read(), RespReply::Integer((n - 1) * 10 + at + 1));
        }
    }

    connection.run_line("MULTI");
    connection.run_line("SET x 1");
    connection.run_line("SET y 1");
    assert_eq!(connection.run_line("EXEC"), "[OK, OK]");

    server.kill();
    server.restart();
    let mut connection = RespConnection::open(server.resp_address());
    assert_eq!(connection.run_line("MGET n x y"), r#"["200", "1", "1"]"#);
}

#[test]
fn a_recomputed_bitmap_is_journaled_as_its_difference() {
    let mut server = Server::start_with(&["--fsync", "always"]);
    let client = Client::new(kvd_client::Client::new(&server.url()).unwrap()).unwrap();
    let journal_bytes = || client.stats().unwrap().durability.journal_bytes;

    let mut connection = RespConnection::open(server.resp_address());
    connection.run_line("SETBIT monday 64000 1");
    connection.run_line("BITOP OR week monday tuesday");
    connection.run_line("EXPIRE week 1000");
    connection.run_line("SETBIT tuesday 7 1");

    let before = journal_bytes();
    assert_eq!(connection.run_line("BITOP OR week monday tuesday"), "(integer) 8001");
    assert!((before + 1..before + 1_000).contains(&journal_bytes()));

    server.kill();
    server.restart();

    let mut connection = RespConnection::open(server.resp_address());
    assert_eq!(connection.run_line("BITCOUNT week"), "(integer) 2");
    assert_eq!(connection.run_line("TTL week"), "(integer) -1");
}
