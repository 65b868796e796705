//! Tests the cut-over's fence, and that no failure leaves the source without writes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvd_testkit::{Flavor, RedisServer, Server};
use rustix::process::Signal;

use super::contents::assert_equal;
use super::relay::{find, replace, start_relay};
use super::{Running, ask, cut_over, mirror, mirror_command, run_all, start_source, status, stores, wait_until};

/// Settings that differ from the defaults, and that would disable the fence.
const SETTINGS: &str = "min-replicas-to-write 2\nmin-replicas-max-lag 0";

fn is_fenced(source: SocketAddr) -> bool {
    ask(source, "DEL probe").contains("NOREPLICAS")
}

#[track_caller]
fn assert_is_restored(source: &RedisServer) {
    assert!(!is_fenced(source.address()));
    assert!(ask(source.address(), "CONFIG GET min-replicas-to-write").ends_with("\"2\"]"));
    assert!(ask(source.address(), "CONFIG GET min-replicas-max-lag").ends_with("\"0\"]"));
}

/// Starts a relay that drops INFO while the source is fenced and the flag is set, so that a cut-over waits behind its fence.
fn start_stalling_relay(source: SocketAddr) -> (String, Arc<AtomicBool>) {
    let is_stalling = Arc::new(AtomicBool::new(true));
    let flag = Arc::clone(&is_stalling);
    let url = start_relay(source, move |packet| {
        // Relaxed: the flag guards no other data.
        if flag.load(Ordering::Relaxed) && find(packet, "\r\nINFO\r\n").is_some() && is_fenced(source) {
            packet.clear();
        }
    });
    (url, is_stalling)
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn killed_cutover_can_be_aborted_or_repeated() {
    for flavor in Flavor::ALL {
        let source = start_source(flavor, SETTINGS);
        let target = Server::start();
        let (from, is_stalling) = start_stalling_relay(source.address());
        let stores = stores(&from, &target.url());
        let kill_behind_fence = || {
            is_stalling.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data
            let running = Running::spawn(&mut mirror_command(&format!("cutover --max-pause 1m {stores}")));
            wait_until("the source is fenced", || is_fenced(source.address()));
            drop(running);
            is_stalling.store(false, Ordering::Relaxed); // Relaxed: the flag guards no other data
            assert!(ask(target.resp_address(), "SET other 1").contains("READONLY"));
        };
        run_all(source.address(), "SET first 1");

        kill_behind_fence();
        mirror(&format!("run {stores}"), 0, "a cut-over has begun");
        mirror(&format!("cutover --abort {stores}"), 0, "cancelled");
        assert_is_restored(&source);
        mirror(&format!("cutover --abort {stores}"), 0, "no cut-over is in progress");
        run_all(source.address(), "SET second 2");

        kill_behind_fence();
        assert!(cut_over(&stores).contains("a restart or failover of the source"));
        assert!(is_fenced(source.address()));
        assert_equal(source.address(), target.resp_address());

        mirror(&format!("cutover {stores}"), 0, "already complete");
        mirror(&format!("run {stores}"), 0, "nothing to mirror");
        mirror(&format!("cutover --abort {stores}"), 5, "cut-over is complete");
        let other = Server::start();
        mirror(&format!("cutover --from {from} --to {}", other.url()), 5, "already refuses writes");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn interrupted_cutover_lifts_the_fence() {
    let source = start_source(Flavor::Valkey, SETTINGS);
    let target = Server::start();
    let address = source.address();
    let is_stalling = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_stalling);
    // The relay drops only the first INFO behind the fence, because the cancellation needs INFO too.
    let from = start_relay(address, move |packet| {
        // Relaxed: the flag guards no other data.
        if find(packet, "\r\nINFO\r\n").is_some() && is_fenced(address) && flag.swap(false, Ordering::Relaxed) {
            packet.clear();
        }
    });

    for signal in [Signal::INT, Signal::TERM] {
        is_stalling.store(true, Ordering::Relaxed); // Relaxed: the flag guards no other data
        let command = format!("cutover --max-pause 1m {}", stores(&from, &target.url()));
        let running = Running::spawn(&mut mirror_command(&command));
        wait_until("the cut-over waits behind the fence", || !is_stalling.load(Ordering::Relaxed)); // Relaxed: as above

        running.signal(signal);
        running.expect_exit(130, "the source accepts writes");
        assert_is_restored(&source);
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn slow_cutover_lifts_the_fence() {
    let source = start_source(Flavor::Valkey, SETTINGS);
    let target = Server::start();
    let (from, _) = start_stalling_relay(source.address());

    let printed =
        mirror(&format!("cutover --max-pause 400ms {}", stores(&from, &target.url())), 7, "raise --max-pause");
    assert!(printed.contains("the source accepts writes"), "{printed}");
    assert_is_restored(&source);
    assert_eq!(status(&target.url())["state"], "following");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn bad_data_behind_the_fence_leaves_the_source_writable() {
    for (last_write, message, repair) in [
        ("SET poison 1", "a string does not end at its declared length", "DEL poison"),
        ("SET corrupt 1", "the command `SAT`, whose keys are unknown", "DEL corrupt"),
        ("SET key precious-value", "checksum mismatch", "SET key 1"),
        ("VADD vectors VALUES 2 1 2 a", "a module value", "RENAME key vectors"),
    ] {
        let source = start_source(Flavor::Redis, SETTINGS);
        let target = Server::start();
        let address = source.address();
        run_all(address, "SET key 1");

        // The write precedes the fence, so the cut-over reads it while the source refuses writes.
        let has_written = AtomicBool::new(false);
        let from = start_relay(address, move |packet| {
            // Relaxed: the flag guards no other data.
            if find(packet, "\r\n999\r\n").is_some() && !has_written.swap(true, Ordering::Relaxed) {
                run_all(address, last_write);
            }
            replace(packet, "$6\r\npoison", "$5\r\npoison");
            replace(packet, "SET\r\n$7\r\ncorrupt", "SAT\r\n$7\r\ncorrupt");
            replace(packet, "precious-value", "previous-value");
        });
        let stores = stores(&from, &target.url());

        let printed = mirror(&format!("cutover --max-pause 1m {stores}"), 8, message);
        assert!(printed.contains("the cut-over is cancelled"), "{printed}");
        assert_is_restored(&source);
        assert!(ask(target.resp_address(), "SET other 1").contains("READONLY"));

        run_all(address, repair);
        cut_over(&stores);
        assert_equal(address, target.resp_address());
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_without_config_must_be_stopped() {
    let source = start_source(Flavor::Valkey, "rename-command CONFIG ''");
    let target = Server::start();
    let stores = stores(&source.url(), &target.url());
    let mut running = Running::following(&source.url(), &target.url());

    mirror(&format!("cutover {stores}"), 4, "repeat the command with --source-stopped");
    run_all(source.address(), "SET first 1");
    running.catch_up(&target.url());

    run_all(source.address(), "SET second 2");
    mirror(&format!("cutover --source-stopped {stores}"), 0, "keep clients away from the source");
    assert_equal(source.address(), target.resp_address());
    assert_eq!(ask(target.resp_address(), "SET other 1"), "OK");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_whose_scripts_would_pass_the_fence_must_be_stopped() {
    let source = start_source(Flavor::Redis, "");
    let target = Server::start();
    let from = start_relay(source.address(), |packet| replace(packet, "redis_version:8", "redis_version:6"));

    mirror(&format!("cutover {}", stores(&from, &target.url())), 5, "repeat the command with --source-stopped");
    assert!(!is_fenced(source.address()));
}
