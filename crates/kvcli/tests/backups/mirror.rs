//! Tests `kvcli mirror` between real servers, under random writes and crashes.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kvd_client::{Revision, WatchOptions, Watched};
use kvd_testkit::{Nodes, RespConnection, Server, wait_for_exit};
use serde_json::Value;

use super::relay::{Relay, Victim};
use super::{Operator, add_every_type};

/// Commands that the writer chooses from. `#` is a digit for the key, and `?` is a number from 1 to 40.
const COMMANDS: &[&str] = &[
    "SET string# ?",
    "SET string# ? PX ?",
    "SET string# ? PXAT 4000000000500",
    "INCR string#",
    "SETRANGE large# 2000? ?",
    "HSET hash# field? ?",
    "HINCRBY hash# field# ?",
    "HDEL hash# field?",
    "HPEXPIRE hash# ? FIELDS 1 field#\nHPERSIST hash# FIELDS 1 field#",
    "HPEXPIRE hash# ? FIELDS 1 field?",
    "RPUSH list# ? ? ?",
    "LPUSH list# ?",
    "LREM list# 0 ?",
    "LPOP list#",
    "LSET list# 1 ?",
    "PEXPIRE list# ?\nRPUSH list# ?\nPERSIST list#",
    "PEXPIREAT list# 4000000000500",
    "SADD set# ? ?",
    "SPOP set#",
    "PEXPIRE set# ?",
    "ZINCRBY {z}sorted# ? ?",
    "ZPOPMIN {z}sorted#",
    "RENAME {z}sorted# {z}renamed#",
    "XADD stream# MAXLEN 30 * field ?",
    "XGROUP CREATE stream# workers 0 MKSTREAM\nXREADGROUP GROUP workers worker# COUNT 2 STREAMS stream# >",
    "XAUTOCLAIM stream# workers other 0 0 COUNT 1",
    "PFADD hyperloglog ?",
    "MSET first# ? second# ?",
    "DEL hash# first#",
    "SELECT 0",
    "SELECT 3",
];

/// Writes until the store becomes read-only, and returns the number of acknowledged elements in the list `log` of database 1.
fn start_writer(address: SocketAddr) -> JoinHandle<usize> {
    thread::spawn(move || {
        let mut connection = RespConnection::open(address);
        let mut log = RespConnection::open(address);
        let mut state = 1_u64;
        let mut random = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as usize % bound
        };

        log.run_line("SELECT 1");
        let mut acknowledged = 0;
        loop {
            let template = if random(300) == 0 { "SELECT 3\nFLUSHDB" } else { COMMANDS[random(COMMANDS.len())] };
            let template = template.replace('#', &random(4).to_string());
            let fill = |letter: char| if letter == '?' { (1 + random(40)).to_string() } else { letter.to_string() };
            for line in template.chars().map(fill).collect::<String>().lines() {
                // Many of the commands fail, for example on a missing key.
                connection.run_line(line);
            }

            match log.run_line(&format!("RPUSH log {acknowledged}")) {
                reply if reply.contains("READONLY") => return acknowledged,
                reply => assert_eq!(reply, format!("(integer) {}", acknowledged + 1)),
            }

            acknowledged += 1;
            // The pause grows, so that the mirror catches up even on a slow machine.
            thread::sleep(Duration::from_millis(2 + acknowledged as u64 / 200));
        }
    })
}

#[track_caller]
fn wait_until(description: &str, mut is_true: impl FnMut() -> bool) {
    // The writer needs little CPU time, so a mirror on a busy machine can have minutes of writes to apply.
    let deadline = Instant::now() + Duration::from_secs(300);
    while !is_true() {
        assert!(Instant::now() < deadline, "timed out while waiting until {description}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// A running `kvcli mirror run`.
pub(super) struct Running(pub(super) Child);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).unwrap();
    }
}

impl Operator {
    pub(super) fn mirror_command(&self, line: &str) -> Command {
        let mut command = self.command();
        command.arg("mirror").args(line.split(' ')).stdin(Stdio::null());
        command
    }

    pub(super) fn start_mirror(&self, from: &str, to: &str) -> Running {
        Running(self.mirror_command(&format!("run --from {from} --to {to}")).spawn().unwrap())
    }

