//! Tests that a node stays within six times its data plus 256 MiB, and that a cluster recovers from full disks.

use std::fs;
use std::path::Path;
use std::process::Command;

use kvd_testkit::{Launch, Mount, Nodes, RespConnection, RespReply, Server, not_tested};

use crate::cluster::trio::eventually;
use crate::mounts::fill;

const MIB: usize = 1 << 20;

/// Restarts a server with its files on a file system of `megabytes`. Returns `None` if none can be mounted.
pub(crate) fn move_to_mount(server: &mut Server, megabytes: u32) -> Option<Mount> {
    server.stop();
    let mount = Mount::new(&server.data_dir(), megabytes);
    let mount = mount.inspect_err(|reason| not_tested(&format!("a small file system: {reason}"))).ok()?;
    let copied = Command::new("cp").arg("-a").arg(server.data_dir().join(".")).arg(mount.path()).status();
    assert!(copied.unwrap().success());

    server.launch_mut().under = mount.under();
    server.restart();
    Some(mount)
}

/// Returns the size of the files below `path`. A file that is removed meanwhile counts as empty.
fn disk_bytes(path: &Path) -> usize {
    match fs::read_dir(path) {
        Ok(files) => files.map(|file| disk_bytes(&file.unwrap().path())).sum(),
        Err(_) => path.metadata().map_or(0, |metadata| metadata.len() as usize),
    }
}

/// Sets a key, and retries during elections.
pub(crate) fn set(client: &mut RespConnection, key: usize, value: &str) {
    eventually(|| match client.command(&["SET", &format!("key{key}"), value]) {
        RespReply::Error(error) => Err(error),
        _ => Ok(()),
    });
}

pub(crate) fn kvcli(server: &Server, words: &[&str]) -> Result<String, String> {
    let output = Launch::default().command("kvcli").args(["--url", &server.url()]).args(words).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}

pub(crate) fn wait_until_healthy(server: &Server) {
    eventually(|| {
        let status = kvcli(server, &["status", "--json"])?;
        if status.contains(r#""healthy":true"#) { Ok(()) } else { Err(status) }
    });
}

/// Overwrites 16 MiB of data many times, and then writes and deletes 200 MiB.
fn check_disk_usage(server: &Server) {
    let mut client = RespConnection::open(server.resp_address());
    let value = "x".repeat(MIB / 4);
    for number in 0..1_600 {
        set(&mut client, number % 64, &value);
        if number % 16 == 0 {
            let used_mib = disk_bytes(&server.data_dir()) / MIB;
            assert!(used_mib <= 6 * 16 + 256, "{used_mib} MiB after {number} writes");
        }
    }

    for key in 0..800 {
        set(&mut client, key, &value);
    }
    eventually(|| kvcli(server, &["snapshot"]));
    assert_eq!(client.run_line("FLUSHALL"), "OK");
    eventually(|| match disk_bytes(&server.data_dir()) / MIB {
        ..=256 => Ok(()),
        used_mib => Err(format!("an empty store uses {used_mib} MiB")),
    });
}

#[test]
fn a_standalone_server_stays_within_its_disk_budget() {
    check_disk_usage(&Server::start());
}

#[test]
#[ignore = "slow: make test-full"]
fn a_cluster_with_a_stopped_follower_stays_within_its_disk_budget() {
    let mut nodes = Nodes::unpartitioned(3);
    nodes[2].kill();
    check_disk_usage(&nodes[0]);

    nodes[2].restart();
    wait_until_healthy(&nodes[0]);
}

#[test]
#[ignore = "slow: make test-full"]
fn partitions_share_one_disk_budget() {
    check_disk_usage(&Nodes::start_with(64, 1, &["--set=cluster.election_timeout=2s"])[0]);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_disk_of_the_promised_size_refuses_no_write() {
    let mut server = Server::start();
    let Some(_mount) = move_to_mount(&mut server, 6 * 100 + 256) else { return };

    let value = "x".repeat(MIB);
    let write = || {
        let mut client = RespConnection::open(server.resp_address());
        for number in 0..500 {
            let reply = client.command(&["SET", &format!("key{}", number % 100), &value]);
            assert!(!matches!(reply, RespReply::Error(_)), "{reply:?}");
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(write);
        }
    });
}

#[test]
fn a_snapshot_on_a_full_disk_removes_no_entries_that_raft_needs() {
    let mut nodes = Nodes::unpartitioned(3);
    let mounts: Option<Vec<_>> = nodes[..2].iter_mut().map(|node| move_to_mount(node, 200)).collect();
    let Some(mounts) = mounts else { return };
    wait_until_healthy(&nodes[0]);
    nodes[2].stop();

    let mut client = RespConnection::open(nodes[0].resp_address());
    let value = "x".repeat(MIB);
    for _ in 0..3 {
        for key in 0..10 {
            set(&mut client, key, &value);
        }
        for node in &nodes[..2] {
            eventually(|| kvcli(node, &["snapshot"]));
        }
    }

    for (node, mount) in nodes.iter().zip(&mounts) {
        let filler = fill(mount);
        kvcli(node, &["snapshot"]).unwrap_err();
        fs::remove_file(filler).unwrap();
    }

    nodes[2].restart();
    wait_until_healthy(&nodes[0]);
    // A full disk can change the leader, which may close the earlier connection.
    set(&mut RespConnection::open(nodes[0].resp_address()), 0, "after");
}

fn start_and_stop_in_background(data_dir: &Path, flags: &[&str]) {
    let start = [&["start", "--listen", "127.0.0.1:0", "--resp", "off"], flags].concat();
    for words in [&start[..], &["stop"]] {
        let output = Launch::default().command("kvd").args(words).arg("--data-dir").arg(data_dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn a_background_server_rotates_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("kvd.log");
    fs::write(&log, vec![b'\n'; 8 * MIB]).unwrap();

    start_and_stop_in_background(dir.path(), &[]);

    assert!((1..MIB).contains(&disk_bytes(&log)));
    assert_eq!(disk_bytes(&dir.path().join("kvd.log.old")), 8 * MIB);
}

#[test]
fn the_rotation_of_the_log_can_be_turned_off() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("kvd.log");
    fs::write(&log, vec![b'\n'; 8 * MIB]).unwrap();

    start_and_stop_in_background(dir.path(), &["--set=log.rotate_bytes=0"]);

    assert!(disk_bytes(&log) > 8 * MIB);
}

#[test]
fn a_linked_log_is_rotated_where_the_link_points() {
    let logs = tempfile::tempdir().unwrap();
    let log = logs.path().join("server.log");
    fs::write(&log, vec![b'\n'; 8 * MIB]).unwrap();

    let data = tempfile::tempdir().unwrap();
    let link = data.path().join("kvd.log");
    std::os::unix::fs::symlink(&log, &link).unwrap();

    start_and_stop_in_background(data.path(), &[]);

    assert_eq!(fs::read_link(&link).unwrap(), log);
    assert!((1..MIB).contains(&disk_bytes(&log)));
    assert_eq!(disk_bytes(&logs.path().join("server.log.old")), 8 * MIB);
}
