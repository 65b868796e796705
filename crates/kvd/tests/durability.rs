//! Tests durability with the real binary across clean shutdowns, kills under load and snapshots. Data that was
//! acknowledged or read must be recovered with its version, and damage must prevent startup.
//!
//! `KVD_KILL_CYCLES` sets the number of kills, and `KVD_CRASH_SEED` sets the first seed.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use kvd_client::blocking::Client;
use kvd_client::{Key, Set};
use kvd_testkit::sweep::sweep;
use kvd_testkit::{RawConnection, RawResponse, Server, binary};
use serde_json::Value;

const WRITERS: usize = 3;

fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::new(&server.url()).unwrap()).unwrap()
}

fn ask(server: &Server, line: &str) -> RawResponse {
    let mut connection = RawConnection::open(server.address());
    connection.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n").as_bytes());
    connection.read_response()
}

/// Sends a request and returns the response's status and body, or `None` if the connection fails.
fn try_request(address: SocketAddr, head: &str, body: &str) -> Option<(String, String)> {
    let mut stream = TcpStream::connect(address).ok()?;
    let length = body.len();
    let (line, headers) = head.split_once('\n').unwrap_or((head, ""));
    let head =
        format!("{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n");
    stream.write_all((head + body).as_bytes()).ok()?;

    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.to_owned(), body.to_owned()))
}

fn kvd(server: &Server, command: &str) -> Output {
    Command::new(binary("kvd")).arg(command).arg(server.data_dir()).output().unwrap()
}

fn set(name: String, value: String) -> Set<'static> {
    Set::new(Key::new(name.into_bytes()).unwrap(), value)
}

/// Returns a key's value as a number, or 0 if the key does not exist.
fn number(client: &Client, name: &str) -> u64 {
    let value = client.get(name).unwrap();
    value.map_or(0, |value| String::from_utf8(value.bytes.to_vec()).unwrap().parse().unwrap())
}

#[test]
fn values_versions_types_and_sizes_survive_stop_and_kill() {
    for (fsync, is_killed) in [("always", true), ("always", false), ("interval", false), ("off", false)] {
        let mut server = Server::start_with(&["--fsync", fsync]);
        let before = client(&server);
        before.set("a", "1").unwrap();
        before.set("b", vec![7; 100_000]).unwrap();
        before.delete("a").unwrap();

        let mut connection = RawConnection::open(server.address());
        let head = "PUT /v1/keys/typed HTTP/1.1\r\nHost: localhost\r\nContent-Type: text/plain\r\nContent-Length: 2";
        connection.send(format!("{head}\r\n\r\nhi").as_bytes());
        assert_eq!(connection.read_response().status, 201);

        let heads = [before.head("b").unwrap(), before.head("typed").unwrap()];
        let stats = before.stats().unwrap();
        assert_eq!(stats.durability.policy, fsync);

        if is_killed {
            server.kill();
        } else {
            assert!(server.stop().success());
        }
        server.restart();

        let after = client(&server);
        let now = after.stats().unwrap();
        assert_eq!([after.head("b").unwrap(), after.head("typed").unwrap()], heads);
        assert_eq!(after.get("b").unwrap().unwrap().bytes, vec![7; 100_000]);
        assert!(after.get("a").unwrap().is_none());
        let sizes = |stats: &kvd_client::StatsAnswer| (stats.keys, stats.key_bytes, stats.value_bytes);
        assert_eq!(sizes(&now), sizes(&stats));
        assert_eq!((now.durability.loaded_keys, now.ops.total), (2, 0));
        let expected = if is_killed { stats.revision + (1 << 24) } else { stats.revision };
        assert_eq!(now.revision, expected, "revisions must not be reused");
        assert!(after.set("c", "3").unwrap().etag.unwrap().revision.0 > stats.revision);
    }
}

/// A workload that runs until the server stops. Each writer atomically sets two keys to an increasing number, while
/// readers read them.
struct Load {
    /// The latest acknowledged number of each writer.
    acknowledged: [AtomicU64; WRITERS],
    tried: [AtomicU64; WRITERS],
    /// The highest number that a reader has seen from each writer.
    seen: [AtomicU64; WRITERS],
}

