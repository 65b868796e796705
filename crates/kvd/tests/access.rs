//! Tests the access mode of a standalone server, a cluster and a partitioned store.

use std::fmt::Debug;
use std::io::Cursor;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use kvd_client::blocking::Client;
use kvd_client::{AccessMode, Error, Import, Key, Set};
use kvd_testkit::{Nodes, RespConnection, Server};

fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::builder(&server.url()).build().unwrap()).unwrap()
}

/// Retries `attempt` while the members elect a leader.
fn eventually<T>(attempt: impl Fn() -> Result<T, Error>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

#[track_caller]
fn assert_refused(result: Result<impl Debug, Error>) {
    let error = result.unwrap_err();
    assert_eq!(error.code(), Some("read-only"), "{error}");
}

fn sets<'k>(keys: [&'k str; 3], value: &str) -> Vec<Set<'k>> {
    keys.map(|key| Set::new(Key::new(key.as_bytes()).unwrap(), value.to_owned())).into()
}

/// Checks which writes each mode admits. With partitions, the keys `a`, `b` and `c` are in different ones.
fn only_the_writer_writes(server: &Server) {
    let client = client(server);
    let mut resp = RespConnection::open(server.resp_address());
    let mirror = client.as_writer("mirror");
    let stale = client.as_writer("stale");
    let mode = AccessMode::read_only("moving").with_writer("mirror");

    assert_eq!(eventually(|| client.access()), AccessMode::read_write());
    eventually(|| client.set_many(sets(["a", "b", "c"], "1")));
    assert_eq!(resp.run_line("RPUSH list 1"), "(integer) 1");

    eventually(|| client.set_access(&mode));
    assert_eq!(client.access().unwrap(), mode);

    let file =
        || Cursor::new("{\"kvd_export\":1}\n{\"key\":\"imported\",\"value\":\"1\"}\n{\"end\":true,\"items\":1}\n");
    for refused in [&client, &stale] {
        assert_refused(refused.set("a", "2"));
        assert_refused(refused.set_many(sets(["a", "b", "c"], "2")));
        assert_refused(refused.delete_prefix("a"));
        assert_refused(refused.delete_all());
        assert_refused(refused.import(Import::default(), file()));
    }

    for line in ["SET a 2", "MSET a 2 b 2 c 2", "INCR a", "BLPOP list 0", "FLUSHALL"] {
        let reply = resp.run_line(line);
        assert!(reply.contains("READONLY the store is read-only (moving)"), "{line}: {reply}");
    }

    let reply = format!("{:?}", resp.command(&["EVAL", "return redis.call('set', KEYS[1], 2)", "1", "a"]));
    assert!(reply.contains("READONLY"), "{reply}");

    for line in ["MULTI", "SET a 2", "SET b 2"] {
        resp.run_line(line);
    }
    let reply = resp.run_line("EXEC");
    assert!(reply.contains("READONLY"), "{reply}");

    for key in ["a", "b", "c"] {
        assert_eq!(client.get(key).unwrap().unwrap().bytes, "1");
    }

    mirror.set("a", "3").unwrap();
    mirror.set_many(sets(["a", "b", "c"], "3")).unwrap();
    assert_eq!(mirror.import(Import::default(), file()).unwrap().created, 1);
    assert_eq!(mirror.delete_prefix("a").unwrap().deleted, 1);
    assert_eq!(mirror.delete_all().unwrap().deleted, 4);

    let written = mirror
        .set_with(Set { ttl: kvd_client::Ttl::Ms(1), ..Set::new(Key::new(&b"brief"[..]).unwrap(), "1") })
        .unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    // A follower does not count expired keys, but it applies their deletion.
    let is_removed = |stats: kvd_client::StatsAnswer| {
        stats.keys == 0 && (stats.expired > 0 || stats.revision > written.etag.unwrap().revision.0)
    };
    while !is_removed(client.stats().unwrap()) {
        assert!(Instant::now() < deadline, "a read-only store does not remove expired keys");
    }

    client.set_access(&AccessMode::read_write()).unwrap();
    assert_eq!(resp.run_line("HSETEX hash PX 300 FIELDS 1 field value"), "(integer) 1");
    client.set_access(&AccessMode::read_only("retired")).unwrap();
    while resp.run_line("EXISTS hash") != "(integer) 0" {
        assert!(Instant::now() < deadline, "a read-only store does not remove expired fields");
    }

    client.set_access(&AccessMode::read_write()).unwrap();
    assert_refused(mirror.set("a", "4"));
    assert_refused(mirror.set_many(sets(["a", "b", "c"], "4")));
    client.set("a", "4").unwrap();
}

