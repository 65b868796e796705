//! Tests a disk whose writes or fsyncs block, with the default durability. Writes are not acknowledged before the operating
//! system has them, reads never wait for the disk, and writes do not wait for an fsync.

use std::thread;

use kvd_client::blocking::Client;
use kvd_testkit::{DiskCalls, Faults, RawConnection, RespConnection, RespReply, Server, Stall, resp_request};

use crate::cluster::trio::eventually;

const ONE_WORKER: &[&str] = &["--set", "server.workers=1"];

fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::new(&server.url()).unwrap()).unwrap()
}

fn wait_for_blocked_call(stall: &Stall) {
    eventually(|| stall.has_blocked_call().then_some(()).ok_or("no call has stalled".to_owned()));
}

/// Opens a connection, and sends a command without reading its reply.
fn send(server: &Server, command: &[&str]) -> RespConnection {
    let mut connection = RespConnection::open(server.resp_address());
    connection.send(&resp_request(command));
    connection
}

fn write_until_closed(connection: &mut RespConnection) {
    let request = resp_request(&["INCR", "counter"]);
    while connection.try_send(&request).is_ok() && connection.try_read().is_some() {}
}

/// Reads the key `stored` in several ways, on new connections.
fn assert_reads_work(server: &Server) {
    let mut reader = RespConnection::open(server.resp_address());
    for (line, expected) in [
        ("GET stored", "\"1\""),
        ("EXISTS stored missing", "(integer) 1"),
        ("STRLEN stored", "(integer) 1"),
        ("HGET missing field", "(nil)"),
        ("MGET stored", "[\"1\"]"),
        ("KEYS stor*", "[\"stored\"]"),
        ("EVAL \"return redis.call('GET', KEYS[1])\" 1 stored", "\"1\""),
        ("WATCH stored", "OK"),
        ("MULTI", "OK"),
        ("GET stored", "QUEUED"),
        ("EXEC", "[\"1\"]"),
    ] {
        assert_eq!(reader.run_line(line), expected, "{line}");
    }

    let rest = client(server);
    assert_eq!(rest.get("stored").unwrap().unwrap().bytes, "1");
    assert!(rest.stats().unwrap().keys > 0);
}

#[test]
fn stalled_writes_delay_every_acknowledgement_but_no_read() {
    let faults = Faults::build();
    let mut server = Server::launched(faults.of_stalls(ONE_WORKER));
    let mut first = RespConnection::open(server.resp_address());
    let mut other = RespConnection::open(server.resp_address());
    assert_eq!(other.run_line("PING"), "PONG");
    assert_eq!(first.run_line("SET stored 1"), "OK");
    assert_eq!(first.run_line("RPUSH jobs job"), "(integer) 1");

    let stall = faults.stall(DiskCalls::Writes);
    first.send(&resp_request(&["SET", "new", "2"]));
    wait_for_blocked_call(&stall);
    eventually(|| (other.run_line("GET new") == "\"2\"").then_some(()).ok_or("the SET has not run".to_owned()));

    // The first two writes change nothing, but only because of a commit that a crash would lose.
    let mut waiting = [
        (send(&server, &["SETNX", "new", "3"]), "(integer) 0"),
        (send(&server, &["EVAL", "return redis.call('SETNX', KEYS[1], 3)", "1", "new"]), "(integer) 0"),
        (send(&server, &["BLPOP", "jobs", "0"]), "[\"jobs\", \"job\"]"),
        (first, "OK"),
    ];
    assert_reads_work(&server);
    for (connection, expected) in &waiting {
        assert!(connection.is_silent(), "{expected} was sent before the journal had the commit");
    }

    drop(stall);
    for (connection, expected) in &mut waiting {
        assert_eq!(connection.read().to_string(), *expected);
    }

    server.kill();
    server.restart();
    let mut after = RespConnection::open(server.resp_address());
    assert_eq!([after.run_line("GET new"), after.run_line("LLEN jobs")], ["\"2\"", "(integer) 0"]);
}

#[test]
fn a_delete_by_prefix_waits_for_the_deletions_of_other_clients() {
    let faults = Faults::build();
    let server = Server::launched(faults.of_stalls(ONE_WORKER));
    let mut reader = RespConnection::open(server.resp_address());
    assert_eq!(reader.run_line("MSET stored 1 old/a 1"), "OK");

    let stall = faults.stall(DiskCalls::Writes);
    let _first = send(&server, &["DEL", "old/a"]);
    wait_for_blocked_call(&stall);
    while reader.run_line("EXISTS old/a") != "(integer) 0" {}

    let mut second = RawConnection::open(server.address());
    second.send(b"DELETE /v1/keys?prefix=old/ HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert_reads_work(&server);
    assert!(second.is_silent(), "a crash would bring the key back");

    drop(stall);
    assert_eq!(second.read_response().status, 200);
}

#[test]
fn new_connections_avoid_a_worker_that_appends_for_a_lone_client() {
    let faults = Faults::build();
    let mut server = Server::launched(faults.of_stalls(&["--set", "server.workers=2"]));
    let mut writer = RespConnection::open(server.resp_address());
    for _ in 0..100 {
        assert_eq!(writer.run_line("SET stored 1"), "OK");
    }

    thread::scope(|scope| {
        scope.spawn(|| write_until_closed(&mut writer));

        let stall = faults.stall(DiskCalls::Writes);
        wait_for_blocked_call(&stall);
        for _ in 0..4 {
            assert_reads_work(&server);
        }
        server.kill();
    });
}

#[test]
fn a_stall_during_continuous_writes_delays_no_reader_on_the_same_worker() {
    let faults = Faults::build();
    let mut server = Server::launched(faults.of_stalls(ONE_WORKER));
    let mut reader = RespConnection::open(server.resp_address());
    let mut writer = RespConnection::open(server.resp_address());
    assert_eq!(writer.run_line("SET stored 1"), "OK");
    assert_eq!(reader.run_line("GET stored"), "\"1\"");

    thread::scope(|scope| {
        scope.spawn(|| write_until_closed(&mut writer));
        while matches!(reader.command(&["STRLEN", "counter"]), RespReply::Integer(..3)) {}

        let stall = faults.stall(DiskCalls::Writes);
        wait_for_blocked_call(&stall);
        assert_eq!(reader.run_line("GET stored"), "\"1\"");
        assert_reads_work(&server);
        server.kill();
    });
}

#[test]
fn writes_continue_during_a_stalled_fsync_or_snapshot_and_survive_a_kill() {
    for (args, starts_snapshot) in [(ONE_WORKER, false), (&["--fsync", "off"][..], true)] {
        let faults = Faults::build();
        let mut server = Server::launched(faults.of_stalls(args));
        let mut writer = RespConnection::open(server.resp_address());

        let stall = faults.stall(DiskCalls::Syncs);
        assert_eq!(writer.run_line("SET stored 1"), "OK");
        if starts_snapshot {
            assert_eq!(writer.run_line("BGSAVE"), "Background saving started");
        }
        wait_for_blocked_call(&stall);

        for number in 1..=100 {
            assert_eq!(writer.run_line("INCR counter"), format!("(integer) {number}"));
        }
        client(&server).set("rest", "1").unwrap();
        assert_reads_work(&server);
        let stats = client(&server).stats().unwrap();
        assert!(stats.durability.revision_durable.unwrap() <= stats.revision - 101, "{:?}", stats.durability);

        server.kill();
        drop(stall);
        server.restart();
        let mut after = RespConnection::open(server.resp_address());
        assert_eq!([after.run_line("GET counter"), after.run_line("GET rest")], ["\"100\"", "\"1\""]);
    }
}