    /// Runs a subcommand of `kvcli mirror`, and checks its exit code and its output.
    #[track_caller]
    pub(super) fn mirror(&self, line: &str, code: i32, text: &str) {
        let output = self.mirror_command(line).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && printed.contains(text), "{line}: {}: {printed}", output.status);
    }

    /// Waits until the mirror reports that the target has all writes that were acknowledged before the call.
    #[track_caller]
    pub(super) fn wait_for_mirror(&self, to: &str) {
        let started_at = Instant::now();
        wait_until("the mirror has caught up", || {
            let elapsed_ms = started_at.elapsed().as_millis() as u64;
            let status = self.mirror_command(&format!("status --json --to {to}")).output().unwrap().stdout;
            serde_json::from_slice(&status)
                .is_ok_and(|status: Value| status["lag_ms"].as_u64().is_some_and(|ms| ms < elapsed_ms))
        });
    }

    /// Returns the records of a store, with the members of hashes and sets in order.
    fn records(&self, url: &str) -> Vec<Value> {
        let mut records: Vec<Value> =
            self.contents(url).iter().map(|line| serde_json::from_str(line).unwrap()).collect();
        records.retain(|record| record["key"].is_string());
        for record in records.iter_mut().filter(|record| record["type"] == "hash" || record["type"] == "set") {
            record["members"].as_array_mut().unwrap().sort_by_key(Value::to_string);
        }
        records
    }

    /// Compares two stores, once the short expiry times have passed.
    #[track_caller]
    pub(super) fn assert_equal(&self, source: &str, target: &str) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let source = self.records(source);
            let target = self.records(target);
            let only_in = |records: &[Value], others: &[Value]| -> Vec<String> {
                records
                    .iter()
                    .filter(|record| !others.contains(record))
                    .map(|record| format!("{:.600}", record.to_string()))
                    .collect()
            };

            let differences = (only_in(&source, &target), only_in(&target, &source));
            if differences == Default::default() && !source.is_empty() {
                return;
            }
            assert!(Instant::now() < deadline, "only in the source, and only in the target: {differences:#?}");
        }
    }

    /// Returns whether any partition of the store accepts writes.
    fn is_open(&self, url: &str) -> bool {
        !self.run(url, "access").1.starts_with("read-only")
    }

    /// Runs a subcommand of `kvcli mirror` that dies at its `nth` write. Returns whether it has succeeded before that.
    pub(super) fn mirror_until(&self, victim: &Victim, nth: usize, line: &str) -> bool {
        let mut slot = victim.lock().unwrap();
        *slot = Some((self.mirror_command(line).spawn().unwrap(), nth));
        drop(slot);

        wait_until("kvcli has ended", || victim.lock().unwrap().as_mut().unwrap().0.try_wait().unwrap().is_some());
        let status = victim.lock().unwrap().take().unwrap().0.wait().unwrap();
        assert!(matches!(status.code(), None | Some(0)), "{line}: {status}");
        status.success()
    }
}

/// Kills the mirror, and then the cut-over, at each of their writes.
fn move_with_kills(source: &Server, target: &Server) {
    let operator = Operator::new();
    let victim = Victim::default();
    let from = Relay::to(source.address(), &victim);
    let to = Relay::to(target.address(), &victim);
    let stores = format!("--from {} --to {}", from.url, to.url);
    add_every_type(source);
    let writer = start_writer(source.resp_address());

    for nth in (1..=16).chain([60]) {
        assert!(!operator.mirror_until(&victim, nth, &format!("run {stores}")));
    }
    operator.fails(&target.url(), "set other=1", 5, "target of a mirror");

    for nth in 1..=6 {
        assert!(!operator.mirror_until(&victim, nth, &format!("cutover {stores}")));
    }
    // The only write that goes through the source's relay is the one that closes the source.
    while operator.is_open(&source.url()) {
        assert!(!operator.mirror_until(&victim, 1, &format!("cutover --from {} --to {}", from.url, target.url())));
        assert!(!operator.is_open(&target.url()));
    }
    let mut nth = 1;
    let mut was_final = false;
    while !operator.mirror_until(&victim, nth, &format!("cutover {stores}")) {
        assert!(!(operator.is_open(&target.url()) && operator.is_open(&source.url())), "both stores are writable");
        // The last phase needs fewer writes, so the count restarts.
        let is_final = operator.run(&target.url(), "get __kvd_mirror__").1.contains("\"final\"");
        nth = if is_final && !std::mem::replace(&mut was_final, true) { 1 } else { nth + 1 };
    }

    let acknowledged = writer.join().unwrap();
    let mut connection = RespConnection::open(target.resp_address());
    connection.run_line("SELECT 1");
    assert_eq!(connection.run_line("LLEN log"), format!("(integer) {acknowledged}"));
    operator.assert_equal(&source.url(), &target.url());

    operator.fails(&target.url(), "get __kvd_mirror__", 1, "");
    operator.ok(&target.url(), "set other=1");

    operator.mirror(&format!("cutover {stores}"), 0, "already complete");
    operator.mirror(&format!("cutover --abort {stores}"), 5, "cut-over is complete");
    operator.mirror(&format!("run {stores}"), 0, "nothing to mirror");

    let other = Server::start();
    operator.mirror(&format!("cutover --from {} --to {}", from.url, other.url()), 5, "has moved its data");
    assert!(operator.is_open(&other.url()));
}

