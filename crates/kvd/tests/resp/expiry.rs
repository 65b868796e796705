//! Tests, in every mode, that a full store changes expiries, and that an overwritten key still reports its expiry. Also tests
//! that no read of a standalone server reports an outdated TTL.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use kvd_testkit::{Nodes, RespConnection, RespReply, Server, resp_request};

use super::deployments::{eventually, expect, open};
use crate::rest::support::{ask, begin};

const ONE: &str = "(integer) 1";

/// Stores values of several sizes and types, and then fills the memory. Returns the keys of the values.
fn fill(client: &mut RespConnection) -> Vec<String> {
    let mut keys = Vec::new();
    for bytes in [1, 100, 300, 5_000, 20_000] {
        for number in 0..20 {
            keys.push(format!("{{k}}{bytes}:{number}"));
            assert_eq!(client.command(&["SET", &keys[keys.len() - 1], &"v".repeat(bytes)]).to_string(), "OK");
        }
    }
    expect(client, "HSET {k}hash f v; RPUSH {k}list a; SETBIT {k}pages 400000 1", &[ONE, ONE, "(integer) 0"]);
    keys.extend(["{k}hash", "{k}list", "{k}pages"].map(str::to_owned));

    let mut numbers = 0..;
    for bytes in [50_000, 2_000, 50] {
        let value = "v".repeat(bytes);
        let mut set = || client.command(&["SET", &format!("{{k}}filler{}", numbers.next().unwrap()), &value]);
        eventually(|| set().to_string().starts_with("(error) OOM"));
    }
    keys
}

fn check_full_store(server: &Server) {
    let client = &mut open(server);
    let keys = fill(client);

    for key in &keys {
        expect(client, &format!("EXPIRE {key} 2000; EXPIRE {key} 3000; EXPIRE {key} 1000 LT"), &[ONE; 3]);
        expect(
            client,
            &format!("PERSIST {key}; MULTI; EXPIRE {key} 900; EXEC"),
            &[ONE, "OK", "QUEUED", "[(integer) 1]"],
        );
        assert_eq!(client.command(&["EVAL", "return redis.call('EXPIRE', KEYS[1], 800)", "1", key]).to_string(), ONE);
        assert!(matches!(client.command(&["TTL", key]), RespReply::Integer(700..=800)));
    }
    expect(client, "GETEX {k}1:0 EX 100; HEXPIRE {k}hash 100 FIELDS 1 f", &["\"v\"", "[(integer) 1]"]);
    assert!(
        client.command(&["SET", "{k}new", &"v".repeat(100_000), "EX", "100"]).to_string().starts_with("(error) OOM")
    );
}

#[test]
fn full_standalone_server_changes_expiries() {
    check_full_store(&Server::start_with(&["--max-memory", "8MiB"]));
    check_full_store(&Server::start_with(&["--max-memory", "8MiB", "--in-memory"]));
}

#[test]
fn full_cluster_changes_expiries() {
    check_full_store(&Nodes::unpartitioned_with(3, &["--max-memory", "8MiB"])[1]);
}

#[test]
fn full_partitions_change_expiries() {
    check_full_store(&Nodes::start_with(2, 3, &["--max-memory", "16MiB"])[1]);
}

#[test]
fn an_expiry_makes_a_key_of_a_full_volatile_store_evictable() {
    let server = Server::start_with(&["--max-memory", "8MiB", "--set", "memory.policy=volatile"]);
    let client = &mut open(&server);
    for key in fill(client) {
        expect(client, &format!("EXPIRE {key} 1000"), &[ONE]);
    }
    eventually(|| client.run_line("SET new value") == "OK");
}

/// Sends one command for each key, and returns how many succeed.
fn count_successes(client: &mut RespConnection, keys: Range<usize>, command: &str, argument: &str) -> usize {
    let requests = keys.clone().flat_map(|number| resp_request(&[command, &format!("k{number:07}"), argument]));
    client.send(&Vec::from_iter(requests));
    keys.filter(|_| !matches!(client.read(), RespReply::Error(_))).count()
}

#[test]
fn every_key_of_a_full_store_gets_an_expiry_and_queues_can_still_be_consumed() {
    // The expiry moves each of these records to a larger size class.
    for (value_bytes, history) in [(14, "0"), (1_004, "0"), (100, "2")] {
        let mut server = Server::start_with(&["--max-memory", "1MiB", "--history", history]);
        let client = &mut open(&server);
        expect(client, "RPUSH queue a b; XADD jobs 1 f v", &["(integer) 2", "\"1-0\""]);
        expect(client, "XGROUP CREATE jobs workers 0", &["OK"]);

        let mut keys = 0;
        while count_successes(client, keys..keys + 100, "SET", &"v".repeat(value_bytes)) == 100 {
            keys += 100;
        }
        for start in (0..keys).step_by(100) {
            assert_eq!(count_successes(client, start..start + 100, "EXPIRE", "9000"), 100, "{value_bytes}");
        }

        expect(client, "LMOVE queue working LEFT LEFT", &["\"a\""]);
        assert!(client.run_line("XREADGROUP GROUP workers one STREAMS jobs >").contains("1-0"));

        let size = client.run_line("DBSIZE");
        assert!(server.stop().success());
        server.restart();
        assert_eq!(open(&server).run_line("DBSIZE"), size);
    }
}

