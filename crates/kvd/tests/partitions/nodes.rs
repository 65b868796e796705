//! Tests creating, growing, shrinking and restarting a partitioned store with the operator's commands.

use std::fs;
use std::process::Output;
use std::time::SystemTime;

use kvd_testkit::{Launch, Nodes, RawConnection, RespConnection, RespReply, Server, unique_peer_address};

use crate::rest::support::{ask, json};

fn kvcli(server: &Server, words: &[&str]) -> Output {
    server.launch().command("kvcli").args(["--url", &server.url()]).args(words).output().unwrap()
}

#[track_caller]
fn stdout_of_success(output: Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn stderr_of_failure(output: Output) -> String {
    assert!(!output.status.success());
    String::from_utf8(output.stderr).unwrap()
}

fn replicas(server: &Server) -> usize {
    fs::read_dir(server.data_dir().join("partitions")).unwrap().count()
}

#[test]
#[ignore = "slow: make test-full"]
fn replicas_move_to_new_nodes_and_off_removed_nodes() {
    let mut nodes = Nodes::start(4, 3);
    assert_eq!(nodes.iter().map(replicas).collect::<Vec<_>>(), [4, 4, 4]);
    nodes.add();
    stdout_of_success(kvcli(&nodes[3], &["status", "--wait"]));
    assert!(nodes.places(3)["nodes"].as_array().unwrap().iter().all(|node| node["replicas"] == 3));

    // The first node is also the leader of the Raft group that contains all nodes.
    stdout_of_success(kvcli(&nodes[1], &["member", "remove", nodes.peer_address(0)]));
    assert!(nodes[0].wait().success());
    assert_eq!(replicas(&nodes[0]), 0);

    nodes.add();
    nodes.settle();
    nodes[1].kill();
    nodes.until(2, |placement| placement["nodes"][0]["answers"] == false);
    stdout_of_success(kvcli(&nodes[2], &["member", "remove", nodes.peer_address(1)]));
    nodes.until(4, |placement| placement["nodes"].as_array().unwrap().len() == 3);
    nodes.settle();
    assert_eq!(nodes[2..].iter().map(replicas).collect::<Vec<_>>(), [4, 4, 4]);

    // The removed node's outdated layout still assigns replicas to it. It must not copy them again after losing them.
    fs::remove_dir_all(nodes[1].data_dir().join("partitions")).unwrap();
    stderr_of_failure(nodes[1].failing_start());
    let copies = fs::read_dir(nodes[1].data_dir().join("partitions")).map_or(0, Iterator::count);
    assert_eq!(copies, 0, "the removed node copied a replica");
}

#[test]
#[ignore = "slow: make test-full"]
fn lagging_replica_restarts_from_a_snapshot() {
    let mut nodes = Nodes::start(2, 3);
    nodes[2].kill();

    let mut client = RespConnection::open(nodes[0].resp_address());
    // The log is purged up to the second newest snapshot.
    for _ in 0..2 {
        for _ in 0..220 {
            assert!(client.run_line("INCR a").starts_with("(integer)"));
        }
        for node in &nodes[..2] {
            stdout_of_success(kvcli(node, &["snapshot"]));
        }
    }

    nodes[2].restart();
    nodes.until(2, |placement| placement["nodes"][2]["bytes"] == 4);
    nodes.settle();
    assert_eq!(stdout_of_success(kvcli(&nodes[2], &["--read", "local", "get", "a"])), "440");
    assert!(nodes[2].log().contains("restarting the replica with a snapshot from another node"));
    assert_eq!(nodes[2].log().lines().find(|line| line.contains(" ERROR ")), None);

    let mut scraper = RawConnection::open(nodes[2].address());
    scraper.send(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let metrics = scraper.read_response();
    assert!(
        ["kvd_keys 1", "kvd_partitions 2", "kvd_replicas_missing 0"]
            .iter()
            .all(|line| metrics.text().lines().any(|found| found == *line))
    );
}

#[test]
fn first_ttl_on_an_idle_store_counts_from_the_current_time() {
    let nodes = Nodes::start(4, 1);
    let mut member = Server::start();
    member.stop();
    let address = nodes.peer_address(0).replace(":17", ":18");
    let mut init = Launch::default().command("kvd");
    init.args(["cluster", "init", &address, "--data-dir"]).arg(member.data_dir());
    stdout_of_success(init.output().unwrap());
    member.restart();

    let wall_ms = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    // Stay idle until the wall clock is well ahead of the store's replicated time.
    let idle_until = wall_ms() + 4_000;
    nodes.until(0, |_| wall_ms() > idle_until);

    // The keys `a`, `b` and `c` are in three different partitions.
    stdout_of_success(kvcli(&nodes[0], &["set", "a=1", "--ttl", "100s"]));
    let clients = [&nodes[0], &member].map(|server| RespConnection::open(server.resp_address()));
    for (mut client, keys) in clients.into_iter().zip([&["a", "b", "c"][..], &["b"]]) {
        client.run_line("SET b 1 EX 100");
        client.command(&["EVAL", "redis.call('set', KEYS[1], 1, 'ex', 100)", "1", "c"]);
        for key in keys {
            let RespReply::Integer(end_ms) = client.command(&["PEXPIRETIME", key]) else { panic!("{key}") };
            assert!(
                end_ms as u64 > idle_until + 99_000,
                "{key} expires {} ms early",
                idle_until + 100_000 - end_ms as u64
            );
        }
    }
}

#[test]
fn damaged_replica_is_reported_and_copied_again_after_removal() {
    let mut nodes = Nodes::start(2, 3);
    assert!(nodes[2].stop().success());
    let dir = nodes[2].data_dir().join("partitions/1");
    for file in fs::read_dir(&dir).unwrap() {
        fs::write(file.unwrap().path(), vec![7; 8_192]).unwrap();
    }

    let error = stderr_of_failure(nodes[2].failing_start());
    assert!(error.contains("cannot start partition 1") && error.contains("move its directory away"), "{error}");

    fs::remove_dir_all(&dir).unwrap();
    nodes[2].restart();
    nodes.settle();
    assert_eq!(replicas(&nodes[2]), 2);
}

#[test]
fn a_flag_without_a_number_creates_12_partitions_and_changes_no_existing_store() {
    let count = |server: &Server| {
        let placement = json(&ask(server.address(), "GET /v1/partitions", b""));
        placement["partitions"].as_array().unwrap().len()
    };

    // The first node starts on a store with two partitions, and the second joins it.
    let existing = Nodes::start_with(2, 2, &["--partitions"]);
    assert_eq!([count(&existing[0]), count(&existing[1])], [2, 2]);

    let address = unique_peer_address();
    let secret = format!("--set=cluster.secret_file={}", existing[0].data_dir().join("cluster.secret").display());
    let listen = format!("--set=cluster.listen={address}");
    let new = Server::start_with(&["--nodes", &address, &listen, &secret, "--partitions"]);
    assert_eq!(count(&new), 12);
}

#[test]
fn commands_that_would_lose_data_are_rejected() {
    let mut server = Server::start();
    stdout_of_success(kvcli(&server, &["set", "a=1"]));
    server.stop();

    let kvd = |words: &[&str], server: &Server| {
        Launch::default().command("kvd").args(words).arg("--data-dir").arg(server.data_dir()).output().unwrap()
    };
    let error = stderr_of_failure(kvd(&["cluster", "init", "127.0.0.2:17489", "--partitions"], &server));
    assert!(error.contains("contains data") && error.contains("kvcli import"), "{error}");
    assert!(
        stderr_of_failure(kvd(&["cluster", "init", "127.0.0.2:17489", "--partitions=1"], &server)).contains("2 to 256")
    );

    server.restart();
    assert_eq!(stdout_of_success(kvcli(&server, &["get", "a"])), "1");

    let mut nodes = Nodes::start(2, 1);
    assert!(stderr_of_failure(kvcli(&nodes[0], &["member", "remove", "1"])).contains("add one first"));
    assert!(nodes[0].stop().success());
    assert!(stdout_of_success(kvd(&["check"], &nodes[0])).contains("partition  1: ok"));

    let dir = nodes[0].data_dir().join("partitions");
    fs::remove_dir_all(dir.join("0")).and_then(|()| fs::rename(dir.join("1"), dir.join("0"))).unwrap();
    assert!(stderr_of_failure(kvd(&["check"], &nodes[0])).contains("belongs to another partition"));
    assert!(stderr_of_failure(nodes[0].failing_start()).contains("is not partition 0 of this store"));
}

#[test]
#[ignore = "slow: make test-full"]
fn a_live_node_is_not_removed_if_the_others_cannot_hold_the_data() {
    let mut nodes = Nodes::start_with(4, 4, &["--max-memory", "24MiB", "--set", "watch.retain_bytes=1MiB"]);
    let mut client = RespConnection::open(nodes[0].resp_address());
    let value = "x".repeat(110_000);
    for key in 0..216 {
        crate::disk_usage::set(&mut client, key, &value);
    }
    for node in 0..nodes.len() {
        nodes.until(node, |placement| {
            placement["partitions"]
                .as_array()
                .unwrap()
                .iter()
                .filter_map(|partition| partition["keys"].as_u64())
                .sum::<u64>()
                == 216
        });
    }

    let remaining = [0, 1, 2].map(|node| nodes.peer_address(node)).join(",");
    let mut shrink = Launch::default().command("kvd");
    shrink.args(["cluster", "shrink", "--nodes", &remaining, "--data-dir"]).arg(nodes[0].data_dir());
    shrink.env("KVD_CLUSTER__LISTEN", nodes.peer_address(0));
    for output in [shrink.output().unwrap(), kvcli(&nodes[0], &["member", "remove", nodes.peer_address(3)])] {
        let error = stderr_of_failure(output);
        assert!(error.contains("MiB of memory, but its memory.max is 24 MiB"), "{error}");
    }

    nodes[3].kill();
    nodes.until(0, |_| kvcli(&nodes[0], &["member", "remove", nodes.peer_address(3)]).status.success());
}