/// Makes the store read-only while clients write, and checks that a read afterwards finds the last acknowledged writes.
fn the_change_is_a_fence(servers: &[Server]) {
    let admin = client(&servers[0]);
    let started = Barrier::new(5);
    eventually(|| admin.set_access(&AccessMode::read_write()));

    let keys = |writer: usize| ["x", "y", "z"].map(|name| format!("{name}{writer}"));
    let write = |writer: usize| {
        let client = client(&servers[writer % servers.len()]);
        let keys = keys(writer);
        let write = |count: u64| match writer % 2 {
            0 => client.set(&keys[0], count.to_string()).map(drop),
            _ => client.set_many(sets(keys.each_ref().map(String::as_str), &count.to_string())).map(drop),
        };

        eventually(|| write(0));
        started.wait();

        let mut acknowledged = 0;
        loop {
            match write(acknowledged + 1) {
                Ok(()) => acknowledged += 1,
                Err(error) if error.code() == Some("read-only") => return acknowledged,
                // The write is repeated, and the next attempt decides its outcome.
                Err(_) => {}
            }
        }
    };
    std::thread::scope(|scope| {
        let writers = [0, 1, 2, 3].map(|writer| scope.spawn(move || write(writer)));
        started.wait();
        eventually(|| admin.set_access(&AccessMode::read_only("fence")));

        let seen = [0, 1, 2, 3].map(|writer| eventually(|| admin.get(&keys(writer)[0])).unwrap().bytes);
        for (writer, seen) in writers.into_iter().zip(seen) {
            let acknowledged = writer.join().unwrap();
            let seen = str::from_utf8(&seen).unwrap().parse::<u64>().unwrap();
            assert!(seen >= acknowledged, "write {acknowledged} was acknowledged, but the fence ended at write {seen}");
        }
    });
}

fn assert_fenced(server: &Server) {
    assert_eq!(eventually(|| client(server).access()), AccessMode::read_only("fence"));
    eventually(|| match client(server).set("a", "5") {
        Err(error) if error.code() != Some("read-only") => Err(error),
        result => Ok(result),
    })
    .unwrap_err();
}

fn check_replicated(mut nodes: Nodes) {
    only_the_writer_writes(&nodes[1]);
    the_change_is_a_fence(&nodes[..]);

    nodes[0].kill();
    assert_fenced(&nodes[1]);

    nodes[0].restart();
    eventually(|| client(&nodes[0]).snapshot());

    for node in 0..3 {
        nodes[node].kill();
    }
    for node in 0..3 {
        nodes[node].restart();
    }
    assert_fenced(&nodes[0]);
}

#[test]
fn a_standalone_server_enforces_and_keeps_its_mode() {
    let mut server = Server::start();
    only_the_writer_writes(&server);
    the_change_is_a_fence(std::slice::from_ref(&server));

    server.kill();
    server.restart();
    assert_fenced(&server);

    client(&server).set_access(&AccessMode::read_write()).unwrap();
    server.kill();
    server.restart();
    client(&server).set("a", "5").unwrap();
}

#[test]
fn a_cluster_enforces_and_keeps_its_mode() {
    check_replicated(Nodes::unpartitioned(3));
}

#[test]
fn a_partitioned_store_enforces_and_keeps_its_mode() {
    check_replicated(Nodes::start(4, 3));
}

#[test]
fn invalid_modes_and_writers_are_rejected() {
    let server = Server::start();
    let client = client(&server);
    for mode in [
        AccessMode::read_write().with_writer("mirror"),
        AccessMode::read_only("two\nlines"),
        AccessMode::read_only("").with_writer("two words"),
    ] {
        assert_eq!(client.set_access(&mode).unwrap_err().code(), Some("invalid-item"), "{mode:?}");
    }
    assert_eq!(client.as_writer("two\nlines").set("a", "1").unwrap_err().code(), Some("bad-header"));
    assert_eq!(client.access().unwrap(), AccessMode::read_write());
}
