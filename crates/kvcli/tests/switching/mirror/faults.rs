//! Tests that the mirror harms neither store, whatever state the source is in.

use std::fs;
use std::thread;
use std::time::Duration;

use kvd_testkit::{Flavor, RedisServer, Server};
use rustix::process::Signal;

use super::contents::assert_equal;
use super::{
    Running, as_mirror, ask, assert_info_has, cut_over, is_primary, mirror, mirror_command, run_all, start_replica,
    start_source, stores, wait_until,
};

const LOSS: &str = "following it would replace or delete keys of the target";

fn fill(source: &RedisServer, value: &str) {
    run_all(
        source.address(),
        &format!("MSET{}", (0..1_000).map(|key| format!(" key{key} {value}")).collect::<String>()),
    );
}

fn restart(source: RedisServer) -> RedisServer {
    let source = source.restart();
    wait_until("the source has loaded its data", || ask(source.address(), "PING") == "PONG");
    source
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_that_restarts_empty_and_takes_a_write_leaves_the_target_unchanged() {
    for configuration in ["", "rename-command PSYNC ''"] {
        let source = start_source(Flavor::Valkey, configuration);
        let target = Server::start();
        let stores = stores(&source.url(), &target.url());
        fill(&source, "old");
        let running = Running::following(&source.url(), &target.url());

        running.signal(Signal::STOP);
        let source = restart(source);
        run_all(source.address(), "SET key0 new");
        running.signal(Signal::CONT);

        running.expect_exit(5, LOSS);
        mirror(&format!("cutover {stores}"), 5, LOSS);
        mirror(&format!("verify --repair {stores}"), 5, LOSS);
        assert_eq!(ask(target.resp_address(), "DBSIZE"), "(integer) 1001");
        assert_eq!(ask(target.resp_address(), "GET key0"), "\"old\"");

        // The permission covers only this loss.
        let mut running = Running::spawn(&mut mirror_command(&format!("run --accept-loss {stores}")));
        running.catch_up(&target.url());
        assert_equal(source.address(), target.resp_address());
        let _source = restart(source);
        running.expect_exit(5, LOSS);
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn restart_is_followed_only_if_the_snapshot_has_all_writes() {
    let source = start_source(Flavor::Redis, "");
    let target = Server::start();
    let to = target.url();
    fill(&source, "old");
    drop(Running::following(&source.url(), &to));

    run_all(source.address(), "SAVE");
    let source = restart(source);
    fill(&source, "new");
    drop(Running::following(&source.url(), &to));
    assert_equal(source.address(), target.resp_address());

    let source = restart(source);
    mirror(&format!("run {}", stores(&source.url(), &to)), 5, LOSS);
    assert_eq!(ask(target.resp_address(), "GET key0"), "\"new\"");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn failover_to_a_lagging_replica_leaves_the_target_unchanged() {
    let primary = start_source(Flavor::Valkey, "");
    let target = Server::start();
    let to = target.url();
    let replica = start_replica(Flavor::Valkey, &primary, "");

    run_all(replica.address(), "REPLICAOF NO ONE");
    fill(&primary, "unreplicated");
    drop(Running::following(&primary.url(), &to));

    mirror(&format!("run {}", stores(&replica.url(), &to)), 5, LOSS);
    assert_eq!(ask(target.resp_address(), "DBSIZE"), "(integer) 1001");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn mirror_counts_neither_for_wait_nor_for_failover() {
    for flavor in Flavor::ALL {
        let primary = start_source(flavor, "");
        let target = Server::start();
        let mut running = Running::following(&primary.url(), &target.url());
        let replica = start_replica(flavor, &primary, "");

        replica.signal(Signal::STOP);
        let mut connection = primary.connect();
        connection.run_line("SET awaited 1");
        running.catch_up(&target.url());
        assert_eq!(connection.run_line("WAIT 1 100"), "(integer) 0");

        // The mirror sends an acknowledgement every second.
        assert_eq!(connection.run_line("FAILOVER"), "OK");
        thread::sleep(Duration::from_millis(1_500));
        assert_info_has(&primary, "replication", "master_failover_state:waiting-for-sync");

        replica.signal(Signal::CONT);
        wait_until("the replica is a primary", || is_primary(&replica));
        assert_info_has(&primary, "replication", &format!("master_port:{}", replica.address().port()));
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn shutdown_does_not_wait_for_the_mirror() {
    let source = start_source(Flavor::Valkey, "shutdown-timeout 3600");
    let target = Server::start();
    run_all(source.address(), "SET key 1");
    let mut running = Running::following(&source.url(), &target.url());
    run_all(source.address(), "SET key 2");
    running.catch_up(&target.url());

    target.signal(Signal::STOP);
    source.signal(Signal::TERM);
    wait_until("the source has stopped", || source.log().contains("ready to exit"));
    target.signal(Signal::CONT);
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn idle_timeout_of_the_source_causes_no_second_snapshot() {
    let source = start_source(Flavor::Valkey, "timeout 1\nrepl-backlog-size 16kb");
    let target = Server::start();
    let mut running = Running::following(&source.url(), &target.url());

    target.signal(Signal::STOP);
    wait_until("the source has closed the mirror's connection", || {
        run_all(source.address(), &format!("APPEND filler {}", "x".repeat(1_000)));
        ask(source.address(), "INFO clients").contains("connected_clients:1\\r")
    });
    fill(&source, &"x".repeat(100));
    target.signal(Signal::CONT);

    running.catch_up(&target.url());
    assert_equal(source.address(), target.resp_address());
    assert!(!running.log().contains("trying again"), "{}", running.log());
    assert_info_has(&source, "stats", "sync_full:1\\r");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn renamed_commands_and_repeated_options_are_followed() {
    for flavor in Flavor::ALL {
        let renamed = "rename-command MOVE shift\nrename-command COPY clone\nrename-command FLUSHDB wipe";
        let source = start_source(flavor, renamed);
        let target = Server::start();
        run_all(source.address(), "MSET moved 1 copied 2\nGEOADD places 13.36 38.11 Palermo\nSELECT 4\nSET flushed 1");
        let mut running = Running::following(&source.url(), &target.url());

        run_all(source.address(), "shift moved 1\nclone copied copy DB 2\nSELECT 4\nwipe");
        run_all(source.address(), "GEORADIUS places 13 38 100 km STORE first STORE second");
        run_all(source.address(), "SORT places ALPHA STORE third STORE fourth");
        running.catch_up(&target.url());
        assert_equal(source.address(), target.resp_address());
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn cutover_repairs_keys_that_no_change_names() {
    let source = start_source(Flavor::Valkey, "");
    let target = Server::start();
    fill(&source, "right");
    let _running = Running::following(&source.url(), &target.url());

    let writer = as_mirror(&target);
    writer.set("key1", "wrong").unwrap();
    writer.delete("key2").unwrap();
    writer.set("surplus", "wrong").unwrap();

    cut_over(&stores(&source.url(), &target.url()));
    assert_equal(source.address(), target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn key_that_fits_only_once_is_replaced_in_place() {
    replaces_in_place("");
    replaces_in_place("rename-command PSYNC ''\nrename-command MEMORY ''\nrename-command DUMP ''");
}

fn replaces_in_place(configuration: &str) {
    let source = start_source(Flavor::Valkey, configuration);
    let target = Server::start_with(&["--set=memory.max=16MiB"]);
    let stores = stores(&source.url(), &target.url());
    run_all(source.address(), &format!("RPUSH list{}\n", format!(" {}", "x".repeat(1_000)).repeat(500)).repeat(17));
    mirror(&format!("check {stores}"), 0, "no problem");
    let mut running = Running::following(&source.url(), &target.url());

    for _ in 0..2 {
        run_all(source.address(), "RPUSH list more");
        running.catch_up(&target.url());
    }
    assert!(running.log().contains("no memory for both values"), "{}", running.log());

    drop(running);
    run_all(source.address(), "RPUSH list last");
    cut_over(&stores);
    assert_equal(source.address(), target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_that_cannot_save_is_copied() {
    for configuration in ["", "rename-command PSYNC ''"] {
        let source = start_source(Flavor::Valkey, &format!("save 3600 1\n{configuration}"));
        let target = Server::start();
        fill(&source, "value");

        // A snapshot cannot replace a directory.
        fs::create_dir(source.directory().join("dump.rdb")).unwrap();
        run_all(source.address(), "BGSAVE");
        wait_until("the snapshot has failed", || ask(source.address(), "PING").contains("MISCONF"));

        let _running = Running::following(&source.url(), &target.url());
        cut_over(&stores(&source.url(), &target.url()));
        assert_equal(source.address(), target.resp_address());
    }
}
