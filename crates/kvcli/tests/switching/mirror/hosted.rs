//! Tests sources that have disabled commands, as hosted services do.

use std::sync::atomic::{AtomicBool, Ordering};

use kvd_testkit::{Flavor, Server};
use serde_json::Value;

use super::contents::{assert_equal, every_type};
use super::relay::{find, replace, start_relay};
use super::{Running, ask, cut_over, mirror, mirror_command, run_all, start_source, start_writer, stores};

fn disabled(commands: &str) -> String {
    commands.split(' ').map(|name| format!("rename-command {name} ''\n")).collect()
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn every_type_is_copied_with_ordinary_commands() {
    for flavor in Flavor::ALL {
        let source = start_source(flavor, &disabled("PSYNC SYNC REPLCONF DUMP CONFIG MEMORY PSUBSCRIBE"));
        let target = Server::start();
        let stores = stores(&source.url(), &target.url());
        run_all(source.address(), &format!("{}SELECT 5\nSET deleted 1", every_type("old-")));

        let report = mirror(&format!("check {stores}"), 0, "writes must pause for about");
        assert!(report.contains("--source-stopped") && report.contains("refuses DUMP"), "{report}");
        let report = mirror_command(&format!("check --json {stores}")).output().unwrap().stdout;
        assert!(serde_json::from_slice::<Value>(&report).unwrap()["pause_ms"].is_u64());

        drop(Running::following(&source.url(), &target.url()));
        assert_equal(source.address(), target.resp_address());

        // Only the cut-over's comparison can find these changes.
        run_all(source.address(), &every_type("new-"));
        run_all(source.address(), "XACK old-stream workers 3-1\nHPERSIST old-hash FIELDS 1 b\nSELECT 5\nDEL deleted");
        mirror(&format!("cutover --source-stopped {stores}"), 0, "the target accepts writes");
        assert_equal(source.address(), target.resp_address());
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn notifications_bring_changes_without_a_scan() {
    for classes in ["KA", "EA"] {
        let source = start_source(Flavor::Valkey, &format!("{}notify-keyspace-events {classes}", disabled("PSYNC")));
        let target = Server::start();
        // The relay hides the key from every scan of the source.
        let from = start_relay(source.address(), |packet| {
            if find(packet, "*2\r\n$1\r\n0\r\n*").is_some() {
                replace(packet, "a_b__:c", "a_b__:x");
            }
        });
        let mut running = Running::following(&from, &target.url());

        run_all(source.address(), "SET a_b__:c 1");
        running.catch_up(&target.url());
        assert_eq!(ask(target.resp_address(), "GET a_b__:c"), "\"1\"");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn write_without_a_notification_just_before_the_fence_is_copied() {
    let source = start_source(Flavor::Valkey, &disabled("PSYNC"));
    let target = Server::start();
    let address = source.address();
    run_all(address, "MSET changed 1 deleted 1");

    let has_written = AtomicBool::new(false);
    let from = start_relay(address, move |packet| {
        // Relaxed: the flag guards no other data.
        if find(packet, "\r\n999\r\n").is_some() && !has_written.swap(true, Ordering::Relaxed) {
            run_all(address, "SET changed 2\nDEL deleted\nSELECT 9\nSET created 1");
        }
    });
    let stores = stores(&from, &target.url());

    mirror(&format!("cutover --max-pause 1us {stores}"), 7, "raise --max-pause to");
    cut_over(&stores);
    assert_equal(address, target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn cutover_fails_if_the_stopped_source_still_changes() {
    let source = start_source(Flavor::Valkey, &disabled("PSYNC"));
    let target = Server::start();
    let address = source.address();
    let writer = start_writer(address);

    // A write precedes each scan, however slow the writer is.
    let from = start_relay(address, move |packet| {
        if find(packet, "\r\nSCAN\r\n").is_some() {
            run_all(address, "INCR scans");
        }
    });
    mirror(&format!("cutover --source-stopped {}", stores(&from, &target.url())), 5, "nothing writes to the source");
    assert!(ask(target.resp_address(), "SET other 1").contains("READONLY"));
    writer.stop();
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_with_hash_templates_is_read_with_ordinary_commands() {
    let source = start_source(Flavor::Redis, "");
    let target = Server::start();
    // Both texts have the same length.
    let from = start_relay(source.address(), |packet| replace(packet, "pubsub_patterns:0", "hash_templates:10"));
    run_all(source.address(), &every_type("old-"));

    mirror(&format!("check {}", stores(&from, &target.url())), 0, "has hash templates");
    cut_over(&stores(&from, &target.url()));
    assert_equal(source.address(), target.resp_address());
    assert!(ask(source.address(), "INFO commandstats").contains("cmdstat_hscan"));
}