impl Load {
    fn write(&self, writer: usize, client: &Client) {
        // Relaxed ordering suffices: the counters are read after the threads are joined, or only polled for progress.
        for number in self.tried[writer].load(Ordering::Relaxed) + 1.. {
            self.tried[writer].store(number, Ordering::Relaxed); // Relaxed: the counter publishes no other data.
            let sets = ["left", "right"].map(|side| set(format!("{side}{writer}"), number.to_string())).to_vec();
            if client.set_many(sets).is_err() {
                return;
            }
            self.acknowledged[writer].store(number, Ordering::Relaxed); // Relaxed: the counter publishes no other data.
        }
    }

    fn read(&self, client: &Client) {
        for writer in (0..WRITERS).cycle() {
            let Ok(value) = client.get(format!("right{writer}")) else { return };
            if let Some(value) = value {
                let number = std::str::from_utf8(&value.bytes).unwrap().parse().unwrap();
                self.seen[writer].fetch_max(number, Ordering::Relaxed); // Relaxed: the counter publishes no other data.
            }
        }
    }

    /// Reads in read-write transactions. These see the latest commits, so beginning one must wait until those commits
    /// are durable.
    fn read_in_transactions(&self, address: SocketAddr) -> Option<()> {
        for writer in (0..WRITERS).cycle() {
            let (_, transaction) = try_request(address, "POST /v1/tx", r#"{"mode":"read-write"}"#)?;
            let transaction: Value = serde_json::from_str(&transaction).unwrap();
            let id = transaction["id"].as_str().unwrap();
            let get = format!("GET /v1/keys/right{writer}\nKvd-Tx: {id}\r\n");
            let (status, value) = try_request(address, &get, "")?;
            if status == "200" {
                // Relaxed: the counter publishes no other data.
                self.seen[writer].fetch_max(value.parse().unwrap(), Ordering::Relaxed);
            }
            try_request(address, &format!("DELETE /v1/tx/{id}"), "")?;
        }
        None
    }
}

/// The number of times that each server is killed under load.
const KILLS: u64 = 20;

/// Repeatedly kills a server under load and verifies the recovered data. Returns the number of kills.
fn kill(seed: u64) -> Result<u64, String> {
    // Take snapshots as often as possible.
    let mut server = Server::start_with(&["--fsync", "always", "--set", "storage.snapshot_journal_bytes=1MiB"]);
    let load = Load { acknowledged: Default::default(), tried: Default::default(), seen: Default::default() };
    for cycle in (seed - 1) * KILLS..seed * KILLS {
        // Relaxed: the counter is only polled for progress.
        let target = load.acknowledged[0].load(Ordering::Relaxed) + 20 + cycle % 7 * 10;
        let url = server.url();
        thread::scope(|scope| {
            for writer in 0..WRITERS {
                let client = client(&server);
                let load = &load;
                scope.spawn(move || load.write(writer, &client));
            }
            let reader = client(&server);
            let load = &load;
            scope.spawn(move || load.read(&reader));
            let address = server.address();
            scope.spawn(move || load.read_in_transactions(address));

            // Relaxed: the counter is only polled for progress.
            while load.acknowledged[0].load(Ordering::Relaxed) < target {
                thread::yield_now();
            }
            if cycle % 3 == 0 {
                assert_eq!(ask(&server, "POST /v1/admin/snapshot").status, 202);
            }
            server.kill();
        });

        server.restart();
        let client = client(&server);
        for writer in 0..WRITERS {
            // Relaxed: the load threads have been joined.
            let get = |numbers: &[AtomicU64; WRITERS]| numbers[writer].load(Ordering::Relaxed);
            let left = number(&client, &format!("left{writer}"));
            let right = number(&client, &format!("right{writer}"));
            let acknowledged = get(&load.acknowledged);
            let seen = get(&load.seen);
            let tried = get(&load.tried);

            let context = format!("cycle {cycle}, {url}: {acknowledged} acknowledged, {seen} seen, {tried} tried");
            assert_eq!(left, right, "a commit was partially applied; {context}");
            assert!((acknowledged.max(seen)..=tried).contains(&left), "recovered {left}; {context}");
            // The next cycle continues from the recovered value, whether or not that write was acknowledged.
            load.tried[writer].store(left, Ordering::Relaxed); // Relaxed: the load threads have been joined.
            load.acknowledged[writer].store(left, Ordering::Relaxed); // Relaxed: the load threads have been joined.
        }
    }

    server.kill();
    let check = kvd(&server, "check");
    assert!(check.status.success(), "{check:?}");
    Ok(KILLS)
}

#[test]
fn kill_under_load_loses_no_acknowledged_or_read_write() {
    let summary = sweep("kills of a server under load", "KVD_KILL_CYCLES", KILLS, kill);
    println!("{}", summary.unwrap_or_else(|error| panic!("{error}")));
}

#[test]
fn stop_under_load_loses_nothing_and_is_clean() {
    let mut server = Server::start();
    let load = Load { acknowledged: Default::default(), tried: Default::default(), seen: Default::default() };
    let status = thread::scope(|scope| {
        for writer in 0..WRITERS {
            let client = client(&server);
            let load = &load;
            scope.spawn(move || load.write(writer, &client));
        }
        // Relaxed: the counter is only polled for progress.
        while load.acknowledged[0].load(Ordering::Relaxed) < 200 {
            thread::yield_now();
        }
        server.stop()
    });
    assert!(status.success());

    let check = String::from_utf8(kvd(&server, "check").stdout).unwrap();
    assert!(check.contains(" clean shutdown") && check.ends_with("ok\n"), "{check}");

    server.restart();
    let client = client(&server);
    for (writer, acknowledged) in load.acknowledged.iter().enumerate() {
        let found = number(&client, &format!("left{writer}"));
        let acknowledged = acknowledged.load(Ordering::Relaxed); // Relaxed: the threads were joined.
        assert!(found >= acknowledged, "{found} of {acknowledged}");
    }
}

#[test]
fn requested_snapshot_is_taken_and_loaded() {
    let mut server = Server::start();
    let before = client(&server);
    for number in 0..500_u64 {
        before.set(format!("key{number}"), number.to_string()).unwrap();
    }

    assert_eq!(before.snapshot().unwrap().0, 500);
    before.set("after", "1").unwrap();
    server.stop();

    let check = String::from_utf8(kvd(&server, "check").stdout).unwrap();
    for part in ["snapshot   revision 500, 500 keys", "journal    1 segments"] {
        assert!(check.contains(part), "{part:?} is not in {check}");
    }

    let dump = String::from_utf8(kvd(&server, "dump").stdout).unwrap();
    for part in ["500 keys", "put \"after\", 1 bytes: \"1\"", "commit 501", "clean shutdown: revision 501"] {
        assert!(dump.contains(part), "{part:?} is not in {dump}");
    }

    server.restart();
    let stats = client(&server).stats().unwrap();
    assert_eq!((stats.keys, stats.durability.snapshot_revision), (501, Some(500)));
}

#[test]
fn journal_growth_triggers_a_snapshot() {
    let server = Server::start_with(&["--set", "storage.snapshot_journal_bytes=1MiB"]);
    let client = client(&server);
    for _ in 0..30 {
        client.set("hot", vec![7; 100_000]).unwrap();
    }

    // Poll without sleeping, since each request already takes a round trip.
    let started = std::time::Instant::now();
    loop {
        let durability = client.stats().unwrap().durability;
        if durability.snapshot_revision.is_some() && durability.journal_bytes < 1 << 20 {
            break;
        }
        assert!(started.elapsed().as_secs() < 60, "no snapshot has covered the journal: {durability:?}");
    }
}

#[test]
fn damage_stops_the_start_and_is_named() {
    // Each commit must have its own record, so that some commits precede the damage.
    let mut server = Server::start_with(&["--set", "storage.fsync=always"]);
    let before = client(&server);
    for number in 0..50 {
        before.set(format!("key{number}"), "value").unwrap();
    }
    server.stop();

    let journal = server.data_dir().join("00000000000000000001.journal");
    let mut bytes = fs::read(&journal).unwrap();
    bytes[600] ^= 1;
    fs::write(&journal, bytes).unwrap();

    let check = kvd(&server, "check");
    assert_eq!(check.status.code(), Some(1));
    let start = server.failing_start();
    assert_eq!((start.status.code(), start.stdout.is_empty()), (Some(1), true));
    for output in [check, start] {
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains("00000000000000000001.journal is damaged at byte"), "{error}");
    }

