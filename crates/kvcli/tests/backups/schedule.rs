//! Tests the backups that a server creates on a schedule.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use kvd_testkit::{Launch, Nodes, Server};
use serde_json::Value;

use super::{NO_SERVER, Operator, add_every_type};

#[track_caller]
pub(super) fn wait_until(mut is_met: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !is_met() {
        assert!(Instant::now() < deadline, "the condition was not met in time");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn get(server: &Server, path: &str) -> String {
    let mut socket = TcpStream::connect(server.address()).unwrap();
    let mut response = String::new();
    write!(socket, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    socket.read_to_string(&mut response).unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

fn stat(server: &Server, name: &str) -> Option<u64> {
    serde_json::from_str::<Value>(&get(server, "/v1/stats")).unwrap()["backup"][name].as_u64()
}

/// Waits for a backup that starts after this call.
pub(super) fn wait_for_new_backup(server: &Server) {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    wait_until(|| stat(server, "last_success_s") > Some(now));
}

/// Returns the IDs of the complete backups in the directory `saved`, oldest first.
pub(super) fn ids(operator: &Operator) -> Vec<String> {
    let entries = fs::read_dir(operator.path("saved")).unwrap().map(Result::unwrap);
    let complete = entries.filter(|entry| entry.path().join("manifest.json").exists());
    let mut ids: Vec<_> = complete.map(|entry| entry.file_name().into_string().unwrap()).collect();
    ids.sort();
    ids
}

/// Returns the number of keys in each complete backup, oldest first.
pub(super) fn key_counts(operator: &Operator, location: &str) -> Vec<u64> {
    let (code, listing, error) = operator.run(NO_SERVER, &format!("backup list {location} --json"));
    if error.contains("No such file") {
        return Vec::new();
    }
    assert_eq!(code, 0, "{error}");

    let backups: Vec<Value> = serde_json::from_str(&listing).unwrap();
    backups.iter().filter_map(|backup| backup["keys"].as_u64()).collect()
}

pub(super) fn location(operator: &Operator) -> String {
    format!("--set=backup.to={}", operator.path("saved").display())
}

pub(super) fn assert_restores(operator: &Operator, location: &str, expected: &[String]) {
    let target = Server::start();
    operator.ok(&target.url(), &format!("backup restore {location}"));
    assert!(operator.contents(&target.url()) == expected);
}

#[test]
fn server_keeps_its_newest_backups_and_a_new_store_leaves_them_alone() {
    let operator = Operator::new();
    let args = [&location(&operator), "--set=backup.every=1s", "--set=backup.keep=2"];
    let mut old = Server::start_with(&args);
    add_every_type(&old);
    operator.add_megabytes(&old.url(), 5);

    wait_for_new_backup(&old);
    wait_until(|| old.log().contains("deleted backup") && ids(&operator).len() == 2);
    let contents = operator.contents(&old.url());
    assert!(old.stop().success());
    assert_restores(&operator, "saved", &contents);

    let kept = ids(&operator);
    let new = Server::start_with(&args);
    wait_until(|| new.log().contains("deleted backup"));
    assert!(ids(&operator).starts_with(&kept));
}

#[test]
fn first_data_is_backed_up_without_waiting_for_the_interval() {
    let operator = Operator::new();
    let mut server = Server::start_with(&[&location(&operator), "--set=backup.keep=1"]);
    wait_until(|| key_counts(&operator, "saved") == [0]);

    // The schedule has no state of its own, so it must still be waiting for data after a restart.
    server.stop();
    server.restart();
    operator.ok(&server.url(), "set a=1 b=2 --db 3");
    wait_until(|| key_counts(&operator, "saved") == [0, 2]);

    // The early backup has pruned nothing, although `keep` is 1.
    server.stop();
    assert_eq!(key_counts(&operator, "saved"), [0, 2]);
}

#[test]
fn failures_are_counted_and_retried_and_a_restart_continues_the_schedule() {
    let operator = Operator::new();
    fs::write(operator.path("saved"), "a file in place of the directory").unwrap();
    let mut server = Server::start_with(&[&location(&operator)]);
    wait_until(|| stat(&server, "failures") > Some(0) && server.log().contains("a scheduled backup failed"));
    assert!(get(&server, "/metrics").contains("\nkvd_backup_last_success_timestamp_seconds 0\n"));
    wait_until(|| get(&server, "/v1/health").contains(r#""backup_problem":""#));
    let is_counted = |line: &str| line.strip_prefix("kvd_backup_failures_total ").is_some_and(|count| count != "0");
    assert!(get(&server, "/metrics").lines().any(is_counted));

    fs::remove_file(operator.path("saved")).unwrap();
    wait_until(|| stat(&server, "last_success_s").is_some());
    let time = stat(&server, "last_success_s").unwrap();
    let created = ids(&operator);

    server.stop();
    server.restart();
    wait_until(|| stat(&server, "last_success_s") == Some(time));
    let metrics = get(&server, "/metrics");
    assert!(metrics.contains(&format!("\nkvd_backup_last_success_timestamp_seconds {time}\n")), "{metrics}");
    assert!(metrics.contains("\nkvd_backup_interval_seconds 86400\n"), "{metrics}");
    // The client must still decode the statistics.
    operator.ok(&server.url(), "stats");
    assert_eq!(ids(&operator), created);
}

fn survives_the_loss_of_the_leader(start: impl FnOnce(&[&str]) -> Nodes) {
    let operator = Operator::new();
    let mut nodes = start(&[&location(&operator), "--set=backup.every=1s", "--set=backup.keep=2"]);
    operator.ok(&nodes[0].url(), "set a=1 b=2 c=3 d=4");
    for node in nodes.iter() {
        wait_for_new_backup(node);
    }

    let leader = nodes.iter().position(|node| get(node, "/metrics").contains("\nkvd_cluster_leads 1")).unwrap();
    let earlier_ids = ids(&operator);
    nodes[leader].kill();
    let survivor = &nodes[(leader + 1) % 3];
    wait_until(|| operator.run(&survivor.url(), "set e=5").0 == 0);
    wait_for_new_backup(survivor);
    wait_until(|| ids(&operator).len() == 2 && ids(&operator).iter().all(|id| !earlier_ids.contains(id)));

    let contents = operator.contents(&survivor.url());
    // A restore without `--id` succeeds only if kvcli's backup has the same store identity as the scheduled ones.
    operator.ok(&survivor.url(), "backup create manual");
    drop(nodes);
    assert_restores(&operator, "saved", &contents);

    let manual = fs::read_dir(operator.path("manual")).unwrap().next().unwrap().unwrap();
    fs::rename(manual.path(), operator.path("saved").join(manual.file_name())).unwrap();
    assert_restores(&operator, "saved", &contents);
}

#[test]
fn new_leader_of_a_cluster_continues_the_schedule() {
    survives_the_loss_of_the_leader(|args| Nodes::unpartitioned_with(3, args));
}

#[test]
fn new_leader_of_a_partitioned_store_continues_the_schedule() {
    survives_the_loss_of_the_leader(|args| Nodes::start_with(3, 3, args));
}

#[test]
fn followers_create_no_backups() {
    let operator = Operator::new();
    let nodes = Nodes::unpartitioned_with(3, &[&location(&operator)]);
    wait_until(|| stat(&nodes[0], "last_success_s").is_some());
    wait_until(|| nodes[0].log().contains("created and verified"));
    assert_eq!(ids(&operator).len(), 1);
}

#[test]
fn invalid_settings_prevent_the_start() {
    let mut server = Server::start();
    server.stop();
    let args = server.launch().args.clone();
    server.launch_mut().env.push(("AWS_REGION".to_owned(), "not a region".to_owned()));

    for (setting, expected) in [
        ("keep=0", "expected at least 1"),
        ("every=10ms", "from 1s to 365d"),
        ("to=s3:/bucket", "expected a directory or s3://BUCKET/PREFIX"),
        ("to=s3://bucket", "cannot use backup.to: AWS_REGION must be"),
    ] {
        server.launch_mut().args = [args.clone(), vec![format!("--set=backup.{setting}")]].concat();
        let error = String::from_utf8(server.failing_start().stderr).unwrap();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn stalled_s3_does_not_delay_the_shutdown() {
    let s3 = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut launch = Launch::with(&["--set=backup.to=s3://backups"]);
    let endpoint = format!("http://{}", s3.local_addr().unwrap());
    let env = [("AWS_ENDPOINT_URL_S3", &*endpoint), ("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")];
    launch.env.extend(env.map(|(name, value)| (name.to_owned(), value.to_owned())));

    let mut server = Server::launched(launch);
    let _unanswered = s3.accept().unwrap();
    assert!(server.stop().success());
    assert!(!server.log().contains("a scheduled backup failed"), "the server waited for the request to time out");
}
