//! Tests Redis clients against a partitioned store. Any node serves any key as a standalone server would, including
//! cross-partition commands, and no request fails while replicas and leaders move.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use kvd_testkit::{Launch, Nodes, RespConnection, RespReply, Server, resp_request};
use kvd_types::Partitions;

const PARTITIONS: u16 = 4;

const INCR: &str = "return redis.call('incr', KEYS[1])";

pub(super) fn open(server: &Server) -> RespConnection {
    RespConnection::open(server.resp_address())
}

/// Runs lines of the form `REQUEST => REPLY_PREFIX` and checks each reply. With 4 partitions, key `b` is in partition
/// 0, `c` in 1, `d` in 2 and `a` in 3.
#[track_caller]
pub(super) fn expect(client: &mut RespConnection, lines: &str) {
    for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (request, prefix) = line.split_once(" => ").unwrap();
        let reply = client.run_line(request);
        assert!(reply.starts_with(prefix), "{request}: {reply}");
    }
}

/// Sends all commands in one write and returns their replies.
fn pipeline(client: &mut RespConnection, lines: &[impl AsRef<str>]) -> Vec<String> {
    let request = |line: &str| resp_request(&line.split(' ').collect::<Vec<_>>());
    client.send(&lines.iter().flat_map(|line| request(line.as_ref())).collect::<Vec<_>>());
    lines.iter().map(|_| client.read().to_string()).collect()
}

fn elements(reply: RespReply) -> Vec<RespReply> {
    let RespReply::Array(items) = reply else { panic!("{reply}") };
    items
}

fn text(reply: &RespReply) -> String {
    reply.to_string().trim_matches('"').to_owned()
}

/// Calls SCAN once, adds the keys to `seen` and returns the next cursor.
fn scan(client: &mut RespConnection, cursor: &str, seen: &mut BTreeSet<String>) -> String {
    let [next, keys] = elements(client.command(&["scan", cursor, "match", "key:*"])).try_into().unwrap();
    seen.extend(elements(keys).iter().map(text));
    assert!(text(&next).len() <= 14, "Lua keeps only 14 digits: {next}");
    text(&next)
}

fn scan_to_end(client: &mut RespConnection, cursor: &str, seen: &mut BTreeSet<String>) {
    let mut cursor = scan(client, cursor, seen);
    while cursor != "0" {
        cursor = scan(client, &cursor, seen);
    }
}

fn fill(client: &mut RespConnection, count: usize) -> BTreeSet<String> {
    let keys: BTreeSet<_> = (0..count).map(|n| format!("key:{n}")).collect();
    let sets: Vec<_> = keys.iter().map(|key| format!("set {key} {key}")).collect();
    assert_eq!(pipeline(client, &sets), vec!["OK"; count]);
    keys
}

#[test]
fn any_node_serves_the_entire_store() {
    // With four nodes and three replicas per partition, each node lacks one partition.
    let nodes = Nodes::start(PARTITIONS, 4);
    assert_eq!(["b", "c", "d", "a"].map(|key| Partitions::new(PARTITIONS).unwrap().of(key.as_bytes())), [0, 1, 2, 3]);
    for node in nodes.iter() {
        for check in [keys, transactions, scripts, scans, large_replies] {
            let mut client = open(node);
            expect(&mut client, "flushall => OK");
            check(&mut client);
        }
    }
    messages(&nodes);
    endless_script(&nodes);
}

