//! Tests clusters in which the followers' disks fill before the leader's, or all members share one disk.
//!
//! Writes must be refused before they reach the log. Reads and deletes must work at every member.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use kvd_testkit::{Mount, Nodes, RespConnection, RespReply, not_tested, resp_request};
use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::trio::eventually;
use crate::disk_usage::{kvcli, move_to_mount, set, wait_until_healthy};
use crate::mounts::fill;
use crate::refused_writes::{get, wait_for_report, wait_for_status};

const SMALL_BYTES: usize = 5_000;
const LARGE_BYTES: usize = 3 << 20;

/// The number of keys that exist before the disks fill.
const OLD_KEYS: usize = 12;

const WRITERS: usize = 4;

#[derive(Clone, Copy, PartialEq)]
enum Cause {
    OtherFile,
    OwnWrites,
}

fn start(partitions: Option<u16>) -> Nodes {
    partitions.map_or_else(|| Nodes::unpartitioned(3), |partitions| Nodes::start(partitions, 3))
}

fn wait_until_settled(nodes: &Nodes, partitions: Option<u16>) {
    wait_until_healthy(&nodes[0]);
    if partitions.is_some() {
        eventually(|| {
            let places: Value = serde_json::from_slice(&get(&nodes[0], "/v1/partitions").body).unwrap();
            let has_its_leader = |partition: &Value| partition["leader"] == partition["wanted"][0];
            let is_settled = places["partitions"].as_array().is_some_and(|all| all.iter().all(has_its_leader));
            if is_settled { Ok(()) } else { Err(places.to_string()) }
        });
    } else {
        eventually(|| kvcli(&nodes[0], &["member", "lead", nodes.peer_address(0)]));
    }
}

/// Moves the data of all nodes to one file system. Returns `None` if none can be mounted.
fn move_to_shared_mount(nodes: &mut Nodes, megabytes: u32) -> Option<(Mount, TempDir)> {
    let dir = tempfile::tempdir().unwrap();
    let mount = Mount::new(dir.path(), megabytes);
    let mount = mount.inspect_err(|reason| not_tested(&format!("a small file system: {reason}"))).ok()?;

    for (number, node) in nodes.iter_mut().enumerate() {
        node.stop();
        let name = number.to_string();
        let moved = Command::new("mv").arg(node.data_dir()).arg(mount.path().join(&name)).status();
        assert!(moved.unwrap().success());

        symlink(dir.path().join(name), node.data_dir()).unwrap();
        node.launch_mut().under = mount.under();
        node.restart();
    }
    Some((mount, dir))
}

/// Creates a file whose removal lets a member catch up. On a shared disk, the other members can get far ahead of it.
fn add_ballast(mount: &Mount, is_shared: bool) -> PathBuf {
    let megabytes = if is_shared { 130 } else { 30 };
    let path = mount.path().join("ballast");
    fs::write(&path, vec![0; megabytes << 20]).unwrap();
    path
}

/// A client whose connection may close, but only if a leader with a full disk has transferred its leadership.
///
/// On a shared disk, the leader can run out of space before its followers report a shortage. The outcome of the commands
/// that are in flight during its transfer is unknown.
struct Writer<'a> {
    nodes: &'a Nodes,
    node: usize,
    connection: RespConnection,
}