/// Overwrites keys just after they have expired, with each kind of write, and checks their events.
fn check_events(server: &Server, can_flush_in_multi: bool) {
    let client = &mut open(server);
    expect(client, "CONFIG SET notify-keyspace-events KA", &["OK"]);
    let writes = [
        ("SET @ 1", "set"),
        ("INCR @", "set"),
        ("SETBIT @ 1 1", "set"),
        ("RPUSH @ a", "rpush"),
        ("MSET @ 1 other 1", "set"),
        ("MULTI; SET @ 1; EXEC", "set"),
        ("MULTI; SET @ 1; SELECT 1; FLUSHDB; SELECT 0; EXEC", "set"),
        (r#"EVAL "redis.call('SET', KEYS[1], 1)" 1 @"#, "set"),
    ];

    let writes = writes.into_iter().filter(|(write, _)| can_flush_in_multi || !write.contains("FLUSHDB"));
    for (kind, (write, event)) in writes.enumerate() {
        let mut subscriber = open(server);
        subscriber.run_line(&format!("PSUBSCRIBE __keyspace@0__:{kind}:*"));
        let keys = Vec::from_iter((0..30).map(|number| format!("{kind}:{number}")));

        client.send(&Vec::from_iter(keys.iter().flat_map(|key| resp_request(&["SET", key, "0", "PX", "20"]))));
        for _ in &keys {
            assert_eq!(client.read().to_string(), "OK");
        }
        eventually(|| keys.iter().rev().all(|key| client.command(&["EXISTS", key]) == RespReply::Integer(0)));
        let pipeline = Vec::from_iter(keys.iter().map(|key| write.replace('@', key))).join("; ");
        expect(client, &pipeline, &[]);
        for _ in pipeline.split("; ") {
            assert!(!matches!(client.read(), RespReply::Error(_)));
        }

        let mut events = BTreeMap::<_, Vec<_>>::new();
        while events.values().filter(|events| events.len() > 1 && events.last().unwrap() == event).count() < keys.len()
        {
            let RespReply::Array(parts) = subscriber.read() else { panic!("expected a message") };
            events.entry(parts[2].to_string()).or_default().push(parts[3].to_string().replace('"', ""));
        }
        for (channel, events) in events {
            assert_eq!(events, ["set", "expired", event], "{write} in {channel}");
        }
    }
}

#[test]
fn overwritten_keys_report_their_expiry_on_a_standalone_server() {
    check_events(&Server::start(), true);
}

#[test]
fn overwritten_keys_report_their_expiry_in_a_cluster() {
    check_events(&Nodes::unpartitioned(3)[1], true);
}

#[test]
fn overwritten_keys_report_their_expiry_with_partitions() {
    check_events(&Nodes::start(2, 3)[1], false);
}

/// Returns the number that follows the last `label` in a response.
#[track_caller]
fn number_after(response: &str, label: &str) -> u128 {
    let (_, rest) = response.rsplit_once(label).unwrap_or_else(|| panic!("expected `{label}` in {response}"));
    rest.split(|character: char| !character.is_ascii_digit()).next().unwrap().parse().unwrap()
}

#[test]
fn no_read_reports_an_outdated_ttl() {
    const TTL_MS: u128 = 3_600_000;
    // A response may ignore one step of the store's clock, and both ends of an interval are rounded to milliseconds.
    const TOLERANCE_MS: u128 = 4 + 2;
    // The store's clock is not updated for much longer than this while no key is about to expire.
    const IDLE: Duration = Duration::from_millis(30);

    let server = Server::start();
    let client = &mut open(&server);
    expect(client, &format!("SET k v PX {TTL_MS}; HSET h f v"), &["OK", ONE]);
    expect(client, &format!("HPEXPIRE h {TTL_MS} FIELDS 1 f"), &["[(integer) 1]"]);
    let set_at = Instant::now();

    let check = |name: &str, read: &mut dyn FnMut() -> u128| {
        for _ in 0..3 {
            let idle_since = Instant::now();
            eventually(|| idle_since.elapsed() >= IDLE);

            let ttl_ms_max = TTL_MS - set_at.elapsed().as_millis() + TOLERANCE_MS;
            let ttl_ms = read();
            assert!(ttl_ms <= ttl_ms_max, "{name}: expected at most {ttl_ms_max} ms, found {ttl_ms} ms");
        }
    };

    let long_transaction = format!("MULTI; {}PTTL k; EXEC", "GET k; ".repeat(100));
    for commands in [
        "PTTL k",
        "HPTTL h FIELDS 1 f",
        "MULTI; GET k; PTTL k; EXEC",
        "MULTI; HPTTL h FIELDS 1 f; EXEC",
        "MULTI; SET other v; PTTL k; EXEC",
        &long_transaction,
        r#"EVAL_RO "return redis.call('PTTL', KEYS[1])" 1 k"#,
        r#"MULTI; EVAL "return 1" 0; PTTL k; EXEC"#,
    ] {
        check(commands, &mut || {
            expect(client, commands, &[]);
            let replies = Vec::from_iter(commands.split("; ").map(|_| client.read().to_string()));
            number_after(&replies.concat(), "(integer) ")
        });
    }

    for (head, body, label) in [
        ("GET /v1/ttl/k", "", r#""ttl_ms":"#),
        ("POST /v1/mget", r#"{"keys":["k"]}"#, r#""ttl_ms":"#),
        ("POST /v1/txn", r#"{"ops":[{"op":"get","key":"k"}]}"#, r#""ttl_ms":"#),
        ("POST /v1/redis/multi-exec", r#"[["GET","k"],["PTTL","k"]]"#, r#""result":"#),
    ] {
        check(head, &mut || number_after(ask(server.address(), head, body.as_bytes()).text(), label));
    }

    let transaction = begin(server.address(), "read-only");
    check("an open transaction", &mut || number_after(transaction.ask("GET /v1/ttl/k", b"").text(), r#""ttl_ms":"#));
}
