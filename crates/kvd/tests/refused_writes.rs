//! Tests that `kvcli status` and the metrics say when writes are refused, and why.

use std::fs;
use std::time::{Duration, Instant};

use kvd_testkit::{Launch, Nodes, RawConnection, RawResponse, RespConnection, RespReply, Server, on_terminal};

use crate::cluster::trio::eventually;
use crate::disk_usage::{kvcli, move_to_mount, set};
use crate::mounts::fill;

const SMALL: &[&str] = &["--max-memory", "16MiB"];

pub(crate) fn get(server: &Server, path: &str) -> RawResponse {
    let mut connection = RawConnection::open(server.address());
    connection.send(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes());
    connection.read_response()
}

pub(crate) fn wait_for_status(server: &Server, path: &str, status: u16) {
    eventually(|| {
        let response = get(server, path);
        if response.status == status { Ok(()) } else { Err(format!("{path}: {}", response.text())) }
    });
}

/// Checks whether the metrics and both views of `kvcli status` report `reason`.
fn check_report(server: &Server, reason: &str, is_refused: bool) -> Result<(), String> {
    let sample = format!("kvd_writes_refused{{reason=\"{reason}\"}} {}", u8::from(is_refused));
    if !get(server, "/metrics").text().contains(&sample) {
        return Err(format!("expected the metric {sample}"));
    }

    let mut status = Launch::default().command("kvcli");
    status.args(["--url", &server.url(), "status"]);
    for output in [kvcli(server, &["status"])?, on_terminal(status)] {
        if output.lines().any(|line| line.contains("refused") && line.contains(reason)) != is_refused {
            return Err(output);
        }
    }
    Ok(())
}

pub(crate) fn wait_for_report(server: &Server, reason: &str, is_refused: bool) {
    eventually(|| check_report(server, reason, is_refused));
}

/// Writes new keys until a write fails, and repeats that until `reason` is reported.
fn write_until_reported(server: &Server, reason: &str) {
    let mut client = RespConnection::open(server.resp_address());
    let value = "x".repeat(50_000);
    let mut keys = (0_u32..).map(|number| format!("key{number}"));
    eventually(|| {
        keys.find(|key| matches!(client.command(&["SET", key, &value]), RespReply::Error(_)));
        check_report(server, reason, true)
    });
}

fn check_memory_and_access_mode(server: &Server) {
    eventually(|| kvcli(server, &["access", "read-only"]));
    wait_for_report(server, "read-only", true);
    eventually(|| kvcli(server, &["access", "read-write"]));
    wait_for_report(server, "read-only", false);

    write_until_reported(server, "memory");
    kvcli(server, &["status", "--wait"]).unwrap();
    wait_for_status(server, "/readyz?synced", 200);

    assert_eq!(RespConnection::open(server.resp_address()).run_line("FLUSHALL"), "OK");
    wait_for_report(server, "memory", false);
}

fn check_cluster(mut nodes: Nodes) {
    check_memory_and_access_mode(&nodes[1]);
    nodes[0].kill();
    wait_for_report(&nodes[1], "no-quorum", true);
}

fn check_disk(server: &mut Server) {
    let Some(mount) = move_to_mount(server, 60) else { return };
    let filler = fill(&mount);
    write_until_reported(server, "disk");
    wait_for_status(server, "/readyz?synced", 503);
    wait_for_status(server, "/readyz?reads", 200);

    fs::remove_file(filler).unwrap();
    wait_for_report(server, "disk", false);
}

/// Leaves enough disk space for small writes, and checks that the refusal of a large write stays visible while they succeed.
fn check_nearly_full_disk(server: &mut Server) {
    let Some(mount) = move_to_mount(server, 60) else { return };
    let mut client = RespConnection::open(server.resp_address());
    set(&mut client, 0, "small");
    let filler = fill(&mount);
    let filler_file = fs::File::options().write(true).open(&filler).unwrap();
    filler_file.set_len(filler_file.metadata().unwrap().len() - (3 << 20)).unwrap();
    drop(filler_file);
    wait_for_report(server, "disk", false);

    let large = "x".repeat(4 << 20);
    let reply = client.command(&["SET", "large", &large]).to_string();
    assert!(reply.contains("the disk is full"), "{reply}");

    // The journal counts as full for a moment, and a partition's report can be a few seconds old.
    let refused_at = Instant::now();
    while refused_at.elapsed() < Duration::from_secs(4) {
        set(&mut client, 0, "small");
        wait_for_status(server, "/readyz?synced", 200);
    }
    check_report(server, "disk", true).unwrap();

    fs::remove_file(filler).unwrap();
    wait_for_report(server, "disk", false);
    assert!(refused_at.elapsed() < Duration::from_secs(55), "the report ended only because it was a minute old");
    assert_eq!(client.command(&["SET", "large", &large]), RespReply::Simple("OK".into()));
}

#[test]
fn a_standalone_server_reports_that_only_large_writes_are_refused() {
    check_nearly_full_disk(&mut Server::start());
}

#[test]
fn a_cluster_reports_that_only_large_writes_are_refused() {
    check_nearly_full_disk(&mut Nodes::unpartitioned(1)[0]);
}

#[test]
fn partitions_report_that_only_large_writes_are_refused() {
    check_nearly_full_disk(&mut Nodes::start(12, 1)[0]);
}

#[test]
fn a_standalone_server_reports_refused_writes() {
    check_memory_and_access_mode(&Server::start_with(SMALL));
}

#[test]
fn a_follower_reports_refused_writes() {
    check_cluster(Nodes::unpartitioned_with(2, SMALL));
}

#[test]
fn a_node_reports_the_refused_writes_of_partitions() {
    check_cluster(Nodes::start_with(2, 2, SMALL));
}

#[test]
fn a_full_disk_is_reported_in_every_mode() {
    check_disk(&mut Server::start());
    check_disk(&mut Nodes::unpartitioned(1)[0]);
    check_disk(&mut Nodes::start(2, 1)[0]);
}

#[test]
fn a_member_with_a_full_disk_is_not_ready_for_reads_once_it_is_left_behind() {
    let mut nodes = Nodes::unpartitioned(3);
    let Some(mount) = move_to_mount(&mut nodes[2], 60) else { return };
    wait_for_status(&nodes[2], "/readyz?reads", 200);
    let filler = fill(&mount);

    let value = "x".repeat(500_000);
    let mut keys = (0_u32..).map(|number| format!("key{number}"));
    eventually(|| {
        // A write can fail while the full member hands over its leadership.
        for key in keys.by_ref().take(20) {
            let head =
                format!("PUT /v1/keys/{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", value.len());
            let mut connection = RawConnection::open(nodes[0].address());
            connection.send((head + &value).as_bytes());

            let response = connection.read_response();
            if response.status != 201 {
                return Err(response.text().to_owned());
            }
        }

        let response = get(&nodes[2], "/readyz?reads");
        if response.status == 503 { Ok(()) } else { Err(response.text().to_owned()) }
    });
    wait_for_status(&nodes[0], "/readyz?reads", 200);

    fs::remove_file(filler).unwrap();
    wait_for_status(&nodes[2], "/readyz?synced", 200);
    wait_for_status(&nodes[2], "/readyz?reads", 200);
}