impl<'a> Writer<'a> {
    fn connect(nodes: &'a Nodes, node: usize) -> Writer<'a> {
        Writer { nodes, node, connection: RespConnection::open(nodes[node].resp_address()) }
    }

    /// Runs a command. If the connection closes, reconnects and returns `None`.
    fn try_command(&mut self, arguments: &[&str]) -> Option<RespReply> {
        let is_sent = self.connection.try_send(&resp_request(arguments)).is_ok();
        if is_sent && let Some(reply) = self.connection.try_read() {
            return Some(reply);
        }

        eventually(|| {
            let has_transferred = self.nodes.iter().any(|node| node.log().contains("this member's disk is full"));
            if has_transferred { Ok(()) } else { Err("a connection has closed without a transfer".to_owned()) }
        });
        *self = Writer::connect(self.nodes, self.node);
        None
    }
}

/// Writes new keys until several have been refused, and checks that a refused write has no effect.
fn write_until_refused(nodes: &Nodes, writer: usize, value: &str) {
    let mut client = Writer::connect(nodes, writer % 3);
    let mut refused = 0;
    for number in 0.. {
        let key = format!("new{writer}-{number}");
        let Some(RespReply::Error(error)) = client.try_command(&["SET", &key, value]) else { continue };
        assert!(error.starts_with("MISCONF the disk is full"), "{error}");

        let exists = eventually(|| client.try_command(&["EXISTS", &key]).ok_or("the connection closes".to_owned()));
        assert_eq!(exists, RespReply::Integer(0));

        refused += 1;
        if refused == 10 {
            return;
        }
    }
}

fn check_full_disks(nodes: &Nodes, mounts: &[Mount], cause: Cause, value_bytes: usize) {
    let mut client = RespConnection::open(nodes[0].resp_address());
    (0..OLD_KEYS).for_each(|key| set(&mut client, key, "old"));
    let add_file = |mount| if cause == Cause::OtherFile { fill(mount) } else { add_ballast(mount, mounts.len() == 1) };
    let fillers: Vec<_> = mounts.iter().map(add_file).collect();

    let value = "x".repeat(value_bytes);
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let value = &value;
            scope.spawn(move || write_until_refused(nodes, writer, value));
        }
    });

    for key in 0..OLD_KEYS {
        let mut client = RespConnection::open(nodes[key % 3].resp_address());
        assert_eq!(client.command(&["STRLEN", &format!("key{key}")]), RespReply::Integer(3));
        assert_eq!(client.command(&["DEL", &format!("key{key}")]), RespReply::Integer(1));
    }

    // A transfer of the leadership may have closed the first connection.
    let mut client = RespConnection::open(nodes[0].resp_address());
    if cause == Cause::OtherFile {
        for node in nodes.iter() {
            wait_for_report(node, "disk", true);
            wait_for_status(node, "/readyz?reads", 200);
        }
    } else {
        assert_eq!(client.run_line("FLUSHALL"), "OK");
        set(&mut client, 0, &value);
    }

    // A member that has been left behind cannot apply the deletes before it has more space.
    for filler in &fillers {
        fs::remove_file(filler).unwrap();
    }
    (0..3).for_each(|key| set(&mut client, key, &value));
    wait_until_healthy(&nodes[0]);
    wait_for_report(&nodes[0], "disk", false);
}

fn check_full_followers(partitions: Option<u16>, cause: Cause, value_bytes: usize) {
    let mut nodes = start(partitions);
    let mounts: Option<Vec<_>> = nodes[1..].iter_mut().map(|node| move_to_mount(node, 130)).collect();
    let Some(mounts) = mounts else { return };
    wait_until_settled(&nodes, partitions);
    check_full_disks(&nodes, &mounts, cause, value_bytes);
}

fn check_shared_disk(partitions: Option<u16>, cause: Cause, value_bytes: usize) {
    let mut nodes = start(partitions);
    let Some((mount, _dir)) = move_to_shared_mount(&mut nodes, 330) else { return };
    wait_until_settled(&nodes, partitions);
    check_full_disks(&nodes, &[mount], cause, value_bytes);
}

#[test]
fn one_full_follower_stops_no_write_even_if_many_large_ones_are_in_flight() {
    let mut nodes = start(None);
    let Some(mount) = move_to_mount(&mut nodes[2], 130) else { return };
    wait_until_settled(&nodes, None);
    fill(&mount);

    let value = "x".repeat(LARGE_BYTES);
    std::thread::scope(|scope| {
        for writer in 0..6 {
            let mut client = RespConnection::open(nodes[0].resp_address());
            let value = &value;
            scope.spawn(move || {
                for _ in 0..4 {
                    assert_eq!(client.command(&["SET", &format!("key{writer}"), value]).to_string(), "OK");
                }
            });
        }
    });
}

#[test]
fn small_writes_are_refused_when_another_file_fills_the_followers() {
    check_full_followers(None, Cause::OtherFile, SMALL_BYTES);
}

#[test]
fn large_writes_are_refused_when_another_file_fills_the_followers() {
    check_full_followers(None, Cause::OtherFile, LARGE_BYTES);
}

#[test]
fn writes_are_refused_when_they_fill_the_followers() {
    check_full_followers(None, Cause::OwnWrites, 50_000);
}

#[test]
#[ignore = "slow: make test-full"]
fn writes_are_refused_when_another_file_fills_a_shared_disk() {
    check_shared_disk(None, Cause::OtherFile, SMALL_BYTES);
}

#[test]
fn writes_are_refused_when_they_fill_a_shared_disk() {
    check_shared_disk(None, Cause::OwnWrites, LARGE_BYTES);
}

#[test]
#[ignore = "slow: make test-full"]
fn partitions_refuse_writes_when_another_file_fills_two_nodes() {
    check_full_followers(Some(4), Cause::OtherFile, SMALL_BYTES);
}

#[test]
#[ignore = "slow: make test-full"]
fn partitions_refuse_writes_that_fill_two_nodes() {
    check_full_followers(Some(4), Cause::OwnWrites, LARGE_BYTES);
}

#[test]
fn partitions_refuse_writes_when_another_file_fills_a_shared_disk() {
    check_shared_disk(Some(4), Cause::OtherFile, LARGE_BYTES);
}

#[test]
#[ignore = "slow: make test-full"]
fn partitions_refuse_writes_that_fill_a_shared_disk() {
    check_shared_disk(Some(4), Cause::OwnWrites, 50_000);
}
