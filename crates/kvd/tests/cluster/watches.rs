//! Tests watches in a cluster. A watch receives no values written after its token is revoked, and it survives a leader
//! change. Whenever the server closes a watch, it reports a reason.

use kvd_testkit::{EventStream, Network, RespConnection};

use super::trio::{Trio, eventually};

/// One key in each of the four partitions.
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// Asserts that the server closes the watch without sending another event, and returns the reason that the server
/// gives.
#[track_caller]
fn reason(mut watch: EventStream) -> String {
    let mut last = String::new();
    while let Some(block) = watch.next_block() {
        assert_eq!(block.data, None);
        last = block.comment;
    }
    assert!(watch.ended_cleanly(), "the connection was cut after {last:?}");
    last
}

#[track_caller]
fn expect_key(watch: &mut EventStream, key: &str) {
    let data = watch.next_event().data.unwrap();
    assert!(data.contains(&format!(r#""key":"{key}""#)), "{data}");
}

fn revoking_ends_watches_at_every_member(trio: &Trio) {
    let secret = trio.create_reader("revoked");
    let mut watches = [0, 1, 2].map(|member| trio.watch(member, &secret, ""));

    let connect = |member: usize, secret: &str| {
        let mut connection = trio.machines[member].within(|| RespConnection::open("127.0.0.1:6679".parse().unwrap()));
        assert_eq!(connection.run_line(&format!("AUTH {secret}")), "OK");
        connection
    };

    assert_eq!(connect(0, &trio.admin).run_line("CONFIG SET notify-keyspace-events EA"), "OK");
    let mut subscribers = [0, 1, 2].map(|member| connect(member, &secret));
    for subscriber in &mut subscribers {
        assert!(subscriber.run_line("SUBSCRIBE __keyevent@0__:set").contains("subscribe"));
    }

    trio.set(0, "before");
    for subscriber in &mut subscribers {
        assert!(subscriber.read().to_string().contains("before"));
    }
    for watch in &mut watches {
        expect_key(watch, "before");
    }

    trio.machines[1].run("kvd token revoke revoked");
    for key in KEYS {
        trio.set(0, key);
    }
    for reason in watches.map(reason) {
        assert!(reason.contains("revoked"), "{reason}");
    }
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.try_read(), None);
    }
}

#[test]
fn a_watch_survives_a_new_leader_but_not_revocation_or_isolation() {
    let Some(network) =
        Network::enter("cluster::watches::a_watch_survives_a_new_leader_but_not_revocation_or_isolation")
    else {
        return;
    };
    let trio = Trio::start(&network, "", [""; 3]);
    revoking_ends_watches_at_every_member(&trio);

    let mut watches = [0, 1, 2].map(|member| trio.watch(member, &trio.admin, ""));
    let next = trio.clients[0].cluster().unwrap().members[trio.roles()[1]].id;
    eventually(|| trio.clients[0].lead(next).map_err(|error| error.to_string()));
    trio.set(0, "new leader");
    for watch in &mut watches {
        expect_key(watch, "new leader");
    }

    // A follower that is paused for longer than the election timeout briefly has no leader.
    let paused = trio.roles()[1];
    trio.machines[paused].run("pid=$(head -1 /var/lib/kvd/kvd.pid); kill -STOP $pid; sleep 4; kill -CONT $pid");
    trio.set(paused, "resumed");
    for watch in &mut watches {
        expect_key(watch, "resumed");
    }

    // Isolate one member, so that it misses the token revocation and the write that the other members commit.
    let [leader, isolated, follower] = trio.roles();
    let secret = trio.create_reader("isolated");
    let watch = trio.watch(isolated, &secret, "");
    trio.cut(isolated, leader);
    trio.cut(isolated, follower);
    trio.machines[leader].run("kvd token revoke isolated");
    trio.set(leader, "hidden");
    assert!(reason(watch).contains("resume at another member"));
}

#[test]
fn a_forwarded_watch_ends_with_a_reason() {
    let Some(network) = Network::enter("cluster::watches::a_forwarded_watch_ends_with_a_reason") else { return };
    let trio = Trio::start(&network, "", [""; 3]);
    let [leader, follower, _] = trio.roles();
    // After restarting from a snapshot, the follower no longer has this commit, so it must forward a watch that
    // requests the commit.
    let revision = trio.clients[0].set("old", "1").unwrap().etag.unwrap().revision;
    trio.set(follower, "newer");
    trio.clients[follower].get("newer").unwrap();
    trio.machines[follower].run("kvcli --url unix:///var/lib/kvd/kvd.admin.sock snapshot && kvd restart");
    let open = || {
        let mut watch = trio.watch(follower, &trio.admin, &format!("?key=old&from={revision}"));
        expect_key(&mut watch, "old");
        watch
    };

    let watch = open();
    trio.machines[follower].run("kvd restart");
    assert_eq!(reason(watch), "the server is stopping");

    let watch = open();
    trio.machines[leader].run("kill -9 $(head -1 /var/lib/kvd/kvd.pid)");
    assert!(reason(watch).contains("lost its connection to the leader"));
}

#[test]
#[ignore = "slow: make test-full"]
fn a_node_that_cannot_check_a_token_sends_no_values() {
    let Some(network) = Network::enter("cluster::watches::a_node_that_cannot_check_a_token_sends_no_values") else {
        return;
    };
    let trio = Trio::start(&network, "--partitions=4", [""; 3]);
    super::addresses::wait_until_every_node_leads(&trio);
    revoking_ends_watches_at_every_member(&trio);

    // Disconnect one node from only the leader of the Raft group of all nodes. It still receives the commits of the
    // partitions that it and the third node lead.
    let [leader, stale, follower] = trio.roles();
    let secret = trio.create_reader("stale");
    let watch = trio.watch(stale, &secret, "");
    trio.cut(stale, leader);
    trio.machines[follower].run("kvd token revoke stale");
    for key in KEYS {
        trio.set(follower, key);
    }
    let reason = reason(watch);
    assert!(reason.contains("resume at another member") || reason.contains("revoked"), "{reason}");
}