    let dump = String::from_utf8(kvd(&server, "dump").stdout).unwrap();
    assert!(dump.contains("bad: "), "{dump}");

    let headless = server.data_dir().join("00000000000000000000.journal");
    fs::write(&headless, [0; 4096]).unwrap();
    let dump = String::from_utf8(kvd(&server, "dump").stdout).unwrap();
    assert!(
        dump.contains("bad: it ") && dump.contains("put \"key49\""),
        "the other files must still be dumped: \
         {dump}"
    );
    fs::remove_file(&headless).unwrap();

    let saved = tempfile::tempdir().unwrap();
    let salvage =
        || Command::new(binary("kvd")).arg("salvage").args([server.data_dir().as_path(), saved.path()]).output();
    let salvaged = salvage().unwrap();
    assert!(salvaged.status.success(), "{salvaged:?}");

    let report = String::from_utf8(salvaged.stdout).unwrap();
    let revision = report.split("everything up to revision ").nth(1).and_then(|rest| rest.split(';').next()).unwrap();
    let revision: u64 = revision.parse().unwrap();
    assert!(report.starts_with("damaged    00000000000000000001.journal: at byte ") && revision < 50, "{report}");
    assert!(report.contains("any later commits are lost"), "{report}");

    let again = String::from_utf8(salvage().unwrap().stderr).unwrap();
    assert!(again.contains("is not empty: specify a new directory"), "{again}");

