//! Tests that mirrors and watches notice when their source's directory is replaced by an older copy.

use std::fs;
use std::path::Path;
use std::process::Command;

use kvd_client::blocking::Client;
use kvd_client::{StatusCode, WatchOptions, Watched};
use kvd_testkit::{Nodes, RespConnection, Server, wait_for_exit};
use rustix::process::Signal;

use super::Operator;
use super::relay::{Relay, Victim};

const LOST: &str = "the source has lost writes that the target has";

/// Writes each key in a commit of its own.
fn write_keys(server: &Server, prefix: &str, count: usize) {
    let mut connection = RespConnection::open(server.resp_address());
    for number in 0..count {
        assert_eq!(connection.run_line(&format!("SET {prefix}{number} value")), "OK");
    }
}

fn copy_directory(server: &Server, copy: &Path) {
    assert!(Command::new("cp").arg("-a").arg(server.data_dir()).arg(copy).status().unwrap().success());
}

fn save_directory(server: &mut Server, copy: &Path) {
    server.stop();
    copy_directory(server, copy);
    server.restart();
}

fn restore_directory(server: &mut Server, copy: &Path) {
    server.kill();
    fs::remove_dir_all(server.data_dir()).unwrap();
    fs::rename(copy, server.data_dir()).unwrap();
    server.restart();
}

/// Puts the copy back, and writes enough keys to reuse all lost revisions.
fn fork(server: &mut Server, copy: &Path) {
    restore_directory(server, copy);
    write_keys(server, "new", 50);
}

/// Checks that no command gives the target the source's keys without `--accept-loss`.
fn assert_target_is_protected(operator: &Operator, from: &str, to: &str) {
    let contents = operator.contents(to);
    for command in ["cutover", "verify --repair", "run"] {
        operator.mirror(&format!("{command} --from {from} --to {to}"), 5, LOST);
        assert_eq!(operator.contents(to), contents, "{command}");
    }
}

/// The 20 lost keys reach the target as changes if `follows` is set, and otherwise in the first copy.
fn mirror_stops_at_the_fork(source: &mut Server, follows: bool) {
    let operator = Operator::new();
    let target = Server::start();
    let to = target.url();
    write_keys(source, "old", 5);
    save_directory(source, &operator.path("copy"));

    write_keys(source, "lost", if follows { 0 } else { 20 });
    let mirror = operator.start_mirror(&source.url(), &to);
    operator.wait_for_mirror(&to);
    if follows {
        write_keys(source, "lost", 20);
        operator.wait_for_mirror(&to);
    }
    drop(mirror);
    fork(source, &operator.path("copy"));

    let stores = format!("--from {} --to {to}", source.url());
    operator.mirror(&format!("verify {stores}"), 5, "the stores differ in 70 keys");
    assert_target_is_protected(&operator, &source.url(), &to);
    operator.mirror(&format!("cutover --accept-loss {stores}"), 0, "the target loses those writes too");
    operator.assert_equal(&source.url(), &to);
    operator.mirror(&format!("verify {stores}"), 0, "keys 55\ndifferences 0");
}

#[test]
fn mirror_detects_the_fork_of_a_standalone_server() {
    mirror_stops_at_the_fork(&mut Server::start(), true);
}

#[test]
fn mirror_detects_a_fork_from_before_its_first_copy() {
    mirror_stops_at_the_fork(&mut Server::start(), false);
    mirror_stops_at_the_fork(&mut Nodes::start(2, 1)[0], false);
}

#[test]
fn mirror_detects_the_fork_of_a_cluster() {
    mirror_stops_at_the_fork(&mut Nodes::unpartitioned(1)[0], true);
}

#[test]
fn mirror_detects_the_fork_of_a_partitioned_store() {
    mirror_stops_at_the_fork(&mut Nodes::start(2, 1)[0], true);
}

fn watch_resumes_after_a_restart_but_not_after_a_fork(server: &mut Server) {
    let operator = Operator::new();
    let relay = Relay::to(server.address(), &Victim::default());
    let client = Client::new(kvd_client::Client::builder(&relay.url).build().unwrap()).unwrap();
    let first = client.set("{tag}old", "value").unwrap().etag.unwrap().revision;

    // The hash tag limits the watch to one partition.
    let mut watch = client.watch(WatchOptions { prefix: b"{tag}".to_vec(), from: Some(first) });
    assert!(matches!(watch.next(), Some(Ok(Watched::Commit(_)))));

    save_directory(server, &operator.path("copy"));
    relay.redirect(server.address());
    write_keys(server, "{tag}lost", 5);
    for _ in 0..5 {
        let event = watch.next();
        assert!(matches!(event, Some(Ok(Watched::Commit(_)))), "{event:?}");
    }

    fork(server, &operator.path("copy"));
    write_keys(server, "{tag}new", 10);
    relay.redirect(server.address());
    let error = watch.next().unwrap().unwrap_err();
    assert_eq!(error.status(), Some(StatusCode::GONE));
    assert!(error.to_string().contains("another history"), "{error}");
}