#[test]
fn server_moves_to_partitions_although_the_mirror_is_killed_at_each_step() {
    move_with_kills(&Server::start(), &Nodes::start(4, 1)[0]);
}

#[test]
fn partitions_change_their_number_although_the_mirror_is_killed_at_each_step() {
    move_with_kills(&Nodes::start(3, 2)[1], &Nodes::start(5, 1)[0]);
}

#[test]
fn cluster_moves_to_a_server_although_the_mirror_is_killed_at_each_step() {
    move_with_kills(&Nodes::unpartitioned_with(2, &["--set=cluster.reads=local"])[1], &Server::start());
}

#[test]
fn cutover_completes_over_a_slow_link_while_the_source_takes_writes() {
    let operator = Operator::new();
    let source = Server::start();
    let target = Server::start();
    // Each round of catching up needs two writes, so it takes longer than the cut-over allows at first.
    let to = Relay::delaying(target.address(), &Victim::default(), Duration::from_millis(260));
    let mut connection = RespConnection::open(source.resp_address());

    let line = format!("cutover --from {} --to {}", source.url(), to.url);
    let mut cutover = Running(operator.mirror_command(&line).spawn().unwrap());
    wait_until("the source is read-only", || connection.run_line("INCR counter").contains("READONLY"));

    assert!(wait_for_exit(&mut cutover.0).success());
    operator.assert_equal(&source.url(), &target.url());
}

/// Runs the commands of the manual, in which `old:7480` and `new:7480` are the two stores.
#[test]
fn manual_moves_a_store_and_opens_a_standby() {
    let manual = include_str!("../../../../docs/migration.md");
    let operator = Operator::new();
    let nodes = Nodes::start(2, 1);
    let mut standby_source = Server::start();
    let standby = Server::start();
    let old = Server::start();
    let line = |text: &str, from: &str, to: &str| {
        assert!(manual.contains(&format!("\nkvcli mirror {text}\n")), "{text}");
        text.replace("old:7480", from).replace("new:7480", to)
    };
    let run = "run --from old:7480 --to new:7480";
    let status = "status --to new:7480";

    let from = old.url();
    let to = nodes[0].url();
    let writer = start_writer(old.resp_address());
    let mut mirror = Running(operator.mirror_command(&line(run, &from, &to)).spawn().unwrap());
    operator.wait_for_mirror(&to);
    operator.mirror(&line(status, &from, &to), 0, "state following");
    operator.mirror(&line(status, &from, &to), 0, "lag_commits ");

    operator.mirror(&line("cutover --from old:7480 --to new:7480", &from, &to), 0, "the target accepts writes");
    assert!(writer.join().unwrap() > 0);
    assert!(wait_for_exit(&mut mirror.0).success());
    operator.assert_equal(&from, &to);

    let from = standby_source.url();
    let to = standby.url();
    add_every_type(&standby_source);
    let _mirror = Running(operator.mirror_command(&line(run, &from, &to)).spawn().unwrap());
    operator.wait_for_mirror(&to);
    let expected = operator.records(&from);

    standby_source.kill();
    operator.mirror(&line("cutover --force --to new:7480", &from, &to), 0, "keep clients away");
    assert_eq!(operator.records(&to), expected);
    operator.ok(&to, "set other=1");
}