    fs::remove_dir_all(server.data_dir()).unwrap();
    fs::rename(saved.path(), server.data_dir()).unwrap();
    server.restart();
    let after = client(&server);
    assert_eq!(after.stats().unwrap().keys, revision);
    assert!((0..revision).all(|number| after.get(format!("key{number}")).unwrap().is_some()));
    assert!(after.set("next", "1").unwrap().etag.unwrap().revision.0 > 50, "revisions must not be reused");
}

#[test]
fn in_memory_server_rejects_snapshots() {
    let server = Server::start_with(&["--in-memory"]);
    let refused = ask(&server, "POST /v1/admin/snapshot");
    let problem: Value = serde_json::from_slice(&refused.body).unwrap();
    assert_eq!((refused.status, &problem["code"]), (400, &Value::from("unsupported")));
    assert_eq!(client(&server).stats().unwrap().durability.policy, "in-memory");
}

#[test]
fn data_exceeding_the_memory_limit_fails_startup_with_advice() {
    let mut server = Server::start();
    for number in 0..60 {
        client(&server).set(format!("key{number}"), vec![7; 500_000]).unwrap();
    }
    server.stop();

    server.launch_mut().args = vec!["--max-memory".to_owned(), "16MiB".to_owned()];
    let start = server.failing_start();
    let error = String::from_utf8(start.stderr).unwrap();
    assert_eq!((start.status.code(), start.stdout.is_empty()), (Some(1), true), "{error}");
    for part in ["--max-memory (memory.max) is too small", "but the limit is 16777216; nothing was changed"] {
        assert!(error.contains(part), "{part:?} is not in {error}");
    }

    server.launch_mut().args = vec!["--max-memory".to_owned(), "64MiB".to_owned()];
    server.restart();
    assert_eq!(client(&server).stats().unwrap().keys, 60);
}

#[test]
fn history_exceeding_the_memory_limit_is_dropped_at_startup() {
    let mut server = Server::start();
    for number in 0..60 {
        client(&server).set("key", vec![number; 500_000]).unwrap();
    }
    server.stop();

    server.launch_mut().args = ["--max-memory", "16MiB", "--history", "100"].map(str::to_owned).to_vec();
    server.restart();
    assert_eq!(client(&server).get("key").unwrap().unwrap().bytes, vec![59; 500_000]);

    let history = ask(&server, "GET /v1/history/key");
    let history: Value = serde_json::from_slice(&history.body).unwrap();
    assert_eq!(history["items"].as_array().map(Vec::len), Some(1), "{history}");
}

#[test]
fn missing_directory_is_reported() {
    let nowhere = Command::new(binary("kvd")).args(["check", "/nowhere/at/all"]).output().unwrap();
    assert_eq!(nowhere.status.code(), Some(1));
    assert!(String::from_utf8(nowhere.stderr).unwrap().contains("/nowhere/at/all is not a directory"));
}
