//! Tests the data directories of cluster members and partition replicas. `kvd check` and `kvd salvage` must read them,
//! and the recovery steps suggested after corruption must work. Key history must have the same timestamps on every
//! member and after a restart.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::{Duration, Instant, SystemTime};

use kvd_client::blocking::Client;
use kvd_testkit::{Launch, Nodes, RawConnection, RawResponse, RespConnection, Server};
use serde_json::Value;

const KEYS: u64 = 30;

fn client(server: &Server) -> Client {
    Client::new(kvd_client::Client::new(&server.url()).unwrap()).unwrap()
}

fn send(server: &Server, line: &str) -> RawResponse {
    let mut connection = RawConnection::open(server.address());
    connection.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes());
    connection.read_response()
}

fn fill(server: &Server, keys: std::ops::Range<u64>) {
    let client = client(server);
    for number in keys {
        client.set(format!("key{number}"), format!("value-{number:03}")).unwrap();
    }
}

fn kvd(command: &str, dirs: &[&Path]) -> Output {
    Launch::default().command("kvd").arg(command).args(dirs).output().unwrap()
}

#[track_caller]
fn succeeded(output: Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn failed(output: Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8(output.stderr).unwrap()
}

/// Returns the path and contents of each file in `dir` that has the given extension, oldest first.
fn files(dir: &Path, extension: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> = paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect();
    paths.sort();
    paths.into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// Flips a bit in the Raft log entry that contains `text`.
fn damage_log(dir: &Path, text: &str) {
    for (path, mut bytes) in files(dir, "journal") {
        if let Some(at) = bytes.windows(text.len()).position(|window| window == text.as_bytes()) {
            bytes[at] ^= 1;
            return fs::write(path, bytes).unwrap();
        }
    }
    panic!("no log entry in {} has {text}", dir.display());
}

/// Salvages `dir`, and starts a server on the result.
fn salvaged(dir: &Path) -> (String, Server) {
    let mut server = Server::start();
    server.stop();
    fs::remove_dir_all(server.data_dir()).unwrap();

    let report = succeeded(kvd("salvage", &[dir, &server.data_dir()]));
    let checked = succeeded(kvd("check", &[&server.data_dir()]));
    assert!(!checked.contains("member"), "{checked}");
    server.restart();
    (report, server)
}

#[test]
fn the_last_copy_of_a_member_is_salvaged_up_to_the_damage_as_a_standalone_store() {
    let mut members = Nodes::unpartitioned(1);
    fill(&members[0], 0..10);
    let mut redis = RespConnection::open(members[0].resp_address());
    assert_eq!(["SELECT 3", "SET other 1 EX 100000"].map(|line| redis.run_line(line)), ["OK", "OK"]);

    assert_eq!(send(&members[0], "POST /v1/admin/snapshot?wait=true").status, 204);
    fill(&members[0], 10..KEYS);
    let etag = send(&members[0], "GET /v1/keys/key1").header("etag").unwrap().to_owned();
    members[0].stop();

    let dir = members[0].data_dir();
    let checked = succeeded(kvd("check", &[&dir]));
    assert!(checked.contains("member     1 ") && checked.ends_with("ok\n"), "{checked}");

    damage_log(&dir, "value-020");
    for error in [failed(kvd("check", &[&dir])), failed(members[0].failing_start())] {
        assert!(error.contains(".journal is damaged at byte") && error.contains("kvd start --join"), "{error}");
        assert!(error.contains(&format!("`kvd salvage {} NEW-DIR`", dir.display())), "{error}");
    }

    let before = files(&dir, "journal");
    let (report, mut saved) = salvaged(&dir);
    assert!(before == files(&dir, "journal"), "salvage changed the damaged directory");
    assert!(report.contains("are lost") && report.contains("21 keys in a standalone store"), "{report}");

    assert_eq!(send(&saved, "GET /v1/keys/key19").text(), "value-019");
    assert_eq!(send(&saved, "GET /v1/keys/key20").status, 404);
    assert_ne!(send(&saved, "GET /v1/keys/key1").header("etag").unwrap(), etag);
    let mut redis = RespConnection::open(saved.resp_address());
    assert_eq!(["SELECT 3", "PERSIST other"].map(|line| redis.run_line(line)), ["OK", "(integer) 1"]);

    saved.stop();
    let mut init = Launch::default().command("kvd");
    init.args(["cluster", "init", members.peer_address(0), "--data-dir"]).arg(saved.data_dir());
    succeeded(init.output().unwrap());
    saved.restart();
    fill(&saved, 20..KEYS);
    assert_eq!(client(&saved).stats().unwrap().keys, KEYS + 1);
}

#[test]
fn a_first_member_without_an_intact_snapshot_is_salvaged_from_its_log() {
    let mut members = Nodes::unpartitioned(1);
    fill(&members[0], 0..KEYS);
    members[0].stop();
    let dir = members[0].data_dir();

    for (path, bytes) in files(&dir, "snapshot") {
        fs::write(path, &bytes[..bytes.len() / 2]).unwrap();
    }
    for error in [failed(kvd("check", &[&dir])), failed(members[0].failing_start())] {
        assert!(error.contains("If this is the last copy, `kvd salvage"), "{error}");
    }

    let (report, saved) = salvaged(&dir);
    assert!(report.contains("nothing is missing"), "{report}");
    assert_eq!(client(&saved).stats().unwrap().keys, KEYS);
}

#[test]
fn a_damaged_member_joins_again_as_advised() {
    let mut members = Nodes::unpartitioned(3);
    fill(&members[0], 0..KEYS);
    assert_eq!(send(&members[2], "GET /v1/keys/key29").status, 200);
    members[2].stop();

    let dir = members[2].data_dir();
    let away = members[2].data_dir().with_extension("damaged");
    damage_log(&dir, "value-010");
    let error = failed(members[2].failing_start());
    assert!(error.contains(&format!("move {} away, copy its cluster.secret", dir.display())), "{error}");

    fs::rename(&dir, &away).unwrap();
    fs::create_dir(&dir).unwrap();
    fs::copy(away.join("cluster.secret"), dir.join("cluster.secret")).unwrap();
    members[2].restart();
    assert_eq!(send(&members[2], "GET /v1/keys/key29").text(), "value-029");
}

#[test]
fn a_node_is_checked_with_its_replicas_and_copies_a_damaged_one_again() {
    let mut nodes = Nodes::start(2, 3);
    // The hash tag puts all of these keys into partition 0.
    for number in 0..KEYS {
        client(&nodes[0]).set(format!("{{b}}{number}"), format!("value-{number:03}")).unwrap();
    }
    let has_all_keys =
        |placement: &Value| placement["nodes"].as_array().unwrap().iter().all(|node| node["keys"] == KEYS);
    nodes.until(0, has_all_keys);

    nodes[2].stop();
    let dir = nodes[2].data_dir();
    let replica = nodes[2].data_dir().join("partitions/0");
    let checked = succeeded(kvd("check", &[&dir]));
    assert!(checked.contains("partition  0: ok") && checked.contains("partition  1: ok"), "{checked}");
    succeeded(kvd("check", &[&replica]));

    damage_log(&replica, "value-010");
    for error in [failed(kvd("check", &[&dir])), failed(kvd("check", &[&replica])), failed(nodes[2].failing_start())] {
        assert!(error.contains(&format!("move {} out of the data directory", replica.display())), "{error}");
    }
    assert_eq!(client(&salvaged(&replica).1).stats().unwrap().keys, 10);

    fs::rename(&replica, dir.with_extension("damaged")).unwrap();
    succeeded(kvd("check", &[&dir]));
    nodes[2].restart();
    nodes.until(2, has_all_keys);
    nodes.settle();
}

fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// Waits until `server` has `count` versions of the test key, and returns their timestamps.
fn history_times(server: &Server, count: usize) -> Vec<u64> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let response = send(server, "GET /v1/history/key0");
        let history: Value = serde_json::from_slice(&response.body).unwrap();
        match history["items"].as_array().filter(|items| items.len() == count) {
            Some(items) => return items.iter().map(|item| item["time_ms"].as_u64().unwrap()).collect(),
            None => assert!(Instant::now() < deadline, "{history}"),
        }
    }
}

#[test]
fn history_has_the_time_of_the_write_on_every_member_and_after_a_restart() {
    let mut members = Nodes::unpartitioned_with(3, &["--history", "5"]);
    fill(&members[0], 0..1);
    // A cluster stops advancing its expiry clock after one idle second, so this wait leaves that clock behind the wall
    // clock.
    std::thread::park_timeout(Duration::from_secs(5));
    let before_ms = wall_ms();
    assert_eq!(send(&members[0], "DELETE /v1/keys/key0").status, 204);
    let times = history_times(&members[0], 2);
    assert!((before_ms - 2_500..wall_ms() + 1_000).contains(&times[0]), "{times:?} for a write at {before_ms}");

    for restarts in [false, true] {
        if restarts {
            for member in members.iter_mut() {
                member.stop();
                member.restart();
            }
        }
        for member in 0..3 {
            // The leader serves history requests, so transfer leadership to the member under test.
            let mut lead = members[member].launch().command("kvcli");
            lead.args(["--url", &members[member].url(), "member", "lead", members.peer_address(member)]);
            succeeded(lead.output().unwrap());
            assert_eq!(history_times(&members[member], 2), times, "member {member}");
        }
    }
}