#[test]
fn watch_detects_the_fork_of_a_standalone_server() {
    watch_resumes_after_a_restart_but_not_after_a_fork(&mut Server::start());
}

#[test]
fn watch_detects_the_fork_of_a_cluster() {
    watch_resumes_after_a_restart_but_not_after_a_fork(&mut Nodes::unpartitioned(1)[0]);
}

#[test]
fn watch_detects_the_fork_of_a_partitioned_store() {
    watch_resumes_after_a_restart_but_not_after_a_fork(&mut Nodes::start(2, 1)[0]);
}

#[test]
fn mirror_detects_a_fork_that_has_restarted_at_or_after_the_mirrors_revision() {
    for lost_keys in [50, 20] {
        let operator = Operator::new();
        let mut source = Server::start();
        let target = Server::start();
        let copy = operator.path("copy");
        save_directory(&mut source, &copy);

        write_keys(&source, "lost", lost_keys);
        let mirror = operator.start_mirror(&source.url(), &target.url());
        operator.wait_for_mirror(&target.url());
        drop(mirror);

        fork(&mut source, &copy);
        for _ in 0..2 {
            source.stop();
            source.restart();
            assert_target_is_protected(&operator, &source.url(), &target.url());
            write_keys(&source, "later", 1);
        }
    }
}

#[test]
fn mirror_detects_a_fork_whose_commits_a_partition_no_longer_retains() {
    let operator = Operator::new();
    let mut nodes = Nodes::start_with(2, 1, &["--set=watch.retain_bytes=1MiB"]);
    let source = &mut nodes[0];
    let target = Server::start();
    let copy = operator.path("copy");
    save_directory(source, &copy);

    write_keys(source, "lost", 20);
    let mirror = operator.start_mirror(&source.url(), &target.url());
    operator.wait_for_mirror(&target.url());
    drop(mirror);

    fork(source, &copy);
    operator.add_megabytes(&source.url(), 12);
    assert_target_is_protected(&operator, &source.url(), &target.url());
}

/// The source takes no write after it has gone back. `is_crashed` copies the files of the running server, as a disk
/// snapshot does.
fn running_mirror_keeps_the_newer_writes(source: &mut Server, is_crashed: bool) {
    let operator = Operator::new();
    let relay = Relay::to(source.address(), &Victim::default());
    let target = Server::start();
    let to = target.url();
    let copy = operator.path("copy");
    write_keys(source, "old", 5);
    if is_crashed {
        source.signal(Signal::STOP);
        copy_directory(source, &copy);
        source.signal(Signal::CONT);
    } else {
        save_directory(source, &copy);
    }

    relay.redirect(source.address());
    write_keys(source, "lost", 20);
    let mut mirror = operator.start_mirror(&relay.url, &to);
    operator.wait_for_mirror(&to);

    restore_directory(source, &copy);
    relay.redirect(source.address());
    assert_eq!(wait_for_exit(&mut mirror.0).code(), Some(5));
    assert_target_is_protected(&operator, &relay.url, &to);

    operator.mirror(&format!("cutover --force --to {to}"), 0, "the target accepts writes");
    assert_eq!(operator.ok(&to, "list").lines().count(), 25);
}

#[test]
fn running_mirror_keeps_the_writes_that_a_standalone_server_has_lost() {
    running_mirror_keeps_the_newer_writes(&mut Server::start(), false);
    running_mirror_keeps_the_newer_writes(&mut Server::start(), true);
}

#[test]
fn running_mirror_keeps_the_writes_that_a_cluster_has_lost() {
    running_mirror_keeps_the_newer_writes(&mut Nodes::unpartitioned(1)[0], false);
}

#[test]
fn running_mirror_keeps_the_writes_that_a_partitioned_store_has_lost() {
    running_mirror_keeps_the_newer_writes(&mut Nodes::start(2, 1)[0], false);
}
