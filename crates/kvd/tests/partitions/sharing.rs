//! Tests what the replicas of a node share: the journal, the threads and the heartbeats.

use std::cell::RefCell;
use std::fs;
use std::path::{Path, PathBuf};

use kvd_testkit::{Nodes, RespReply, Server};

use super::recovery::{become_redundant, check_keys, client, write_keys};
use super::resp::{expect, open};

fn files(dir: &Path, is_wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    entries.filter(|entry| is_wanted(entry.file_name().to_str().unwrap())).map(|entry| entry.path()).collect()
}

fn shared_journal(server: &Server) -> Vec<PathBuf> {
    files(&server.data_dir(), |name| matches!(name, "shared-journal.0" | "shared-journal.1"))
}

fn find(file: &Path, text: &str) -> Option<usize> {
    fs::read(file).unwrap().windows(text.len()).position(|window| window == text.as_bytes())
}

/// Writes values to `key` until one is in the shared journal of every node, and returns that value.
fn write_shared(nodes: &Nodes) -> String {
    let client = client(&nodes[0]);
    let is_shared = |value: &String| {
        let has_value = |node: &Server| shared_journal(node).iter().any(|file| find(file, value).is_some());
        client.set("key", value.clone()).is_ok() && nodes.iter().all(has_value)
    };
    (0..1_000)
        .map(|number| format!("acknowledged {number:04}"))
        .find(is_shared)
        .expect("the shared journal is not used")
}

/// Erases a value from a replica's segment, as a power failure can. Returns the replica's directory.
fn tear(server: &Server, value: &str) -> PathBuf {
    for replica in files(&server.data_dir().join("partitions"), |name| name.parse::<u16>().is_ok()) {
        for segment in files(&replica, |name| name.ends_with(".journal")) {
            if let Some(offset) = find(&segment, value) {
                let mut bytes = fs::read(&segment).unwrap();
                bytes[offset..offset + value.len()].fill(0);
                fs::write(segment, bytes).unwrap();
                return replica;
            }
        }
    }
    panic!("no segment has the value");
}

#[test]
fn write_that_is_only_in_the_shared_journal_survives_a_power_failure_of_all_nodes() {
    let mut nodes = Nodes::start(3, 3);
    let value = write_shared(&nodes);
    for node in nodes.iter_mut() {
        node.kill();
    }
    let replicas: Vec<_> = nodes.iter().map(|node| tear(node, &value)).collect();

    let dump = nodes[0].launch().command("kvd").arg("dump").arg("--data-dir").arg(&replicas[0]).output().unwrap();
    assert!(dump.status.success() && String::from_utf8_lossy(&dump.stdout).contains(&value), "{dump:?}");

    let moved = nodes[0].data_dir().with_extension("moved");
    let salvaged = nodes[0].data_dir().with_extension("salvaged");
    fs::rename(&replicas[0], &moved).unwrap();
    let salvage = nodes[0].launch().command("kvd").arg("salvage").arg(&moved).arg(&salvaged).output().unwrap();
    let report = String::from_utf8_lossy(&salvage.stdout);
    assert!(report.contains("shared-journal") && report.contains("later commits are lost"), "{salvage:?}");
    fs::rename(&moved, &replicas[0]).unwrap();

    for node in nodes.iter_mut() {
        node.restart();
    }
    become_redundant(&nodes);
    assert_eq!(client(&nodes[1]).get("key").unwrap().unwrap().bytes, value);
}

#[test]
fn damage_to_a_write_that_the_shared_journal_has_dropped_is_not_mistaken_for_a_torn_write() {
    let mut nodes = Nodes::start(3, 3);
    let value = write_shared(&nodes);

    // The key "b" is in another partition than "key".
    let client = client(&nodes[0]);
    let filler = vec![b'x'; 64 << 10];
    nodes.until_health(0, |_| {
        // A write that fails is repeated by the next poll.
        for _ in 0..8 {
            drop(client.set("b", filler.clone()));
        }
        shared_journal(&nodes[0]).iter().all(|file| find(file, &value).is_none())
    });

    nodes[0].kill();
    tear(&nodes[0], &value);
    let error = String::from_utf8(nodes[0].failing_start().stderr).unwrap();
    assert!(error.contains("is damaged"), "{error}");
}