#[test]
fn mirror_recovers_from_crashes_of_both_stores() {
    let operator = Operator::new();
    let victim = Victim::default();
    let mut source = Server::start();
    let mut target = Server::start();
    let from = Relay::to(source.address(), &victim);
    let to = Relay::to(target.address(), &victim);
    add_every_type(&source);
    let mut mirror = operator.start_mirror(&from.url, &to.url);
    operator.wait_for_mirror(&to.url);

    target.kill();
    operator.ok(&from.url, "set while_down=1");
    target.restart();
    to.redirect(target.address());
    operator.wait_for_mirror(&to.url);
    operator.assert_equal(&from.url, &to.url);

    // A restarted source has no earlier changes, so the mirror must find the deleted key by comparing the stores.
    from.redirect(([127, 0, 0, 1], 0).into());
    source.kill();
    source.restart();
    operator.ok(&source.url(), "delete hash");
    source.stop();
    source.restart();
    from.redirect(source.address());
    operator.wait_for_mirror(&to.url);
    operator.assert_equal(&from.url, &to.url);

    let expected = operator.records(&to.url);
    let empty = Server::start();
    from.redirect(empty.address());
    source.kill();
    assert_eq!(wait_for_exit(&mut mirror.0).code(), Some(5));
    assert_eq!(operator.records(&to.url), expected, "an empty store in place of the source has changed the standby");
}

/// Returns whether the mirror of a node with 64 partitions and 48 MiB copies all keys again, after it has missed a burst of
/// `kilobytes` to one partition. The other partitions have filled the node's budget for watches before.
fn burst_causes_another_copy(retain_bytes: &str, kilobytes: usize) -> bool {
    let operator = Operator::new();
    let retention = format!("--set=watch.retain_bytes={retain_bytes}");
    let nodes = Nodes::start_with(64, 1, &["--max-memory=48MiB", &retention]);
    let target = Server::start();
    let from = nodes[0].url();
    let to = target.url();

    let mut connection = RespConnection::open(nodes[0].resp_address());
    let mut set = |key: String, len: usize| {
        assert_eq!(connection.command(&["SET", &key, &"x".repeat(len)]).to_string(), "OK");
    };
    for number in 0..64 {
        set(format!("old{number}"), 110_000);
        set(format!("old{number}"), 1);
    }
    let mirror = operator.start_mirror(&from, &to);
    operator.wait_for_mirror(&to);
    drop(mirror);

    for number in 0..kilobytes / 10 {
        set(format!("{{busy}}{number}"), 10_000);
    }
    let stats: Value = serde_json::from_str(&operator.ok(&from, "stats --json")).unwrap();
    let retained_bytes = stats["watch"]["retained_bytes"].as_u64().unwrap();
    // The feeds can exceed their budget by one commit.
    assert!(retained_bytes < (6 << 20) + 120_000, "{retained_bytes} bytes exceed an eighth of memory.max");

    let log = operator.path("mirror.log");
    let mut command = operator.mirror_command(&format!("run --from {from} --to {to}"));
    let _mirror = Running(command.stderr(File::create(&log).unwrap()).spawn().unwrap());
    let mut copy = RespConnection::open(target.resp_address());
    for number in 0..kilobytes / 10 {
        let has_key = || copy.run_line(&format!("STRLEN {{busy}}{number}")) == "(integer) 10000";
        wait_until("the target has the burst", has_key);
    }
    fs::read_to_string(&log).unwrap().contains("all keys are copied again")
}

#[test]
fn mirror_follows_a_burst_to_one_of_many_partitions() {
    assert!(!burst_causes_another_copy("64MiB", 400));
}

#[test]
fn a_higher_retention_lets_the_mirror_follow_a_larger_burst() {
    assert!(burst_causes_another_copy("1MiB", 2_000));
    assert!(!burst_causes_another_copy("3MiB", 2_000));
}

