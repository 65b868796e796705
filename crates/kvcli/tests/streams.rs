//! Tests that the streams of kvcli and kvd-client outlast restarts, crashes and frozen members, and that they report every gap.

use std::io::{BufRead as _, BufReader, Lines, read_to_string};
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use kvd_client::{Changes, Client, Delivery, Reads, Revision, Subscriber, Watch, WatchEvent, WatchOptions, Watched};
use kvd_testkit::{Nodes, Server};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::timeout;

use crate::backups::relay::{Relay, Victim};
use crate::user::User;

/// The time after which a wait is considered to hang.
const TIMEOUT: Duration = Duration::from_secs(120);

const SHORT_RETENTION: [&str; 2] = ["--set", "watch.retain_bytes=1MiB"];

/// A `kvcli watch` of the prefix `config/`.
struct Watcher {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Watcher {
    fn start(server: &Server, relay: &Relay, arguments: &[&str]) -> Watcher {
        let mut command = server.launch().command("kvcli");
        command.args(["--url", &relay.url, "watch", "config/", "--from", "1"]).args(arguments);

        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Watcher { child, lines }
    }

    fn line(&mut self) -> String {
        self.lines.next().unwrap_or_else(|| panic!("the watch has ended: {}", self.stop())).unwrap()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Ends the watch, and returns its standard error.
    fn stop(&mut self) -> String {
        self.child.kill().unwrap();
        read_to_string(self.child.stderr.take().unwrap()).unwrap()
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Repeats a call while the cluster elects a leader.
async fn retried<T>(call: impl AsyncFn() -> Result<T, kvd_client::Error>) -> T {
    let attempts = async {
        loop {
            match call().await {
                Err(error) if error.is_retryable() => {}
                result => return result.unwrap(),
            }
        }
    };
    timeout(TIMEOUT, attempts).await.unwrap()
}

/// Writes a key, and waits until this server has applied the write.
async fn set(server: &Server, key: &str, bytes: usize) {
    let client = Client::new(&server.url()).unwrap();
    let written = retried(async || client.set(key, vec![b'x'; bytes]).await).await;

    let local = client.reading(Reads::Local(written.etag.unwrap().revision));
    retried(async || local.head(key).await).await;
}

async fn watch_from_the_start(client: &Client, prefix: &str) -> Watch {
    // A cluster does not retain its initial commit, but a watch of several partitions can start only at 1.
    let has_partitions = !client.partitions().await.unwrap().partitions.is_empty();
    let from = Revision(if has_partitions { 1 } else { 2 });
    client.watch(WatchOptions { prefix: prefix.into(), from: Some(from) })
}

/// Returns the next key that a watch reports, or `gap`. It cancels its calls often, as a `select!` loop does.
async fn next_key(watch: &mut Watch) -> String {
    let calls = async {
        loop {
            if let Ok(watched) = timeout(Duration::from_secs(10), watch.next()).await {
                return watched.unwrap();
            }
        }
    };

    let Watched::Commit(commit) = timeout(TIMEOUT, calls).await.unwrap() else { return "gap".to_owned() };
    let [WatchEvent::Set { key, .. }] = &commit.events[..] else { panic!("{commit:?}") };
    String::from_utf8(key.as_bytes().to_vec()).unwrap()
}

async fn next_commit(changes: &mut Changes) -> String {
    loop {
        if let (_, Some(commit)) = changes.next().await.unwrap().unwrap() {
            return commit;
        }
    }
}

async fn expect_confirmation(subscriber: &mut Subscriber) {
    assert_eq!(subscriber.next().await.unwrap(), Delivery::Subscribed("news".into()));
}

/// Lets a server discard a commit while watchers are disconnected. `end` stops or kills the server.
async fn kvcli_reports_a_gap_after(end: fn(&mut Server)) {
    let mut server = Server::start_with(&["--fsync", "always"]);
    let relay = Relay::to(server.address(), &Victim::default());
    let mut printer = Watcher::start(&server, &relay, &["-o", "raw", "--quiet", "--allow-gaps"]);
    let formats = ["raw", "tsv", "table", "json", "ndjson"];
    let mut strict = formats.map(|format| Watcher::start(&server, &relay, &["-o", format]));
    let mut runner = Watcher::start(&server, &relay, &["--", "sh", "-c", "echo $KVD_WATCH_INCOMPLETE $(cat)"]);
    set(&server, "config/a", 1).await;
    assert_eq!([printer.line(), runner.line()], ["config/a", "0 config/a"]);
    for watcher in &mut strict {
        assert!(watcher.line().contains("config/a"));
        watcher.signal(Signal::STOP);
    }

    // Suspended watchers do not use up their attempts, however long the restarts take.
    printer.signal(Signal::STOP);
    runner.signal(Signal::STOP);
    for _ in 0..2 {
        set(&server, "other", 1).await;
        end(&mut server);
        server.restart();
    }
    relay.redirect(server.address());

    runner.signal(Signal::CONT);
    assert_eq!(runner.line(), "1");
    set(&server, "config/b", 1).await;
    assert_eq!(runner.line(), "0 config/b");

    // A change between the restart and the reconnection is not a part of the gap.
    printer.signal(Signal::CONT);
    assert_eq!(printer.line(), "config/b");
    let warnings = printer.stop();
    assert_eq!(warnings.matches("were missed").count(), 1, "{warnings}");

    for watcher in &mut strict {
        watcher.signal(Signal::CONT);
        assert!(watcher.lines.next().is_none());
        assert_eq!(watcher.child.wait().unwrap().code(), Some(5));

        let error = watcher.stop();
        assert!(error.contains("were missed") && error.contains("--allow-gaps"), "{error}");
    }
}

#[tokio::test]
async fn kvcli_watch_exits_or_continues_after_a_restart() {
    kvcli_reports_a_gap_after(|server| assert!(server.stop().success())).await;
}

#[tokio::test]
async fn kvcli_watch_exits_or_continues_after_a_crash() {
    kvcli_reports_a_gap_after(Server::kill).await;
}

#[tokio::test]
async fn kvcli_watch_that_falls_behind_exits_unless_it_allows_gaps() {
    let server = Server::start_with(&SHORT_RETENTION);
    let relay = Relay::to(server.address(), &Victim::default());
    let mut watchers = [&["-oraw"][..], &["-oraw", "--allow-gaps"]].map(|flags| Watcher::start(&server, &relay, flags));
    set(&server, "config/first", 1).await;
    for watcher in &mut watchers {
        assert_eq!(watcher.line(), "config/first");
        watcher.signal(Signal::STOP);
    }

    // The values exceed the buffers of the sockets.
    for _ in 0..128 {
        set(&server, "config/large", 512 << 10).await;
    }
    set(&server, "config/last", 1).await;

    let [strict, lenient] = &mut watchers;
    lenient.signal(Signal::CONT);
    while lenient.line() != "config/last" {}
    assert!(lenient.stop().contains("were missed"));

    strict.signal(Signal::CONT);
    assert!(strict.lines.all(|line| line.unwrap() == "config/large"));
    assert_eq!(strict.child.wait().unwrap().code(), Some(5));
    assert!(strict.stop().contains("--allow-gaps"));
}

#[test]
fn kvcli_subscribe_exits_after_a_lost_connection_unless_it_allows_gaps() {
    let server = Server::start();
    let user = User::at(server.url());

    for (flag, code) in [("", 5), ("--allow-gaps", 0)] {
        let mut session = user.on_terminal(&format!("kvcli subscribe news -n 1 {flag}; echo exit $?"));
        session.wait_for("waiting for messages");
        let clients = user.json("kvcli clients");
        let stream = clients["clients"].as_array().unwrap().iter().find(|client| client["state"] == "streaming");
        user.ok(&format!("kvcli clients close {}", stream.unwrap()["id"]));

        session.wait_for("are lost");
        user.ok("kvcli publish news 1");
        session.wait_for(&format!("exit {code}"));
    }
}

/// Disconnects a watch, and writes more than the server retains. Returns the watch's events until it has caught up.
/// With two partitions, the tags `{a}` and `{b}` are in different ones.
async fn events_after_an_outage(server: &mut Server, count: usize) -> Vec<String> {
    let relay = Relay::to(server.address(), &Victim::default());
    let mut watch = watch_from_the_start(&Client::new(&relay.url).unwrap(), "w").await;
    set(server, "w{a}first", 1).await;
    assert_eq!(next_key(&mut watch).await, "w{a}first");

    server.stop();
    server.restart();
    set(server, "w{a}early", 1).await;
    for _ in 0..4 {
        set(server, "{a}filler", 1 << 20).await;
    }
    set(server, "w{a}late", 1).await;
    set(server, "w{b}late", 1).await;
    relay.redirect(server.address());

    let mut events = Vec::new();
    for _ in 0..count {
        events.push(next_key(&mut watch).await);
    }
    events
}

#[tokio::test]
async fn cluster_reports_a_gap_through_a_follower() {
    let mut nodes = Nodes::unpartitioned_with(3, &SHORT_RETENTION);
    assert_eq!(events_after_an_outage(&mut nodes[2], 3).await, ["gap", "w{a}late", "w{b}late"]);
}

#[tokio::test]
async fn cluster_reports_a_gap_only_in_its_partition() {
    let mut nodes = Nodes::start_with(2, 1, &SHORT_RETENTION);
    let mut events = events_after_an_outage(&mut nodes[0], 3).await;
    events.sort();
    assert_eq!(events, ["gap", "w{a}late", "w{b}late"]);
}

/// Opens every kind of stream at the first node, which has founded the cluster, and then sends that node a signal.
async fn streams_move_on_after(nodes: &Nodes, signal: Signal) {
    nodes.until_health(0, |health| health["copies"] == 3);
    let client = || Client::builder(&nodes[0].url()).or(&nodes[1].url()).or(&nodes[2].url()).build().unwrap();
    let mut watch = watch_from_the_start(&client(), "").await;
    let mut changes = client().changes(&client().exact_position().await.unwrap()).await.unwrap();
    let mut subscriber = client().subscribe(&["news"]);

    set(&nodes[0], "before", 1).await;
    assert_eq!(next_key(&mut watch).await, "before");
    assert!(next_commit(&mut changes).await.contains("before"));
    expect_confirmation(&mut subscriber).await;

    nodes[0].signal(signal);
    let write = async {
        // A write to the old leader would have an unknown outcome, so a read waits for the election.
        let survivor = Client::new(&nodes[1].url()).unwrap();
        retried(async || survivor.get("after").await).await;
        set(&nodes[1], "after", 1).await;
    };
    let resumed = async {
        tokio::join!(next_key(&mut watch), next_commit(&mut changes), expect_confirmation(&mut subscriber), write)
    };

    let (key, commit, (), ()) = timeout(TIMEOUT, Box::pin(resumed)).await.unwrap();
    assert_eq!(key, "after");
    assert!(commit.contains("after"), "{commit}");
}

#[tokio::test]
async fn cluster_streams_leave_a_frozen_leader() {
    streams_move_on_after(&Nodes::unpartitioned(3), Signal::STOP).await;
}

#[tokio::test]
#[ignore = "slow: make test-full"]
async fn cluster_streams_leave_a_frozen_node_with_partitions() {
    streams_move_on_after(&Nodes::start(2, 3), Signal::STOP).await;
}

#[tokio::test]
async fn cluster_streams_leave_a_crashed_leader() {
    streams_move_on_after(&Nodes::unpartitioned(3), Signal::KILL).await;
}