#[test]
#[ignore = "slow: make test-full"]
fn crashed_node_without_its_shared_journal_refuses_to_start_and_its_advice_works() {
    let mut nodes = Nodes::start(3, 3);
    write_keys(&nodes, 0, "before");
    write_shared(&nodes);
    nodes[2].kill();
    for file in shared_journal(&nodes[2]) {
        fs::remove_file(file).unwrap();
    }

    let mut refusals = 0;
    for replica in files(&nodes[2].data_dir().join("partitions"), |name| name.parse::<u16>().is_ok()) {
        let check = nodes[2].launch().command("kvd").arg("check").arg("--data-dir").arg(&replica).output().unwrap();
        if !check.status.success() {
            let error = String::from_utf8(nodes[2].failing_start().stderr).unwrap();
            assert!(error.contains("shared-journal") && error.contains("out of the data directory"), "{error}");
            fs::remove_dir_all(replica).unwrap();
            refusals += 1;
        }
    }
    assert!(refusals > 0);

    nodes[2].restart();
    become_redundant(&nodes);
    nodes[0].kill();
    check_keys(&nodes, 2, "before");
}

#[test]
#[ignore = "slow: make test-full"]
fn idle_node_has_no_thread_per_partition_and_its_failure_is_noticed() {
    let mut nodes = Nodes::start_with(32, 3, &["--workers=2"]);
    write_keys(&nodes, 0, "before");
    let threads = |node: &Server| fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap().count();
    nodes.until_health(0, |_| nodes.iter().all(|node| threads(node) <= 16));

    // No request wakes the idle partitions, so only the missing heartbeats of the node can start their elections.
    let members = client(&nodes[0]).cluster().unwrap().members;
    let id = members.iter().find(|member| member.address == nodes.peer_address(2)).unwrap().id;
    nodes[2].kill();
    nodes.until(0, |placement| {
        let partitions = placement["partitions"].as_array().unwrap();
        partitions.iter().all(|partition| partition["leader"].as_u64().is_some_and(|leader| leader != id))
    });
    check_keys(&nodes, 1, "before");
    write_keys(&nodes, 1, "after");
}

/// Returns the remaining TTL of `key`, in ms.
fn ttl_ms(server: &Server, key: &str) -> Option<i64> {
    let RespReply::Integer(ms) = open(server).command(&["PTTL", key]) else { return None };
    Some(ms)
}

/// Waits until the TTL of `key` has run down by longer than any time grant, while the first node has logged nothing.
fn wait_for_unlogged_time(nodes: &Nodes, key: &str) {
    // The node can remove a file after it was listed, which counts as a change.
    let read_logs = || Vec::from_iter(shared_journal(&nodes[0]).iter().map(|file| fs::read(file).ok()));
    let start = RefCell::new((Vec::new(), 0));
    nodes.until_health(0, |_| {
        let Some(ttl_ms) = ttl_ms(&nodes[0], key) else { return false };
        let logs = read_logs();
        if start.borrow().0 != logs {
            start.replace((logs, ttl_ms));
        }
        start.borrow().1 - ttl_ms > 2_500
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn idle_partition_keeps_time_without_log_entries_and_still_expires_keys() {
    let mut nodes = Nodes::start(3, 3);
    write_shared(&nodes);
    expect(&mut open(&nodes[0]), "SET key value EX 3600 => OK");
    wait_for_unlogged_time(&nodes, "key");

    // No request wakes the partition, so its leader must notice that the key is due.
    let key_count = |placement: &serde_json::Value| -> u64 {
        placement["partitions"].as_array().unwrap().iter().map(|place| place["keys"].as_u64().unwrap()).sum()
    };
    expect(&mut open(&nodes[0]), "SET {key}brief value EX 20 => OK");
    nodes.until(0, |placement| key_count(placement) == 2);
    nodes.until(0, |placement| key_count(placement) == 1);

    // The next leader continues from the time that the log does not record.
    wait_for_unlogged_time(&nodes, "key");
    let before_ms = ttl_ms(&nodes[0], "key").unwrap();
    for node in 0..3 {
        nodes[node].kill();
        let survivor = (node + 1) % 3;
        nodes.until_health(survivor, |_| {
            ttl_ms(&nodes[survivor], "key").inspect(|ms| assert!((1..=before_ms).contains(ms), "{ms}")).is_some()
        });
        nodes[node].restart();
        become_redundant(&nodes);
    }
}
