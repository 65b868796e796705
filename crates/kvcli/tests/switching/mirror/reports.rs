//! Tests sources that report little or wrongly about themselves, or that bill each command, as hosted services do.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use kvd_testkit::{Flavor, RedisServer, RespReply, Server};
use serde_json::Value;

use super::contents::{assert_equal, every_type};
use super::relay::{find, replace, shorten_info, start_relay, start_service};
use super::{
    Running, ask, assert_info_has, cut_over, mirror, mirror_command, run_all, start_replica, start_source, stores,
};

fn source_with_100_keys(configuration: &str) -> RedisServer {
    let source = start_source(Flavor::Valkey, configuration);
    run_all(source.address(), &(0..100).map(|key| format!("SET key{key} old\n")).collect::<String>());
    source
}

fn service_with_info(source: &RedisServer, kept: &'static [&'static str]) -> String {
    start_service(source.address(), |command, reply| shorten_info(command, reply, kept, ""))
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn keys_are_found_whatever_info_and_dbsize_say() {
    for (keyspace, size) in [
        ("", None),
        ("db0:keys=0,expires=0\r\n", Some(RespReply::Integer(0))),
        ("db0:keys=100,expires=0\r\n", Some(RespReply::Error("ERR unknown command".to_owned()))),
    ] {
        let source = source_with_100_keys("");
        let target = Server::start();
        run_all(source.address(), "SELECT 15\nSET last 1");
        let from = start_service(source.address(), move |command, reply| match &size {
            Some(size) if command == "DBSIZE" => *reply = size.clone(),
            _ => shorten_info(command, reply, &[], keyspace),
        });
        let stores = stores(&from, &target.url());

        mirror(&format!("check {stores}"), 0, "Redis with 101 keys");
        mirror(&format!("verify {stores}"), 5, "differences 101");
        mirror(&format!("verify --from {} --to {from}", target.url()), 5, "differences 101");

        // Only the payload of DUMP shows that the hashes have Valkey's format.
        run_all(source.address(), &every_type("typed-"));
        cut_over(&stores);
        assert_equal(source.address(), target.resp_address());
        mirror(&format!("verify {stores}"), 0, "differences 0");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn check_finds_what_info_omits_or_says_that_it_cannot() {
    let source = source_with_100_keys("databases 64");
    let target = Server::start_with(&["--set=memory.max=1GB"]);
    let check = |from: &str, code, text| mirror(&format!("check {}", stores(from, &target.url())), code, text);
    let from = service_with_info(&source, &[]);

    check(&from, 0, "has no command statistics");
    check(&from, 0, "does not report its size");

    let replica = start_replica(Flavor::Valkey, &source, "databases 64");
    check(&service_with_info(&replica, &[]), 5, "the source is a replica");

    let old = start_source(Flavor::Valkey, "rename-command PEXPIRETIME ''");
    check(&service_with_info(&old, &[]), 0, "older than Redis 7");

    run_all(source.address(), "SELECT 40\nSET high 1");
    check(&from, 5, "1 keys in database 40");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_that_refuses_or_ignores_select_has_one_database() {
    for response in [RespReply::Simple("OK".to_owned()), RespReply::Error("ERR unknown command".to_owned())] {
        let source = source_with_100_keys("databases 1");
        let target = Server::start();
        let from = start_service(source.address(), move |command, reply| {
            shorten_info(command, reply, &[], "");
            if command.starts_with("SELECT") {
                *reply = response.clone();
            }
        });

        cut_over(&stores(&from, &target.url()));
        mirror(&format!("verify {}", stores(&source.url(), &target.url())), 0, "keys 100\ndifferences 0");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn comparison_finds_keys_that_the_copy_cannot_see() {
    let empty_scan = RespReply::Array(vec![RespReply::Bulk("0".into()), RespReply::Array(Vec::new())]);
    for (name, response, message) in
        [("SCAN", empty_scan, "SCAN omits keys"), ("MEMORY", RespReply::Null, "still differ")]
    {
        let source = source_with_100_keys("");
        let target = Server::start();
        let from = start_service(source.address(), move |command, reply| {
            if command.starts_with(name) {
                *reply = response.clone();
            }
        });
        let stores = stores(&from, &target.url());

        mirror(&format!("verify {stores}"), 5, "missing\t0\tkey");
        mirror(&format!("cutover --max-pause 1m {stores}"), 5, message);
        assert_eq!(ask(source.address(), "SET writable 1"), "OK");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_that_hides_its_replication_position_is_scanned() {
    for field in ["master_replid:", "master_repl_offset:"] {
        let source = source_with_100_keys("");
        let target = Server::start();
        let from = start_relay(source.address(), move |packet| replace(packet, field, &field.to_uppercase()));

        assert!(cut_over(&stores(&from, &target.url())).contains("does not report its replication ID and offset"));
        assert_equal(source.address(), target.resp_address());
        assert_info_has(&source, "stats", "sync_full:0\\r");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn advice_for_a_source_without_ids_keeps_its_writes() {
    let source = source_with_100_keys("");
    let target = Server::start();
    let from = service_with_info(&source, &[]);
    let stores = stores(&from, &target.url());
    drop(Running::following(&from, &target.url()));

    run_all(source.address(), "SET key0 new");
    let printed = mirror(&format!("cutover {stores}"), 5, "neither a run ID nor a replication ID");
    assert!(printed.contains("repeat the command with --accept-loss") && !printed.contains("--force"), "{printed}");

    cut_over(&format!("{stores} --accept-loss"));
    assert_eq!(ask(target.resp_address(), "GET key0"), "\"new\"");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn emptied_source_without_ids_is_not_recommended() {
    let source = source_with_100_keys("");
    let target = Server::start();
    let from = service_with_info(&source, &[]);
    drop(Running::following(&from, &target.url()));

    run_all(source.address(), "FLUSHALL");
    mirror(&format!("cutover {}", stores(&from, &target.url())), 5, "may have restarted without its data");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn run_id_alone_rules_out_a_restart() {
    let source = source_with_100_keys("");
    let target = Server::start();
    let from = service_with_info(&source, &["run_id"]);
    drop(Running::following(&from, &target.url()));

    run_all(source.address(), "SET key0 new");
    cut_over(&stores(&from, &target.url()));
    assert_equal(source.address(), target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn idle_source_gets_the_stated_commands_less_and_less_often() {
    let source = source_with_100_keys("");
    let target = Server::start();
    let (sender, commands) = mpsc::channel();
    let from = start_service(source.address(), move |command, reply| {
        shorten_info(command, reply, &[], "");
        // The receiver is gone once the test has ended.
        let _ = sender.send((command.to_owned(), Instant::now()));
    });
    let stores = stores(&from, &target.url());

    let report = mirror_command(&format!("check --json {stores}")).output().unwrap().stdout;
    let stated = serde_json::from_slice::<Value>(&report).unwrap()["comparison_commands"].as_u64().unwrap();
    mirror(&format!("check {stores}"), 0, &format!("about {stated} commands"));

    // Returns the number of commands up to the next scan, and the time of that scan.
    let next_scan = || {
        let mut count = 0;
        loop {
            let (command, at) = commands.recv_timeout(Duration::from_secs(60)).unwrap();
            count += u64::from(!command.starts_with("INFO") && command != "ROLE");
            if command == "SCAN 0 COUNT 1000" {
                return (count, at);
            }
        }
    };
    let _running = Running::following(&from, &target.url());
    while commands.try_recv().is_ok() {}
    let (_, earlier) = next_scan();
    let (sent, later) = next_scan();

    assert!(sent.abs_diff(stated) <= 2, "stated {stated} commands, and sent {sent}");
    // A slow machine only lengthens the pause, which starts at one second and has doubled at least twice.
    assert!(later - earlier >= Duration::from_secs(4));
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn write_count_is_still_polled_after_a_notification() {
    let source = start_source(Flavor::Valkey, "rename-command PSYNC ''\nnotify-keyspace-events E$");
    let target = Server::start();
    let (sender, polls) = mpsc::channel();
    let from = start_relay(source.address(), move |packet| {
        if find(packet, "rdb_changes_since_last_save:2\r").is_some() {
            // The receiver is gone once the test has ended.
            let _ = sender.send(());
        }
    });
    let mut running = Running::following(&from, &target.url());

    run_all(source.address(), "SET notified 1");
    running.catch_up(&target.url());
    run_all(source.address(), "RPUSH unnotified 1");

    polls.recv_timeout(Duration::from_secs(60)).expect("the mirror reads the new count");
    running.catch_up(&target.url());
    assert_equal(source.address(), target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn stated_pause_is_never_zero() {
    let source = start_source(Flavor::Valkey, "rename-command PSYNC ''");
    let target = Server::start();
    mirror(&format!("check {}", stores(&source.url(), &target.url())), 0, "pause for about 0.1 s");
}
