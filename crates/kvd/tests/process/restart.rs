//! Tests that `kvd restart` leaves the server running if the new one could not start.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::FileExt as _;

use kvd_testkit::{RespConnection, RespReply, Server, unique_peer_address};
use serde_json::Value;

use super::sandbox::{Outcome, Sandbox};

fn configure(sandbox: &Sandbox, settings: &str) {
    fs::write(sandbox.dir.path().join("kvd.toml"), settings).unwrap();
}

fn start(sandbox: &Sandbox, settings: &str) -> RespConnection {
    configure(sandbox, settings);
    sandbox.kvd(&["start", "--config", "kvd.toml", "--listen", "127.0.0.1:0"]).exits_with(0);
    connect(sandbox)
}

fn ready(sandbox: &Sandbox) -> Value {
    serde_json::from_slice(&fs::read(sandbox.data().join("kvd.ready")).unwrap()).unwrap()
}

fn connect(sandbox: &Sandbox) -> RespConnection {
    RespConnection::open(ready(sandbox)["resp"][0].as_str().unwrap().parse().unwrap())
}

#[track_caller]
fn assert_refused(sandbox: &Sandbox, reason: &str) {
    let pid = sandbox.pid();
    let stderr = sandbox.kvd(&["restart"]).exits_with(1).stderr;
    assert!(stderr.contains("kvd was not restarted") && stderr.contains(reason), "{stderr}");
    assert_eq!(sandbox.pid(), pid);
}

/// Raises the limit with CONFIG SET, and stores 20 MB.
fn outgrow(connection: &mut RespConnection) {
    assert_eq!(connection.run_line("CONFIG SET maxmemory 64mb"), "OK");
    for number in 0..200 {
        let reply = connection.command(&["SET", &number.to_string(), &"v".repeat(100_000)]);
        assert_eq!(reply, RespReply::Simple("OK".into()));
    }
}

#[test]
fn cache_above_its_configured_limit_is_restarted() {
    let sandbox = Sandbox::new();
    outgrow(&mut start(&sandbox, "memory.max = '16MiB'"));
    configure(&sandbox, "memory = { max = '8MiB', policy = 'evict' }");

    let restarted = sandbox.kvd(&["restart"]).exits_with(0);
    assert!(restarted.stdout.contains("keys will be evicted"), "{}", restarted.stdout);
    assert_eq!(connect(&sandbox).run_line("SET one more"), "OK");
    assert!(matches!(connect(&sandbox).command(&["DBSIZE"]), RespReply::Integer(1..=85)));
}

#[test]
fn store_that_does_not_evict_is_restarted_only_if_its_data_fits() {
    let sandbox = Sandbox::new();
    let mut connection = start(&sandbox, "memory.max = '12MiB'");
    outgrow(&mut connection);
    assert_eq!(connection.run_line("CONFIG SET maxmemory default"), "OK");
    assert_refused(&sandbox, "the limit after the restart would be 12582912");

    // A new configured limit replaces the override.
    assert_eq!(connection.run_line("CONFIG SET maxmemory 64mb"), "OK");
    configure(&sandbox, "memory.max = '8MiB'");
    assert_refused(&sandbox, "the limit after the restart would be 8388608");

    // The journal still has the deleted keys.
    for number in 50..200 {
        connection.command(&["DEL", &number.to_string()]);
    }
    sandbox.kvd(&["restart"]).exits_with(0);
    assert_eq!(connect(&sandbox).command(&["DBSIZE"]), RespReply::Integer(50));
}

#[test]
fn settings_that_would_fail_the_start_are_refused() {
    let sandbox = Sandbox::new();
    let mut connection = start(&sandbox, "");
    assert_eq!(connection.run_line("SET a 1"), "OK");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    let own = ready(&sandbox)["resp"][0].clone();

    for (settings, reason) in [
        (format!("sentinel.listen = '{taken}'"), "is in use"),
        (format!("sentinel.listen = [{own}, {own}]"), "is configured twice"),
        (format!("cluster.address = '{taken}'"), "does not belong to a cluster member"),
        (format!("cluster.join = ['{taken}']"), "contains data that joining would replace"),
        ("cluster.partitions = 4".to_owned(), "needs a cluster"),
    ] {
        configure(&sandbox, &settings);
        assert_refused(&sandbox, reason);
    }

    configure(&sandbox, "");
    sandbox.kvd(&["restart"]).exits_with(0);
}

#[test]
fn new_data_directory_must_be_free_and_old_addresses_may_be_kept() {
    let sandbox = Sandbox::new();
    let address = unique_peer_address();
    let listen = format!("server.listen = ['{address}', 'unix:kvd.sock']");
    configure(&sandbox, &format!("{listen}\nstorage.dir = 'data'"));
    Outcome::of(sandbox.bare_command(&["start", "--config", "kvd.toml"]).output().unwrap()).exits_with(0);
    sandbox.kvd(&["restart"]).exits_with(0);

    let other = Server::start();
    configure(&sandbox, &format!("{listen}\nstorage.dir = '{}'", other.data_dir().display()));
    assert_refused(&sandbox, "already running");

    configure(&sandbox, "server.listen = 'unix:missing/kvd.sock'\nstorage.dir = 'data'");
    assert_refused(&sandbox, "cannot listen on");
}

#[test]
fn member_is_restarted_only_with_its_address_and_secret() {
    for partitions in [&[][..], &["--partitions", "2"]] {
        let sandbox = Sandbox::new();
        let address = unique_peer_address();
        sandbox.kvd(&[&["cluster", "init", &address], partitions].concat()).exits_with(0);
        let same = format!("cluster = {{ address = '{address}', listen = '{address}' }}");
        start(&sandbox, &same);
        sandbox.kvd(&["restart"]).exits_with(0);

        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = taken.local_addr().unwrap();
        for (settings, reason) in [
            (format!("cluster.address = '{taken}'"), "this member's address in the cluster"),
            (format!("cluster.listen = '{taken}'"), "is in use"),
            ("cluster.secret_file = 'missing.secret'".to_owned(), "missing.secret"),
        ] {
            configure(&sandbox, &settings);
            assert_refused(&sandbox, reason);
        }
    }
}

#[test]
fn damaged_journal_is_refused_until_a_snapshot_replaces_it() {
    let sandbox = Sandbox::new();
    let mut connection = start(&sandbox, "storage.fsync = 'always'");
    for value in ["soon-damaged", "second", "third"] {
        assert_eq!(connection.command(&["SET", value, value]), RespReply::Simple("OK".into()));
    }

    let path = sandbox.data().join("00000000000000000001.journal");
    let offset = fs::read(&path).unwrap().windows(12).position(|bytes| bytes == b"soon-damaged").unwrap();
    fs::File::options().write(true).open(&path).unwrap().write_all_at(b"x", offset as u64).unwrap();
    assert_refused(&sandbox, "00000000000000000001.journal is damaged");

    assert_eq!(connection.run_line("SET one more"), "OK");
    assert_eq!(connection.run_line("SAVE"), "OK");
    sandbox.kvd(&["restart"]).exits_with(0);
    assert_eq!(connect(&sandbox).command(&["DBSIZE"]), RespReply::Integer(4));
}
