//! Tests sources that shorten INFO and also refuse SELECT or CLUSTER NODES.

use std::sync::{Arc, Mutex};

use kvd_testkit::{Flavor, RedisServer, RespReply, Server};

use super::cluster::Cluster;
use super::contents::assert_equal;
use super::relay::{shorten_info, start_service};
use super::{cut_over, mirror, mirror_command, run_all, start_source, stores};

const UNEXAMINED: &str = "cannot examine database 1, because the source has refused SELECT";

fn source_with_two_databases() -> RedisServer {
    let source = start_source(Flavor::Valkey, "");
    run_all(source.address(), "SET first 1\nSELECT 3\nSET second 2");
    source
}

/// Starts a service with an empty INFO. It replies with the error that `error_for` returns for a command.
fn start_refusing(
    source: &RedisServer,
    error_for: impl Fn(&str) -> Option<&'static str> + Send + Sync + 'static,
) -> String {
    start_service(source.address(), move |command, reply| match error_for(command) {
        Some(error) => *reply = RespReply::Error(error.to_owned()),
        None => shorten_info(command, reply, &[], ""),
    })
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn one_refused_select_never_hides_a_database() {
    let source = source_with_two_databases();
    let target = Server::start();
    cut_over(&stores(&source.url(), &target.url()));

    for select in ["SELECT 0", "SELECT 3"] {
        let countdown = Arc::new(Mutex::new(0));
        let remaining = Arc::clone(&countdown);
        let from = start_refusing(&source, move |command| {
            let mut remaining = remaining.lock().unwrap();
            *remaining -= i32::from(command == select);
            (command == select && *remaining == 0).then_some("ERR rate limited")
        });
        let repair = format!("verify --repair --accept-loss {}", stores(&from, &target.url()));

        // The first run counts the commands, and each later run refuses one of them.
        mirror(&repair, 0, "keys 2\ndifferences 0");
        let count = -*countdown.lock().unwrap();
        assert!(count > 3);
        for position in 1..=count {
            *countdown.lock().unwrap() = position;
            let output = mirror_command(&repair).output().unwrap();
            assert!(
                String::from_utf8_lossy(&output.stderr).contains("rate limited"),
                "{select}, {position}: {output:?}"
            );
            assert_equal(source.address(), target.resp_address());
        }
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn database_that_is_refused_from_the_start_keeps_its_keys_in_the_target() {
    let source = source_with_two_databases();
    let target = Server::start();
    cut_over(&stores(&source.url(), &target.url()));

    let from = start_refusing(&source, |command| command.starts_with("SELECT").then_some("ERR rate limited"));
    let repair = format!("verify --repair --accept-loss {}", stores(&from, &target.url()));
    mirror(&repair, 5, UNEXAMINED);
    mirror(&format!("{repair} --skip-refused-databases"), 4, "SELECT: ERR rate limited");
    assert_equal(source.address(), target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_that_may_hide_a_database_is_refused() {
    let source = source_with_two_databases();
    let target = Server::start();
    let stores = stores(&start_refusing(&source, |_| None), &target.url());

    run_all(source.address(), "ACL SETUSER default -select");
    for command in ["check", "cutover --source-stopped", "verify", "run"] {
        mirror(&format!("{command} {stores}"), 5, UNEXAMINED);
    }

    run_all(source.address(), "ACL SETUSER default +select");
    mirror(&format!("cutover --source-stopped {stores}"), 0, "the target accepts writes");
    assert_equal(source.address(), target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn select_is_not_needed_if_info_or_the_operator_rules_out_other_databases() {
    let source = start_source(Flavor::Valkey, "");
    run_all(source.address(), "SET first 1\nACL SETUSER default -select");
    let shortened = start_refusing(&source, |_| None);

    for (from, flag) in [(&source.url(), ""), (&shortened, " --skip-refused-databases")] {
        let target = Server::start();
        for command in ["check", "cutover --source-stopped", "verify"] {
            mirror(&format!("{command} {}{flag}", stores(from, &target.url())), 0, "");
        }
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn sharding_proxy_is_copied_as_one_server() {
    for error in ["ERR unknown command", "NOPERM no permissions"] {
        let source = source_with_two_databases();
        let target = Server::start();
        let from = start_refusing(&source, move |command| match command {
            "EXISTS a b" => Some("CROSSSLOT Keys in request don't hash to the same slot"),
            "CLUSTER NODES" => Some(error),
            _ => None,
        });

        cut_over(&stores(&from, &target.url()));
        assert_equal(source.address(), target.resp_address());
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn member_that_refuses_cluster_nodes_is_not_copied_alone() {
    let cluster = Cluster::of_primaries(&[("", "0 0"), ("", "1 16383")]);
    let target = Server::start();

    for member in &cluster.servers {
        for (error, code) in [("NOPERM no permissions", 6), ("ERR unknown command", 4)] {
            let from = start_refusing(member, move |command| command.starts_with("CLUSTER").then_some(error));
            mirror(&format!("cutover {}", stores(&from, &target.url())), code, "has refused CLUSTER NODES");
        }
    }
}