fn keys(client: &mut RespConnection) {
    let commands =
        ["set a 1", "set b 2", "incr a", "nosuch", "get b", "select 1", "get a", "set c 3", "select 0", "get a"];
    let replies = pipeline(client, &commands);
    assert!(replies[3].starts_with("(error) ERR unknown command"));
    assert_eq!(replies[..3].join(" ") + &replies[4..].join(" "), r#"OK OK (integer) 2"2" OK (nil) OK OK "2""#);

    expect(
        client,
        r#"mget a c b a => ["2", (nil), "2", "2"]
        exists a b c a => (integer) 3
        touch a b c => (integer) 2
        msetnx d 7 b 7 => (integer) 0
        mset a 7 b => (error) ERR wrong number
        mset a 7 c 1 => OK
        expire a 5000 => (integer) 1
        rename a d => OK
        expire d 4000 lt => (integer) 1
        expire d 3000 gt => (integer) 0
        bitop xor a b c d => (integer) 1
        lcs c d len => (integer) 0
        mget a b c d => ["4", "2", "1", "7"]
        del c d nokey => (integer) 2
        rename c d => (error) ERR no such key
        copy b a replace => (integer) 1
        swapdb 0 1 => (error) ERR SWAPDB is not available
        mget a b => ["2", "2"]
        mset {a}1 x {a}2 xy => OK
        lcs {a}1 {a}2 => "x"
        setbit d 7 1 => (integer) 0
        bitcount d => (integer) 1
        copy a a db 2 => (integer) 1
        move b 2 => (integer) 1
        select 2 => OK
        dbsize => (integer) 2
        flushdb => OK
        select 1 => OK
        hello 3 => {"server", "redis"
        mget c d => ["3", (nil)]
        client tracking on => (error) ERR CLIENT TRACKING is not available
        monitor => (error) ERR MONITOR is not available
        readonly => OK
        get nokey => (nil)
        set d new => OK
        get d => "new"
        cluster keyslot foo => (integer) 12182
        cluster info => ="txt:cluster_state:ok
        command getkeys eval_ro x 2 a b c => ["a", "b"]
        command getkeys mset a 1 b 2 => ["a", "b"]
        command getkeys ping => (error) ERR The command has no key arguments
        asking => OK"#,
    );

    let info = client.run_line("info");
    assert!(["cluster_enabled:1", "db0:keys=4,", "db1:keys=2,"].iter().all(|line| info.contains(line)), "{info}");
}

fn transactions(client: &mut RespConnection) {
    let commands =
        ["watch a", "multi", "incr a", "ping", "select 1", "set {a}1 x", "incr {a}1", "echo e", "exec", "get {a}1"];
    let expected = r#"[(integer) 1, PONG, OK, OK, (error) ERR value is not an integer or out of range, "e"]"#;
    assert_eq!(pipeline(client, &commands)[8..], [expected, "\"x\""]);

    expect(
        client,
        r#"watch c => OK
        watch d a => OK
        subscribe x => (error) ERR cannot subscribe while watching
        set c 1 => OK
        multi => OK
        set c 2 => QUEUED
        exec => (nil)
        watch d => OK
        multi => OK
        set c 3 => QUEUED
        select 0 => QUEUED
        ping => QUEUED
        set d x ex 1000 => QUEUED
        incr d => QUEUED
        ttl d => QUEUED
        memory usage d => QUEUED
        select 1 => QUEUED
        exec => [OK, OK, PONG, OK, (error) ERR value is not an integer or out of range, (integer) 1000, (integer)
        multi => OK
        set c 4 => QUEUED
        dbsize => (error) ERR in a partitioned store, MULTI can only use
        exec => (error) EXECABORT
        multi => OK
        exec => []
        mget c d => ["3", (nil)]"#,
    );
}

fn scripts(client: &mut RespConnection) {
    expect(client, "script flush => OK");
    let digest = text(&client.command(&["script", "load", INCR]));
    let runs = ["a", "b", "c", "d", "a"].map(|key| format!("evalsha {digest} 1 {key}"));
    assert_eq!(pipeline(client, &runs).join(" "), "(integer) 1 ".repeat(4) + "(integer) 2");

    expect(
        client,
        &format!(
            r#"script flush => OK
            evalsha {digest} 1 a => (error) NOSCRIPT
            eval "{INCR}" 1 a => (integer) 3
            script exists {digest} => [(integer) 1]
            multi => OK
            evalsha {digest} 1 b => QUEUED
            exec => [(integer) 2]
            eval "return {{redis.call('incr', KEYS[1]), redis.call('decr', KEYS[2])}}" 2 c d => [(integer) 2, (integer) 0]
            eval_ro "return redis.call('mget', KEYS[1], KEYS[2])" 2 c d => ["2", "0"]
            eval "redis.call('del', 'a', 'b') error('no')" 2 a b => (error)
            eval "redis.call('del', 'a') redis.pcall('get', 'c')" 2 a b => (error) ERR a script with keys in several
            eval "return redis.call('dbsize')" 2 a b => (error) ERR in a partitioned store, a script can only use
            eval "return 1" 0 => (integer) 1
            script load "return +" => (error) ERR Error compiling
            eval "redis.call('del', 'a') redis.pcall('del', 'b')" 1 a => (error) ERR the script uses the key 'b'
            eval "redis.call('del', 'a') redis.pcall('keys', '*')" 1 a => (error) ERR in a partitioned store
            eval "redis.call('del', 'a')" 0 => (error) ERR the script uses the key 'a'
            eval "return redis.call('incr', '{{a}}1')" 1 a => (integer) 1
            mget a b => ["3", "2"]"#
        ),
    );
}

fn scans(client: &mut RespConnection) {
    expect(client, "randomkey => (nil)\nset d 1 => OK\nrandomkey => \"d\"\nscan 0 => [\"0\", [\"d\"]]");
    let keys = fill(client, 200);
    let mut seen = BTreeSet::new();
    scan_to_end(client, "0", &mut seen);
    assert_eq!(seen, keys);
    assert_eq!(elements(client.command(&["keys", "key:*"])).iter().map(text).collect::<BTreeSet<_>>(), keys);
    expect(client, "dbsize => (integer) 201\nscan 255 => (error) ERR invalid cursor\nsave => OK");
}

/// Checks a pipeline of reads and writes whose replies are too large to return in one batch.
fn large_replies(client: &mut RespConnection) {
    let value = vec![b'v'; 400 << 10];
    for key in [b"a", b"b"] {
        assert_eq!(client.command(&[&b"set"[..], key, &value]).to_string(), "OK");
    }

    client.send("get a\r\nincr {a}n\r\nget b\r\n".repeat(7).as_bytes());
    for count in 1..=7 {
        let expected = [RespReply::Bulk(value.clone()), RespReply::Integer(count), RespReply::Bulk(value.clone())];
        assert!(expected == [client.read(), client.read(), client.read()], "round {count}");
    }
}

fn messages(nodes: &Nodes) {
    let mut subscribers: Vec<_> = nodes.iter().map(open).collect();
    for subscriber in &mut subscribers {
        // The input ends in a partial request, which must survive when SUBSCRIBE causes the connection to be proxied.
        subscriber.send(b"get nokey\r\nsubscribe news\r\npsubscribe __keyevent@0__:*\r\n*1\r\n$4\r\npi");
        assert_eq!(
            [subscriber.read(), subscriber.read(), subscriber.read()].map(|reply| reply.to_string())[0],
            "(nil)"
        );
        subscriber.send(b"ng\r\n");
        assert_eq!(subscriber.read().to_string(), r#"["pong", ""]"#);
    }

    let mut hear = |expected: &str| {
        for subscriber in &mut subscribers {
            assert_eq!(subscriber.read().to_string(), expected);
        }
    };
    for node in nodes.iter() {
        expect(
            &mut open(node),
            r#"publish news 1 => (integer) 4
            multi => OK
            get c => QUEUED
            publish news 2 => QUEUED
            exec => [(nil), (integer) 4]
            eval "redis.call('publish', 'news', 'never') error('no')" 1 d => (error)
            eval "redis.call('publish', 'news', 3)" 1 d => (nil)
            pubsub numsub news => ["news", (integer) 4]"#,
        );
        for n in 1..=3 {
            hear(&format!(r#"["message", "news", "{n}"]"#));
        }
    }

    let mut client = open(&nodes[3]);
    expect(&mut client, "config set notify-keyspace-events EA => OK");
    expect(&mut client, r#"config get notify-keyspace-events => ["notify-keyspace-events", "AE"]"#);
    for key in ["a", "b", "c", "d"] {
        expect(&mut client, &format!("set {key} 1 px 50 => OK"));
        for event in ["set", "expired"] {
            hear(&format!(r#"["pmessage", "__keyevent@0__:*", "__keyevent@0__:{event}", "{key}"]"#));
        }
    }
}

/// Checks that SCRIPT KILL works across nodes. Each node leads one partition, so three of the four scripts run on a
/// node other than the one that receives SCRIPT KILL.
fn endless_script(nodes: &Nodes) {
    let mut client = open(&nodes[0]);
    let mut killer = open(&nodes[1]);
    for key in ["a", "b", "c", "d"] {
        client.send(&resp_request(&["eval", "while true do end", "1", key]));
        while killer.run_line("script kill") != "OK" {}
        assert!(client.read().to_string().contains("killed"));
    }
}

#[test]
fn token_permissions_apply_in_every_partition() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("kvd.toml");
    let tokens = dir.path().join("tokens.toml");
    fs::write(&config, format!("security.tokens = '{}'", tokens.display())).unwrap();

    let create = |words: &[&str], data_dir: &Path| {
        let mut kvd = Launch::default().command("kvd");
        kvd.args(["token", "create"]).args(words).arg("--config").arg(&config).arg("--data-dir").arg(data_dir);
        let output = kvd.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };

    create(&["ops", "--admin"], &dir.path().join("unused"));
    let nodes = Nodes::start_with(PARTITIONS, 2, &["--config", config.to_str().unwrap()]);
    let secret = create(&["app", "--write=a", "--write=b", "--read=c"], &nodes[0].data_dir());

    for node in nodes.iter() {
        expect(
            &mut open(node),
            &format!(
                r#"get a => (error) NOAUTH
                mget a b => (error) NOAUTH
                cluster slots => (error) NOAUTH
                auth {secret} => OK
                set a 1 => OK
                set b 1 => OK
                set c 1 => (error) NOPERM
                mget a b c => ["1", "1", (nil)]
                mget a d => (error) NOPERM
                mset a 2 c 2 => (error) NOPERM
                eval "redis.call('set', 'a', 2) redis.call('set', 'c', 2)" 2 a c => (error) NOPERM
                get a => "1"
                watch d => (error) NOPERM
                eval "return redis.call('set', KEYS[1], 1)" 1 c => (error) NOPERM
                keys * => (error) NOPERM
                keys a* => ["a"]
                flushall => (error) NOPERM
                script flush => (error) NOPERM
                publish d 1 => (error) NOPERM
                subscribe d => (error) NOPERM
                subscribe a => ["subscribe", "a", (integer) 1]"#
            ),
        );
    }
}

/// Increments counters in each partition with INCR, a script and a transaction until `is_over` is set. Returns the
/// number of iterations.
fn count(mut client: RespConnection, name: usize, is_over: &AtomicBool) -> usize {
    let digest = text(&client.command(&["script", "load", INCR]));
    let mut rounds = 0;
    // Relaxed: the stop flag publishes no other data.
    while rounds == 0 || !is_over.load(Ordering::Relaxed) {
        rounds += 1;
        for tag in ["a", "b", "c", "d"] {
            let all = format!("{{{tag}}}all");
            let private = format!("{{{tag}}}{name}");
            let commands = format!(
                "incr {all},evalsha {digest} 1 {all},watch {private},multi,incr {private},incr {all},exec,get {private}"
            );
            let replies = pipeline(&mut client, &commands.split(',').collect::<Vec<_>>());
            assert!(replies.iter().all(|reply| !reply.contains("(error)")), "{replies:?}");
            assert_eq!(replies[7], format!("\"{rounds}\""), "{replies:?}");
        }
    }
    rounds
}

/// A guard that stops the load threads when dropped, even if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed); // Relaxed: the stop flag publishes no other data.
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn no_request_fails_while_nodes_join_and_leaders_change() {
    let mut nodes = Nodes::start(PARTITIONS, 2);
    let is_over = AtomicBool::new(false);
    let mut client = open(&nodes[1]);
    let mut subscriber = open(&nodes[0]);
    let mut listener = open(&nodes[1]);
    let keys = fill(&mut client, 400);
    let mut seen = BTreeSet::new();

    // Start one SCAN in each partition and leave it unfinished.
    let cursors: Vec<_> =
        (0..PARTITIONS).map(|partition| (scan(&mut client, &partition.to_string(), &mut seen), seen.clone())).collect();

    expect(&mut client, "config set notify-keyspace-events K$ => OK");
    expect(&mut subscriber, "subscribe news => [\"subscribe\"");
    expect(&mut listener, "psubscribe __keyspace@0__:{?}0 => [\"psubscribe\"");

    let rounds: Vec<usize> = thread::scope(|scope| {
        let stop_guard = StopOnDrop(&is_over);
        let is_over = &is_over;
        let load = [0, 1].map(|name| (name, open(&nodes[name])));
        let load = load.map(|(name, client)| scope.spawn(move || count(client, name, is_over)));
        nodes.add();
        nodes.add();
        nodes.settle();
        drop(stop_guard);
        load.map(|thread| thread.join().unwrap()).into()
    });

    let all = format!("\"{}\"", 3 * rounds.iter().sum::<usize>());
    assert_eq!(client.run_line("mget {a}all {b}all {c}all {d}all"), format!("[{all}, {all}, {all}, {all}]"));
    for _ in 0..4 * rounds[0] {
        assert!(listener.read().to_string().ends_with("\"set\"]"));
    }
    expect(&mut listener, "ping => [\"pong\"");

    for (first, (cursor, mut seen)) in (0..).zip(cursors) {
        scan_to_end(&mut client, &cursor, &mut seen);
        let is_due = |key: &&String| Partitions::new(PARTITIONS).unwrap().of(key.as_bytes()) >= first;
        assert_eq!(keys.iter().filter(is_due).find(|key| !seen.contains(*key)), None);
    }

    // When the leader of the nodes' Raft group changes, subscribers are disconnected and other clients are unaffected.
    let mut bystander = open(&nodes[0]);
    expect(&mut bystander, "watch a => OK");
    let mut kvcli = nodes[1].launch().command("kvcli");
    let output = kvcli.args(["--url", &nodes[1].url(), "member", "lead", nodes.peer_address(1)]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!((subscriber.try_read(), listener.try_read()), (None, None));
    expect(&mut bystander, "multi => OK\nincr a => QUEUED\nexec => [(integer) 1]\npublish news 1 => (integer) 0");

    // Two partitions and the nodes' Raft group lose their quorum.
    let mut client = open(&nodes[3]);
    for node in &mut nodes[..2] {
        node.kill();
    }
    nodes.until(3, |placement| (0..2).all(|node| placement["nodes"][node]["answers"] == false));
    expect(&mut client, "flushall => (error) CLUSTERDOWN");

    let placement = nodes.places(3);
    let has_majority = |partition: &usize| {
        let wanted = placement["partitions"][partition]["wanted"].as_array().unwrap();
        (2..4).all(|node| wanted.contains(&placement["nodes"][node]["id"]))
    };
    let healthy: Vec<_> =
        (0..4).filter(has_majority).map(|partition| format!("{{{}}}all", ["b", "c", "d", "a"][partition])).collect();
    assert_eq!(client.run_line(&format!("del {}", healthy.join(" "))), "(integer) 2", "nothing was flushed");
}

#[test]
fn redirecting_node_behaves_like_redis_cluster() {
    let nodes = Nodes::start_with(PARTITIONS, 2, &["--set", "cluster.redirect=true"]);
    let mut clients: Vec<_> = nodes.iter().map(open).collect();

    // Wait until both nodes report the same slot map.
    let mut slots = Vec::new();
    while slots.is_empty() || slots != elements(clients[0].command(&["cluster", "slots"])) {
        slots = elements(clients[1].command(&["cluster", "slots"]));
    }

    for (key, range) in ["b", "c", "d", "a"].into_iter().zip(slots) {
        let RespReply::Integer(port) = elements(elements(range).remove(2))[1] else { panic!("no port") };
        let leader = nodes.iter().position(|node| i64::from(node.resp_address().port()) == port).unwrap();
        let moved = format!("(error) MOVED {} 127.0.0.1:{port}", kvd_types::slot(key.as_bytes()));
        expect(&mut clients[leader], &format!("set {key} 1 => OK"));
        let lines = format!("get {key} => {moved}\nmulti => OK\ndel {key} => QUEUED\nexec => {moved}");
        expect(&mut clients[1 - leader], &lines);
        expect(&mut clients[leader], "cluster meet => (error) ERR unknown subcommand 'meet'");

        // MIGRATE follows no redirection.
        let RespReply::Bulk(payload) = clients[leader].command(&["dump", key]) else { panic!("no payload") };
        clients[1 - leader].send(&resp_request(&[b"restore-asking", key.as_bytes(), b"0", &payload, b"replace"]));
        assert_eq!(clients[1 - leader].read().to_string(), "OK");
    }

    for client in &mut clients {
        expect(client, "dbsize => (integer) 2\nexists a b c d => (integer) 4");
        expect(client, "mset a 2 b 2 => (error) CROSSSLOT Keys in request don't hash to the same slot");
        assert_eq!(elements(client.command(&["keys", "*"])).len(), 2);
        assert_eq!(elements(elements(client.command(&["scan", "0"])).remove(1)).len(), 2);
        let id = text(&client.command(&["cluster", "myid"]));
        let lines = text(&client.command(&["cluster", "nodes"]));
        assert!(lines.split("\\n").any(|line| line.starts_with(&id) && line.contains("myself,master")), "{lines}");
        assert_eq!(elements(client.command(&["cluster", "shards"])).len(), 2);
    }
}

#[test]
fn unpartitioned_store_does_not_report_cluster_mode() {
    let server = Server::start();
    let mut client = open(&server);
    for command in ["cluster slots", "CLUSTER INFO", "cluster keyslot a", "cluster countkeysinslot 1", "asking"] {
        assert_eq!(client.run_line(command), "(error) ERR This instance has cluster support disabled", "{command}");
    }
    let reply = client.command(&["eval", "return redis.call('cluster', 'info')", "0"]).to_string();
    assert!(reply.starts_with("(error) ERR This instance has cluster support disabled"), "{reply}");

    assert!(client.run_line("cluster help").contains("KEYSLOT"));
    expect(&mut client, "cluster keyslot => (error) ERR wrong number\nmset a 1 b 2 => OK");
    assert!(client.run_line("info").contains("cluster_enabled:0") && client.run_line("hello").contains("standalone"));
}

#[test]
fn exists_inside_multi_does_not_fetch_values() {
    let nodes = Nodes::start_with(
        PARTITIONS,
        1,
        &["--set", "limits.batch_bytes_max=1MiB", "--set", "limits.value_bytes_max=512KiB"],
    );
    let mut client = open(&nodes[0]);
    for key in ["a", "b", "c", "d"] {
        assert_eq!(client.run_line(&format!("setrange {key} 399999 x")), "(integer) 400000");
    }

    // SETBIT makes the transaction run as a procedure.
    for write in ["set e 1", "setbit f 0 1"] {
        let replies = pipeline(&mut client, &["multi", "exists a b c d", "touch a b c d", write, "exec"]);
        assert_eq!(replies[4].matches("(integer) 4").count(), 2, "{write}: {replies:?}");
    }
}

#[test]
fn member_reports_the_revision_of_its_snapshot() {
    let members = Nodes::unpartitioned(1);
    let mut client = open(&members[0]);
    // Pipelined commits share a log entry, so the log index falls behind the revision.
    pipeline(&mut client, &["incr a"; 200]);
    assert_eq!(pipeline(&mut client, &["incr a", "save"])[1], "OK");
    let info = client.run_line("info persistence");
    assert!(info.contains("rdb_changes_since_last_save:0"), "{info}");
}