/// The source retains these commits, but two of the strings that they produce exceed `watch.retain_bytes`.
#[test]
#[ignore = "waits 30 s for the source"]
fn mirror_copies_again_after_missed_changes_to_a_large_string() {
    let operator = Operator::new();
    let source = Server::start_with(&["--set=watch.retain_bytes=1MiB"]);
    let target = Server::start();
    let from = source.url();
    let to = target.url();
    let mut connection = RespConnection::open(source.resp_address());

    connection.run_line("SETRANGE large 600000 x");
    let mirror = operator.start_mirror(&from, &to);
    operator.wait_for_mirror(&to);
    drop(mirror);

    let client = kvd_client::blocking::Client::new(kvd_client::Client::builder(&from).build().unwrap()).unwrap();
    let first = client.info().unwrap().revision + 1;
    wait_until("the source has dropped a string", || {
        for _ in 0..2 {
            connection.run_line("APPEND large y");
        }
        // An open watch would make the source keep the strings for longer.
        thread::sleep(Duration::from_secs(2));
        let mut watch = client.watch(WatchOptions { prefix: Vec::new(), from: Some(Revision(first)) });
        matches!(watch.next().unwrap().unwrap(), Watched::Lagged(_))
    });

    operator.mirror(&format!("cutover --from {from} --to {to}"), 0, "all keys are copied again");
    operator.assert_equal(&from, &to);
}

#[test]
fn mirror_stops_at_a_full_target_and_continues_with_more_memory() {
    let operator = Operator::new();
    let source = Server::start();
    let target = Server::start_with(&["--set=memory.max=8MiB"]);
    let from = source.url();
    let to = target.url();
    operator.add_megabytes(&from, 10);

    operator.mirror(&format!("run --from {from} --to {to}"), 7, "raise memory.max");
    operator.mirror(&format!("cutover --force --to {to}"), 5, "has not completed a copy");
    operator.mirror(&format!("cutover --abort --from {from} --to {to}"), 0, "no cut-over is in progress");

    assert_eq!(RespConnection::open(target.resp_address()).run_line("CONFIG SET maxmemory 1gb"), "OK");
    operator.mirror(&format!("cutover --from {from} --to {to}"), 0, "the target accepts writes");
    operator.assert_equal(&from, &to);
}

#[test]
fn interrupted_cutover_can_be_aborted() {
    let operator = Operator::new();
    let victim = Victim::default();
    let source = Server::start();
    let target = Server::start();
    let from = Relay::to(source.address(), &victim);
    let to = Relay::to(target.address(), &victim);
    let stores = format!("--from {} --to {}", from.url, to.url);
    operator.ok(&from.url, "set a=1");

    for nth in 1.. {
        assert!(!operator.mirror_until(&victim, nth, &format!("cutover {stores}")));
        if !operator.is_open(&from.url) {
            break;
        }
    }

    operator.mirror(&format!("run {stores}"), 0, "a cut-over has begun");
    operator.mirror(&format!("cutover --abort {stores}"), 0, "cancelled");
    operator.ok(&from.url, "set b=2");

    let _mirror = operator.start_mirror(&from.url, &to.url);
    operator.wait_for_mirror(&to.url);
    operator.assert_equal(&from.url, &to.url);
}

#[test]
fn mirror_refuses_unsuitable_targets() {
    let operator = Operator::new();
    let servers = [(); 3].map(|()| Server::start());
    let [from, to, other] = servers.each_ref().map(Server::url);

    operator.ok(&other, "set own=1 --db 7");
    operator.mirror(&format!("run --from {from} --to {from}"), 2, "the same store");
    operator.mirror(&format!("run --from {from} --to {other}"), 5, "database 7 has keys");
    assert!(operator.is_open(&other));

    let cache = Server::start_with(&["--set=memory.max=1GB", "--set=memory.policy=evict"]);
    operator.mirror(&format!("run --from {from} --to {}", cache.url()), 5, "memory.policy");
    operator.mirror(&format!("status --to {to}"), 1, "not the target of a mirror");

    let mut first = operator.start_mirror(&from, &to);
    operator.wait_for_mirror(&to);
    operator.mirror(&format!("run --from {other} --to {to}"), 5, "mirrors another store");

    let mut second = operator.start_mirror(&from, &to);
    assert_eq!(wait_for_exit(&mut first.0).code(), Some(5));
    operator.wait_for_mirror(&to);

    operator.ok(&to, "access read-write");
    assert_eq!(wait_for_exit(&mut second.0).code(), Some(5));
    operator.mirror(&format!("cutover --from {from} --to {to}"), 5, "other clients may have written");
    assert!(operator.is_open(&from));
}
