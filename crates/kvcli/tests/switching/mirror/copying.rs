//! Tests copying and following, with crashes of the mirror and failures of both stores.

use std::sync::atomic::{AtomicUsize, Ordering};

use kvd_testkit::{Flavor, Nodes, RespConnection, Server};

use super::contents::{assert_equal, every_type};
use super::relay::{find, replace, start_relay};
use super::{
    Running, as_mirror, ask, assert_info_has, cut_over, mirror, mirror_command, run_all, start_source, start_writer,
    status, stores, wait_until,
};

/// Commands whose keys are hard to find, or that the source rewrites before it replicates them.
const UNUSUAL_COMMANDS: &str = r#"SORT old-integers DESC STORE sorted-integers
ZUNIONSTORE union 2 old-sorted new-sorted
SUNIONSTORE members old-set old-integers
BITOP NOT inverted old-string
GEOADD places 13.36 38.11 Palermo
GEORADIUS places 13 38 100 km STORE nearby
MSETEX 2 first 1 second 2 PXAT 4000000000500
HSETEX old-hash PXAT 4000000005500 FIELDS 1 d 4
LMPOP 1 old-list LEFT
LMOVE old-list moved-list LEFT RIGHT
RENAME old-large-set renamed-set
COPY old-large-list copied-list DB 2
COPY old-number copied-number
MOVE old-expiring 4
PERSIST old-set
XACK old-stream workers 3-1
XGROUP CREATE old-stream late 0
XREADGROUP GROUP late carol COUNT 1 STREAMS old-stream >
EVAL "redis.call('incr', 'undeclared'); redis.call('select', 5); redis.call('sadd', 'scripted', 'a')" 0
PUBLISH news hello
SET "" empty
UNLINK old-visitors new-number"#;

