//! Tests that a mirror carries the function libraries of Redis and Valkey.

use std::net::SocketAddr;

use kvd_rest::functions::LIBRARIES_BYTES_MAX;
use kvd_testkit::{Flavor, Server};

use super::cluster::Cluster;
use super::relay::{find, start_relay};
use super::{Running, ask, cut_over, mirror, run_all, start_source, stores, wait_until};
use crate::backups::libraries::{has, libraries, set};

fn load(address: SocketAddr, words: &str) {
    for source in libraries(words).sources {
        run_all(address, &format!("FUNCTION LOAD REPLACE {:?}", String::from_utf8(source).unwrap()));
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn libraries_are_copied_followed_and_copied_behind_the_fence() {
    for (flavor, configuration) in
        [(Flavor::Redis, ""), (Flavor::Valkey, ""), (Flavor::Valkey, "rename-command PSYNC ''")]
    {
        let source = start_source(flavor, configuration);
        let target = Server::start();
        let address = source.address();
        let from = start_relay(address, move |packet| {
            if find(packet, "CONFIG\r\n$3\r\nSET\r\n$21\r\nmin-replicas-to-write\r\n$3\r\n999").is_some() {
                load(address, "a3");
            }
        });
        let stores = stores(&from, &target.url());
        load(address, "a1 b1");
        assert!(!mirror(&format!("check {stores}"), 0, "").contains("librar"));

        let _running = Running::following(&from, &target.url());
        assert!(has(&target, "a1 b1"));
        load(address, "a2");
        run_all(address, "FUNCTION DELETE b");
        wait_until("the libraries are copied", || has(&target, "a2"));
        mirror(&format!("verify {stores}"), 0, "differences 0");

        cut_over(&stores);
        assert!(has(&target, "a3"));
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn libraries_of_all_primaries_are_copied() {
    let cluster = Cluster::of_primaries(&[("", "0 8000"), ("", "8001 16383")]);
    let target = Server::start();
    load(cluster.servers[0].address(), "a1 b1");
    load(cluster.servers[1].address(), "b1 c1");

    cut_over(&stores(&cluster.servers[0].url(), &target.url()));
    assert!(has(&target, "a1 b1 c1"));
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_that_refuses_to_list_libraries_is_mirrored_without_them() {
    let source = start_source(Flavor::Valkey, "user default on nopass ~* &* +@all -function|list");
    let target = Server::start();
    let stores = stores(&source.url(), &target.url());
    mirror(&format!("check {stores}"), 0, "note: the source refuses FUNCTION LIST");

    load(source.address(), "a1");
    mirror(&format!("check {stores}"), 5, "problem: the source refuses FUNCTION LIST");
    assert!(cut_over(&stores).contains("neither copied nor compared"));
    set(&target, "b1");
    mirror(&format!("verify {stores}"), 0, "neither copied nor compared");
    assert!(has(&target, "b1"));
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn keys_are_mirrored_although_the_target_rejects_a_library() {
    let source = start_source(Flavor::Valkey, "");
    let target = Server::start();
    let stores = stores(&source.url(), &target.url());
    let mut running = Running::following(&source.url(), &target.url());

    let padding = "x".repeat(LIBRARIES_BYTES_MAX);
    let load_large =
        format!("FUNCTION LOAD \"#!lua name=large\\nredis.register_function('f', function() end) --{padding}\"");
    run_all(source.address(), &load_large);
    wait_until("the mirror warns", || running.log().contains("warning: no function library is copied"));
    run_all(source.address(), "SET key 1");
    running.catch_up(&target.url());
    mirror(&format!("verify {stores}"), 5, "libraries missing");

    run_all(source.address(), "FUNCTION DELETE large");
    load(source.address(), "a1");
    wait_until("the remaining library is copied", || has(&target, "a1"));

    run_all(source.address(), &load_large);
    assert!(cut_over(&stores).contains("warning: no function library is copied"));
    assert_eq!(ask(target.resp_address(), "EXISTS key"), "(integer) 1");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn target_keeps_the_libraries_that_a_restarted_source_has_lost() {
    let source = start_source(Flavor::Valkey, "");
    let target = Server::start();
    load(source.address(), "a1");
    let running = Running::following(&source.url(), &target.url());

    let _source = source.restart();
    running.expect_exit(5, "would replace or delete function libraries of the target");
    assert!(has(&target, "a1"));
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn verify_repairs_the_libraries_of_redis() {
    let source = Server::start();
    let target = start_source(Flavor::Redis, "");
    let verify = format!("verify {}", stores(&source.url(), &target.url()));
    set(&source, "a1");

    mirror(&verify, 5, "libraries missing");
    mirror(&format!("{verify} --repair"), 0, "");
    assert_eq!(ask(target.address(), "FCALL a 0"), "(integer) 1");

    load(target.address(), "b1");
    mirror(&format!("{verify} --repair"), 5, "add --accept-loss");
    mirror(&format!("{verify} --repair --accept-loss"), 0, "");
    assert!(ask(target.address(), "FCALL b 0").contains("not found"));
}
