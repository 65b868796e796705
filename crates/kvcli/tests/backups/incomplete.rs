//! Tests that nothing is backed up or pruned while a restore or a mirror has left a store incomplete.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::thread;

use kvd_testkit::{Nodes, RespConnection, Server};

use super::Operator;
use super::mock::{Bucket, s3_error};
use super::schedule::{ids, key_counts, location, wait_until};
use super::tokens::Team;

const SCHEDULE: [&str; 2] = ["--set=backup.every=1s", "--set=backup.keep=2"];

/// Restores a backup of another store into `target`, and lets the restore fail halfway after `while_running` has returned.
fn fail_to_restore(operator: &mut Operator, target: &Server, while_running: impl FnOnce(&Operator)) {
    let (stalled, wait_for_stall) = channel();
    let (resume, wait_for_resume) = channel::<()>();
    let wait_for_resume = Mutex::new(wait_for_resume);
    let reads = AtomicUsize::new(0);

    // The first read of the last part belongs to the verification, and the second to the import.
    let s3 = Bucket::default().serve_with(move |request| {
        let is_last_part = request.method == "GET" && request.target.ends_with("000001.zst");
        // Relaxed: the count guards no other data.
        (is_last_part && reads.fetch_add(1, Ordering::Relaxed) > 0).then(|| {
            stalled.send(()).unwrap();
            wait_for_resume.lock().unwrap().recv().unwrap_err();
            s3_error(403, "AccessDenied")
        })
    });
    let other = Server::start();
    let other_operator = s3.operator();
    other_operator.add_megabytes(&other.url(), 5);
    other_operator.ok(&other.url(), "backup create s3://backups");
    operator.launch.env.extend(other_operator.launch.env);

    let url = target.url();
    thread::scope(|scope| {
        let resume = resume;
        let restore = scope.spawn(|| operator.run(&url, "backup restore s3://backups --replace --yes"));
        wait_for_stall.recv().unwrap();
        while_running(operator);

        drop(resume);
        let (code, _, error) = restore.join().unwrap();
        assert!(code != 0 && error.contains("only partly restored"), "{error}");
    });
}

/// Checks a server whose schedule writes to the operator's directory `saved`.
fn restore_pauses_the_schedule(mut operator: Operator, server: &Server) {
    let url = server.url();
    operator.ok(&url, "set a=1 b=2 c=3 d=4 e=5 f=6 g=7 h=8");
    let contents = operator.contents(&url);
    wait_until(|| key_counts(&operator, "saved").ends_with(&[8, 8]));

    let mut good_ids = Vec::new();
    fail_to_restore(&mut operator, server, |operator| {
        wait_until(|| server.log().contains("scheduled backups are paused"));
        good_ids = ids(operator);
        operator.fails(&url, "backup create saved --no-tokens", 5, "a restore is running or has failed");
    });

    operator.fails(&url, "backup create saved --no-tokens", 5, "a restore is running or has failed");
    assert!(operator.ok(&url, "status").contains("a restore is running or has failed"));
    assert_eq!(ids(&operator), good_ids);
    assert!(key_counts(&operator, "saved").ends_with(&[8, 8]));

    operator.ok(&url, "backup restore saved --replace --yes --no-tokens");
    assert_eq!(operator.contents(&url), contents);
    wait_until(|| ids(&operator).last() > good_ids.last());
    assert!(key_counts(&operator, "saved").iter().all(|keys| *keys == 8));
}

#[test]
fn restore_pauses_the_schedule_of_a_standalone_server() {
    let operator = Operator::new();
    let server = Server::start_with(&[&location(&operator), SCHEDULE[0], SCHEDULE[1]]);
    restore_pauses_the_schedule(operator, &server);
}

#[test]
fn restore_pauses_the_schedule_of_a_partitioned_store() {
    let operator = Operator::new();
    let nodes = Nodes::start_with(3, 1, &[&location(&operator), SCHEDULE[0], SCHEDULE[1]]);
    restore_pauses_the_schedule(operator, &nodes[0]);
}

#[test]
fn restore_without_an_admin_token_pauses_the_schedule() {
    let Team { setting, members: [_admin, operator] } = Team::new(["ops", "app"], &["--read", "--write"]);
    let server = Server::start_with(&[&setting, &location(&operator), SCHEDULE[0], SCHEDULE[1]]);
    restore_pauses_the_schedule(operator, &server);
}

#[test]
fn failed_restore_keeps_the_schedule_paused_after_a_restart() {
    let mut operator = Operator::new();
    let mut server = Server::start();
    fail_to_restore(&mut operator, &server, |_| {});

    server.stop();
    server.launch_mut().args.push(location(&operator));
    server.restart();
    wait_until(|| server.log().contains("scheduled backups are paused"));
    assert!(ids(&operator).is_empty());

    operator.ok(&server.url(), "access read-write");
    wait_until(|| ids(&operator).len() == 1);
}

#[test]
fn mirrors_state_does_not_count_as_the_first_data() {
    let operator = Operator::new();
    let source = Server::start();
    let standby = Server::start_with(&[&location(&operator)]);
    wait_until(|| key_counts(&operator, "saved") == [0]);

    let _mirror = operator.start_mirror(&source.url(), &standby.url());
    wait_until(|| key_counts(&operator, "saved") == [0, 0]);
    operator.ok(&source.url(), "set a=1");
    wait_until(|| key_counts(&operator, "saved") == [0, 0, 1]);
}

#[test]
fn standby_is_backed_up_only_after_its_first_copy_and_without_the_mirrors_state() {
    let operator = Operator::new();
    let source = Server::start();
    let standby = Server::start_with(&["--set=memory.max=8MiB", &location(&operator), SCHEDULE[0]]);
    let from = source.url();
    let to = standby.url();
    operator.add_megabytes(&from, 10);

    operator.mirror(&format!("run --from {from} --to {to}"), 7, "raise memory.max");
    wait_until(|| standby.log().contains("a mirror has not copied all keys yet"));
    operator.fails(&to, "backup create manual", 5, "a mirror has not copied all keys yet");

    assert_eq!(RespConnection::open(standby.resp_address()).run_line("CONFIG SET maxmemory 1gb"), "OK");
    let _mirror = operator.start_mirror(&from, &to);
    wait_until(|| key_counts(&operator, "saved").contains(&10));
    assert!(key_counts(&operator, "saved").iter().all(|keys| matches!(keys, 0 | 10)));

    operator.ok(&to, "backup create manual");
    assert_eq!(key_counts(&operator, "manual"), [10]);
}