fn copies_every_type(flavor: Flavor, configuration: &str, target: &Server) {
    let source = start_source(flavor, configuration);
    let to = target.url();
    run_all(source.address(), &every_type("old-"));
    run_all(source.address(), "SELECT 15\nSET last database\nSELECT 6\nSET flushed 1\nSELECT 7\nRPUSH swapped 1");

    let mut running = Running::following(&source.url(), &to);
    assert_equal(source.address(), target.resp_address());
    assert!(ask(target.resp_address(), "SET other 1").contains("READONLY"));

    run_all(source.address(), &every_type("new-"));
    running.catch_up(&to);
    run_all(source.address(), UNUSUAL_COMMANDS);
    run_all(
        source.address(),
        match flavor {
            Flavor::Redis => "XACKDEL new-stream workers IDS 1 2-1\nINCREX new-counter\nDELEX new-expiring IFEQ value",
            Flavor::Valkey => "DELIFEQ new-expiring value",
        },
    );
    run_all(source.address(), "SWAPDB 7 8\nSELECT 6\nFLUSHDB\nSET after-flush 1");
    running.catch_up(&to);
    assert_equal(source.address(), target.resp_address());

    cut_over(&stores(&source.url(), &to));
    running.expect_exit(0, "a cut-over has begun");
    assert_equal(source.address(), target.resp_address());
    assert_info_has(&source, "stats", "sync_full:1\\r");
    assert!(ask(source.address(), "SET other 1").contains("NOREPLICAS"));
    assert_eq!(ask(target.resp_address(), "SET other 1"), "OK");
    assert_eq!(ask(target.resp_address(), "EXISTS __kvd_mirror__"), "(integer) 0");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn redis_moves_to_a_server_with_an_end_mark() {
    copies_every_type(Flavor::Redis, "repl-diskless-sync yes", &Server::start_with(&["--set=expiry.default_ttl=1h"]));
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn redis_moves_to_partitions_with_a_length() {
    copies_every_type(Flavor::Redis, "repl-diskless-sync no", &Nodes::start(4, 1)[0]);
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn valkey_moves_to_a_server_with_a_length() {
    copies_every_type(Flavor::Valkey, "repl-diskless-sync no", &Server::start());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn valkey_moves_to_partitions_with_an_end_mark() {
    copies_every_type(Flavor::Valkey, "repl-diskless-sync yes", &Nodes::start(4, 1)[0]);
}

#[track_caller]
fn assert_log_is_complete(target: &Server, acknowledged: usize) {
    let mut connection = RespConnection::open(target.resp_address());
    connection.run_line("SELECT 1");
    assert_eq!(connection.run_line("LLEN log"), format!("(integer) {acknowledged}"));
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn killed_mirror_resumes_under_load() {
    let nodes = Nodes::start(3, 1);
    let server = Server::start();
    for (flavor, target) in [(Flavor::Redis, &nodes[0]), (Flavor::Valkey, &server)] {
        let source = start_source(flavor, "repl-backlog-size 64mb");
        let stores = stores(&source.url(), &target.url());
        let writer = start_writer(source.address());
        drop(Running::following(&source.url(), &target.url()));

        let sequence = || {
            let state = ask(target.resp_address(), "GET __kvd_mirror__");
            let digits = state.split_once("sequence\\\":").unwrap().1.split(',').next().unwrap();
            digits.parse::<u64>().unwrap()
        };
        for writes in [1, 2, 3, 5, 8, 13, 21] {
            let last = sequence() + writes;
            let _killed = Running::spawn(&mut mirror_command(&format!("run {stores}")));
            wait_until("the mirror has written", || sequence() >= last);
        }

        cut_over(&stores);
        assert_log_is_complete(target, writer.join());
        assert_equal(source.address(), target.resp_address());
        assert_info_has(&source, "stats", "sync_full:1\\r");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn mirror_survives_the_loss_of_the_targets_leader() {
    let source = start_source(Flavor::Valkey, "");
    let mut nodes = Nodes::unpartitioned(3);
    let to = nodes.iter().map(Server::url).collect::<Vec<_>>().join(",");
    let writer = start_writer(source.address());
    let mut running = Running::following(&source.url(), &to);

    // The member that has formed the cluster is its first leader.
    nodes[0].kill();
    running.catch_up(&to);
    cut_over(&stores(&source.url(), &to));
    assert_log_is_complete(&nodes[1], writer.join());
    assert_equal(source.address(), nodes[1].resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn mirror_follows_a_promoted_replica_and_drops_the_writes_that_it_lacks() {
    let primary = start_source(Flavor::Redis, "repl-ping-replica-period 3600");
    let target = Server::start();
    let to = target.url();
    let replica =
        start_source(Flavor::Redis, &format!("replicaof {} {}", primary.address().ip(), primary.address().port()));
    run_all(primary.address(), "MSET kept 1 changed 1");
    wait_until("the replica has the keys", || ask(replica.address(), "GET kept") == "\"1\"");
    mirror(&format!("run {}", stores(&replica.url(), &to)), 5, "the source is a replica");

    drop(Running::following(&primary.url(), &to));
    let mut connection = primary.connect();
    connection.run_line("SET later 1");
    wait_until("the replica has the write", || ask(replica.address(), "GET later") == "\"1\"");
    run_all(replica.address(), "REPLICAOF NO ONE");
    drop(primary);

    // A DUMP that runs ahead of the stored position leaves such writes in the target.
    let writer = as_mirror(&target);
    writer.set("changed", "lost").unwrap();
    writer.set("created", "lost").unwrap();

    let running = Running::following(&replica.url(), &to);
    assert!(running.log().contains("restarted or failed over"));
    assert_equal(replica.address(), target.resp_address());
    assert_info_has(&replica, "stats", "sync_full:0\\r");
    assert_eq!(status(&to)["source"], replica.url());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn overrun_backlog_leads_to_a_new_snapshot_that_deletes_absent_keys() {
    for flavor in Flavor::ALL {
        let source = start_source(flavor, "repl-backlog-size 16kb\nenable-debug-command yes");
        let target = Server::start();
        let list = format!("RPUSH list{}", " element".repeat(12_000));
        run_all(
            source.address(),
            &format!("{list}\nMSET deleted 1 expired 1\nSADD expired-set 1\nSELECT 9\nSET deleted 1"),
        );
        drop(Running::following(&source.url(), &target.url()));

        // The snapshot includes the expired keys, which the source then never deletes by itself.
        run_all(source.address(), "DEBUG SET-ACTIVE-EXPIRE 0\nPEXPIRE expired 1\nPEXPIRE expired-set 1");
        run_all(source.address(), "DEL deleted\nLPOP list\nSELECT 9\nDEL deleted");
        run_all(source.address(), &format!("SET filler {}\n", "x".repeat(10_000)).repeat(100));

        let running = Running::following(&source.url(), &target.url());
        assert!(running.log().contains("all keys are copied again"));
        assert_equal(source.address(), target.resp_address());
        assert_info_has(&source, "stats", "sync_full:2\\r");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn expiry_that_is_extended_while_the_mirror_is_down_is_restored() {
    for flavor in Flavor::ALL {
        let source = start_source(flavor, "");
        let target = Server::start();
        let to = target.url();
        let mut connection = source.connect();
        let mut reader = RespConnection::open(target.resp_address());
        // The stream selects database 2 before the mirror's position, and does not select it again.
        connection.run_line("SELECT 2");
        reader.run_line("SELECT 2");

        // On a slow machine, the keys can expire before they are extended, so the time doubles until they do not.
        for ttl_ms in (0..7).map(|round| 800 << round) {
            let mut running = Running::following(&source.url(), &to);
            let writes =
                "SELECT 2\nSET string 1 PX ?\nRPUSH list a b\nPEXPIRE list ?\nHSETEX hash PX ? FIELDS 1 field 1";
            run_all(source.address(), &writes.replace('?', &ttl_ms.to_string()));
            running.catch_up(&to);
            drop(running);

            let extensions = ["PERSIST string", "PEXPIREAT list 4000000000500", "HPERSIST hash FIELDS 1 field"];
            if extensions.iter().all(|command| connection.run_line(command).contains("(integer) 1")) {
                break;
            }
        }
        wait_until("the target has expired the keys", || {
            reader.run_line("EXISTS string list") == "(integer) 0" && reader.run_line("HGET hash field") == "(nil)"
        });

        let _running = Running::following(&source.url(), &to);
        assert_equal(source.address(), target.resp_address());
        assert_info_has(&source, "stats", "sync_full:1\\r");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn busy_large_key_is_copied_rarely_and_survives_a_crash() {
    let source = start_source(Flavor::Redis, "repl-backlog-size 64mb");
    let target = Server::start();
    let to = target.url();
    let mut running = Running::following(&source.url(), &to);

    run_all(source.address(), &format!("RPUSH large{}", format!(" {}", "x".repeat(100)).repeat(4_000)));
    let mut connection = source.connect();
    wait_until("the mirror has deferred the key", || {
        connection.run_line("RPUSH large more");
        let length = ask(target.resp_address(), "LLEN large")["(integer) ".len()..].parse::<usize>().unwrap();
        assert!(length == 0 || length >= 4_000, "the target shows a part of the list");
        length > 0 && !ask(target.resp_address(), "GET __kvd_mirror__").contains("uncertain\\\":[]")
    });
    running.catch_up(&to);
    assert_equal(source.address(), target.resp_address());

    wait_until("the status shows the pause", || {
        connection.run_line("RPUSH large more");
        status(&to)["pause_ms"].as_u64().unwrap() > 0 && status(&to)["dump_ms"].is_u64()
    });
    wait_until("the key is deferred again", || {
        connection.run_line("RPUSH large more");
        !ask(target.resp_address(), "GET __kvd_mirror__").contains("uncertain\\\":[]")
    });
    drop(running);

    cut_over(&stores(&source.url(), &to));
    assert_equal(source.address(), target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn source_with_few_databases_and_without_pexpiretime_is_copied() {
    let source = start_source(Flavor::Redis, "databases 2\nrename-command PEXPIRETIME ''");
    let target = Server::start();
    let mut running = Running::following(&source.url(), &target.url());

    run_all(source.address(), "SET flushed 1");
    running.catch_up(&target.url());
    run_all(source.address(), "FLUSHALL\nSET expiring 1 EX 100000");
    running.catch_up(&target.url());

    assert_eq!(ask(target.resp_address(), "EXISTS flushed"), "(integer) 0");
    let ttl_s: u64 = ask(target.resp_address(), "TTL expiring")["(integer) ".len()..].parse().unwrap();
    assert!((99_000..=100_000).contains(&ttl_s), "{ttl_s}");
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn unsupported_keys_stop_the_mirror_until_they_are_deleted() {
    let source = start_source(Flavor::Redis, "databases 17");
    let target = Server::start();
    let run = format!("run {}", stores(&source.url(), &target.url()));

    run_all(source.address(), "SET plain 1\nVADD vectors VALUES 2 1 2 a");
    let printed = mirror(&run, 8, "the key `vectors` in database 0 has a module value");
    assert!(printed.contains("warning: kvd does not support VADD"), "{printed}");
    run_all(source.address(), "DEL vectors");

    for (write, message, repair) in [
        ("ARSET array 0 a", "the key `array` in database 0 has an array", "DEL array"),
        ("SELECT 16\nSET high 1", "has written to database 16", "SELECT 16\nMOVE high 0"),
    ] {
        let running = Running::following(&source.url(), &target.url());
        run_all(source.address(), write);
        running.expect_exit(8, message);
        run_all(source.address(), repair);
    }

    let _running = Running::following(&source.url(), &target.url());
    assert_equal(source.address(), target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn damaged_snapshot_stops_the_mirror_and_a_broken_transfer_is_repeated() {
    let source = start_source(Flavor::Valkey, "repl-diskless-sync no");
    let target = Server::start();
    run_all(source.address(), "SET key precious");

    let address = source.address();
    let snapshots = AtomicUsize::new(0);
    let from = start_relay(address, move |packet| {
        let Some(position) = find(packet, "precious") else { return };
        // Relaxed: the counter guards no other data.
        match snapshots.fetch_add(1, Ordering::Relaxed) {
            0 => replace(packet, "precious", "previous"),
            1 => {
                packet.truncate(position);
                run_all(address, "CLIENT KILL TYPE replica");
            }
            _ => {}
        }
    });
    mirror(&format!("run {}", stores(&from, &target.url())), 8, "checksum mismatch");
    mirror(&format!("cutover --force --to {}", target.url()), 5, "has not completed a copy");

    let running = Running::following(&from, &target.url());
    assert!(running.log().contains("the connection to the source was lost"));
    assert_equal(source.address(), target.resp_address());
}

#[test]
#[ignore = "needs Redis and Valkey: make test-switching"]
fn other_or_emptied_source_leaves_the_target_unchanged() {
    let source = start_source(Flavor::Valkey, "enable-debug-command yes");
    let other = start_source(Flavor::Valkey, "");
    let target = Server::start();
    let to = target.url();
    run_all(source.address(), "SET key 1");
    run_all(other.address(), "SET key 2");
    drop(Running::following(&source.url(), &to));

    mirror(&format!("run {}", stores(&other.url(), &to)), 5, "mirrors another store");
    run_all(other.address(), "FLUSHALL");
    mirror(&format!("cutover {}", stores(&other.url(), &to)), 5, "mirrors another store");
    run_all(source.address(), "FLUSHALL\nDEBUG CHANGE-REPL-ID");
    mirror(&format!("run {}", stores(&source.url(), &to)), 5, "restarted without its data");

    mirror(&format!("cutover --force --to {to}"), 0, "the target accepts writes");
    assert_eq!(ask(target.resp_address(), "INCR key"), "(integer) 2");
}
