//! Tests where a watch starts: before the client's next request, or directly after a snapshot of the current keys.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kvd_client::{
    Client, Delivery, InitialValue, Member, MemberEdit, Reason, WatchEvent, WatchOptions, Watched, blocking,
};
use kvd_testkit::{Nodes, Server};
use serde_json::{Value, json};

use crate::user::User;

/// More keys than a page of a listing has, and more members than a line of an export has.
const COUNT: usize = 2_500;

const BATCH_KEYS: usize = 500;

fn connect(url: &str) -> blocking::Client {
    blocking::Client::new(Client::new(url).unwrap()).unwrap()
}

/// A copy of counters, and of one list whose elements count up from 0. It detects any gap or repetition.
#[derive(Debug, Default)]
struct Replica {
    counters: BTreeMap<Vec<u8>, usize>,
    elements: usize,
}

impl Replica {
    fn apply(&mut self, event: Watched) {
        match event {
            Watched::Initial(initial) => match initial.value {
                InitialValue::String { value, .. } => {
                    assert_eq!(self.counters.insert(initial.key.as_bytes().to_vec(), number(&value)), None);
                }
                InitialValue::Collection { members, .. } => {
                    for member in members {
                        let Member::Value(value) = member else { panic!("{member:?}") };
                        self.push(&value);
                    }
                }
            },
            Watched::InitialEnd(_) => assert_eq!(self.counters.len(), COUNT),
            Watched::Commit(commit) => {
                for event in commit.events {
                    self.apply_change(event);
                }
            }
            other => panic!("{other:?}"),
        }
    }

    fn apply_change(&mut self, event: WatchEvent<'_>) {
        match event {
            WatchEvent::Set { key, value, .. } => {
                let previous = self.counters.insert(key.as_bytes().to_vec(), number(&value));
                assert_eq!(previous.map(|previous| previous + 1), Some(number(&value)));
            }
            WatchEvent::Patched(patch) => {
                for edit in patch.edits {
                    if let MemberEdit::Insert { value, .. } = edit {
                        self.push(&value);
                    }
                }
            }
            other => panic!("{other:?}"),
        }
    }

    fn push(&mut self, element: &[u8]) {
        assert_eq!(number(element), self.elements);
        self.elements += 1;
    }
}

fn number(text: &[u8]) -> usize {
    std::str::from_utf8(text).unwrap().parse().unwrap()
}

/// Starts a watch while another client writes, and reads it until it has reported every write.
fn every_write_is_reported_once(url: &str, prefix: &str) {
    let client = connect(url).database(3).unwrap();
    let list = format!("{prefix}list");
    let counter = |index: usize| format!("{prefix}{}", index % COUNT);

    client.set("outside", "text").unwrap();
    for first in (0..COUNT).step_by(BATCH_KEYS) {
        let mut mset = vec!["MSET".to_owned()];
        mset.extend((first..first + BATCH_KEYS).flat_map(|index| [counter(index), "0".to_owned()]));
        client.redis(&mset).unwrap();
    }

    let mut rpush = vec!["RPUSH".to_owned(), list.clone()];
    rpush.extend((0..COUNT).map(|index| index.to_string()));
    client.redis(&rpush).unwrap();

    let has_started = AtomicBool::new(false);
    let (watch, rounds) = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let writer = connect(url).database(3).unwrap();
            let mut rounds = 0;
            loop {
                let is_last = has_started.load(Ordering::Relaxed); // Relaxed: the flag guards no data
                writer.increment(counter(rounds), 1).unwrap();
                writer.redis(&["RPUSH", &list, &(COUNT + rounds).to_string()]).unwrap();
                rounds += 1;
                if is_last {
                    return rounds;
                }
            }
        });

        let watch = client.watch_with_initial(prefix);
        has_started.store(true, Ordering::Relaxed); // Relaxed: the flag guards no data
        (watch, writer.join().unwrap())
    });

    let mut watch = watch.unwrap();
    let mut replica = Replica::default();
    while replica.elements < COUNT + rounds || replica.counters.values().sum::<usize>() < rounds {
        replica.apply(watch.next().unwrap().unwrap());
    }
    assert_eq!(replica.counters.len(), COUNT);
}

#[test]
fn changes_follow_the_initial_keys_exactly() {
    for arguments in [&[][..], &["--in-memory"]] {
        let server = Server::start_with(arguments);
        every_write_is_reported_once(&server.url(), "p/");
    }
}

#[test]
fn cluster_changes_follow_the_initial_keys_at_a_follower() {
    let nodes = Nodes::unpartitioned(3);
    every_write_is_reported_once(&nodes[2].url(), "p/");
}

#[test]
fn cluster_changes_follow_the_initial_keys_in_every_partition() {
    let nodes = Nodes::start(4, 1);
    for prefix in ["p/", "{a}/", "{b}/"] {
        every_write_is_reported_once(&nodes[0].url(), prefix);
    }
}

#[test]
fn kvcli_prints_the_initial_keys_like_changes() {
    let server = Server::start_with(&[]);
    let user = User::at(server.url());
    user.ok("kvcli set s/a=1 && kvcli redis RPUSH l/a x y");

    let first_line = |arguments: &str| {
        let watch = format!("sh -c 'echo $$ > pid; exec kvcli watch --initial {arguments}'");
        let text = user.ok(&format!("{watch} | (head -1; kill $(cat pid))"));
        text.lines().next().unwrap().to_owned()
    };
    assert_eq!(first_line("s/"), "2\tset\ts/a\t1");
    assert_eq!(first_line("s/ -o raw"), "s/a");
    assert_eq!(first_line("s/ -o table").trim(), "2  set     s/a = 1");
    assert_eq!(first_line("l/"), "2\tpatch\tl/a\tlist\tinsert x at 0; insert y at 1");

    let json = |arguments| serde_json::from_str::<Value>(&first_line(arguments)).unwrap();
    let content_type = "application/octet-stream";
    let event =
        json!({"op": "set", "initial": true, "key": "s/a", "size": 1, "content_type": content_type, "value": "1"});
    assert_eq!(json("s/ -o json"), json!({"revision": 2, "events": [event]}));
    assert_eq!(json("l/ -o ndjson")["edits"][1], json!({"op": "insert", "rank": 1, "member": {"value": "y"}}));

    assert!(user.run("kvcli watch --initial --from 1", 2).contains("--from"));
}

#[test]
fn kvcli_marks_the_end_of_the_initial_keys_on_request() {
    let server = Server::start_with(&[]);
    let user = User::at(server.url());
    user.ok("kvcli set s/a=1");

    // `sed` waits for the lines, so it ends only if kvcli flushes them.
    let watch = |arguments: &str, reader: &str| {
        let watch = format!("sh -c 'echo $$ > pid; exec kvcli watch --initial {arguments}'");
        // The shell reports the signal on standard error.
        user.ok(&format!("exec 2> log; {watch} | ({reader}; kill $(cat pid))"))
    };
    for (arguments, expected) in [
        ("s/", "1\tset\ts/a\t1\n1\tinitial-end"),
        ("s/ -o raw", "s/a\n1\tinitial-end"),
        ("none/", "1\tinitial-end"),
        ("none/ -o table", "1  initial-end"),
        ("none/ -o json", r#"{"revision":1,"events":[{"op":"initial-end"}]}"#),
        ("none/ -o ndjson", r#"{"revision":1,"op":"initial-end"}"#),
    ] {
        assert_eq!(watch(&format!("--mark-end {arguments}"), "sed /initial-end/q").trim(), expected, "{arguments}");
    }

    let next_line = "read -r first; kvcli incr s/a > out; head -1";
    assert_eq!(watch("s/", next_line), "2\tset\ts/a\t2\n");
}

#[test]
fn a_command_runs_at_the_start_even_without_keys() {
    let (_server, user) = User::with_token("--write=c/");
    let script = r#"echo $KVD_WATCH_INCOMPLETE $(cat) >> runs; kvcli exists c/a && kill $PPID || kvcli set c/a=1"#;
    let runs =
        || user.ok(&format!("(kvcli watch c/ --initial -- sh -c '{script}'; true) > log 2>&1; cat runs; rm runs"));

    assert_eq!(runs(), "0\n0 c/a\n");
    assert_eq!(runs(), "0 c/a\n");
}

#[track_caller]
fn assert_deletion(watched: Watched) {
    let Watched::Commit(commit) = watched else { panic!("{watched:?}") };
    assert!(matches!(commit.events[..], [WatchEvent::Removed { reason: Reason::Asked, .. }]), "{commit:?}");
}

#[test]
fn blocking_streams_miss_nothing_after_they_are_returned() {
    let server = Server::start_with(&[]);
    let client = connect(&server.url());
    let writer = connect(&server.url());
    writer.set("a", "1").unwrap();

    let mut watch = client.watch(WatchOptions::default());
    let mut subscriber = client.subscribe(&["news"]);
    writer.delete("a").unwrap();
    writer.redis(&["PUBLISH", "news", "hello"]).unwrap();

    assert_deletion(watch.next().unwrap().unwrap());
    assert!(matches!(subscriber.nth(1), Some(Ok(Delivery::Message { .. }))));
}

#[tokio::test]
async fn async_streams_miss_nothing_after_they_are_opened_or_the_client_is_used() {
    let server = Server::start_with(&[]);
    let client = Client::new(&server.url()).unwrap();
    let writer = Client::new(&server.url()).unwrap();
    writer.set("a", "1").await.unwrap();

    let mut watch = client.watch(WatchOptions::default());
    let mut subscriber = client.subscribe(&["news"]);
    client.get("a").await.unwrap();
    let mut opened = writer.open_watch(WatchOptions::default()).await.unwrap();
    writer.delete("a").await.unwrap();
    writer.redis(&["PUBLISH", "news", "hello"]).await.unwrap();

    assert_deletion(watch.next().await.unwrap());
    assert_deletion(opened.next().await.unwrap());
    assert_eq!(subscriber.next().await.unwrap(), Delivery::Subscribed("news".into()));
    assert!(matches!(subscriber.next().await, Ok(Delivery::Message { .. })));
}
