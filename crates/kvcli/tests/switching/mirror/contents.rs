//! Fills a server with every type, and compares two servers through the Redis protocol, independently of the RDB decoder.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use kvd_testkit::{RespConnection, RespReply};

/// Returns commands that create keys of every type and encoding. The names start with `prefix`.
pub(super) fn every_type(prefix: &str) -> String {
    let members: String = (0..1_500).map(|number| format!(" {number} member{number}")).collect();
    let text = "abc".repeat(100);
    let commands = format!(
        r#"SET @string {text}
SET @number 12
SET "@\xff\x00\n" "\xfe\r\n"
SET @expiring value PXAT 4000000000500
PFADD @visitors a b c
HSET @hash a 1 b 2 c 3
HPEXPIREAT @hash 4000000001500 FIELDS 1 b
HSET @large-hash{members}
HPEXPIREAT @large-hash 4000000002500 FIELDS 2 7 1400
RPUSH @list a "\xff" 3
RPUSH @large-list{members}{members}{members}{members}
PEXPIREAT @large-list 4000000003500
SADD @integers 1 2 3
SADD @set a b
PEXPIREAT @set 4000000004500
SADD @large-set{members}
ZADD @sorted 1.5 a -inf b
ZADD @large-sorted{members}
XADD @stream 1-1 field a
XADD @stream 2-1 field b
XADD @stream 3-1 other c
XGROUP CREATE @stream workers 0
XREADGROUP GROUP workers ada COUNT 3 STREAMS @stream >
XACK @stream workers 1-1
XCLAIM @stream workers bob 0 2-1
XDEL @stream 1-1
XGROUP CREATE @empty-stream idle $ MKSTREAM
"#
    );
    commands.replace('@', prefix)
}

fn items(reply: RespReply) -> Vec<RespReply> {
    let RespReply::Array(items) = reply else { panic!("expected an array, found {reply}") };
    items
}

fn bytes(reply: &RespReply) -> &[u8] {
    let RespReply::Bulk(bytes) = reply else { panic!("expected a string, found {reply}") };
    bytes
}

/// Returns an expiry time in seconds, because kvd can round it by a millisecond.
fn seconds(reply: &RespReply) -> i64 {
    let RespReply::Integer(at_ms) = reply else { panic!("expected a time, found {reply}") };
    at_ms.div_euclid(1_000)
}

/// Returns the named values of a reply that alternates between names and values.
fn fields(reply: &[RespReply], names: &[&str]) -> Vec<String> {
    let pairs = reply.chunks(2).filter(|pair| names.iter().any(|name| name.as_bytes() == bytes(&pair[0])));
    pairs.map(|pair| format!("{}={}", pair[0], pair[1])).collect()
}

fn describe_hash(connection: &mut RespConnection, key: &[u8]) -> Vec<String> {
    let pairs = items(connection.command(&[b"HGETALL", key]));
    if pairs.is_empty() {
        return Vec::new();
    }

    let count = (pairs.len() / 2).to_string();
    let mut command = vec![b"HPEXPIRETIME", key, b"FIELDS", count.as_bytes()];
    command.extend(pairs.iter().step_by(2).map(bytes));
    let expiries = items(connection.command(&command));

    let describe = |(pair, expiry): (&[RespReply], _)| format!("{}={} until {}", pair[0], pair[1], seconds(expiry));
    let mut parts: Vec<String> = pairs.chunks(2).zip(&expiries).map(describe).collect();
    parts.sort();
    parts
}

fn describe_stream(connection: &mut RespConnection, key: &[u8]) -> Vec<String> {
    let stream = items(connection.command(&[b"XINFO", &b"STREAM"[..], key, b"FULL", b"COUNT", b"0"]));
    let mut parts = fields(&stream, &["last-generated-id", "max-deleted-entry-id", "entries-added", "entries"]);

    let groups = stream.chunks(2).find(|pair| bytes(&pair[0]) == b"groups").unwrap();
    for group in items(groups[1].clone()) {
        // Each pending entry has its ID, consumer, delivery time and delivery count.
        parts.extend(fields(&items(group), &["name", "last-delivered-id", "entries-read", "pending"]));
    }
    parts
}

fn describe(connection: &mut RespConnection, key: &[u8]) -> String {
    let kind = connection.command(&[b"TYPE", key]).to_string();
    let parts = match &*kind {
        "string" => vec![connection.command(&[b"GET", key]).to_string()],
        "list" => vec![connection.command(&[b"LRANGE", key, b"0", b"-1"]).to_string()],
        "zset" => vec![connection.command(&[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"]).to_string()],
        "set" => {
            let mut members: Vec<_> =
                items(connection.command(&[b"SMEMBERS", key])).iter().map(ToString::to_string).collect();
            members.sort();
            members
        }
        "hash" => describe_hash(connection, key),
        "stream" => describe_stream(connection, key),
        _ => Vec::new(),
    };
    format!("{kind} until {}: {}", seconds(&connection.command(&[b"PEXPIRETIME", key])), parts.join(", "))
}

/// Returns a description of every key but the mirror's state.
fn contents(primaries: &[SocketAddr]) -> BTreeMap<String, String> {
    let mut contents = BTreeMap::new();
    for address in primaries {
        let mut connection = RespConnection::open(*address);
        for database in 0..16 {
            // A cluster has only one database.
            if connection.run_line(&format!("SELECT {database}")) != "OK" && database > 0 {
                break;
            }
            for key in items(connection.command(&["KEYS", "*"])) {
                contents.insert(format!("{database} {key}"), describe(&mut connection, bytes(&key)));
            }
        }
    }
    contents.remove("0 \"__kvd_mirror__\"");
    contents
}

/// Compares two servers, once the short expiry times have passed.
#[track_caller]
pub(super) fn assert_equal(source: SocketAddr, target: SocketAddr) {
    assert_equal_to_all(&[source], target);
}

/// Works like [`assert_equal`], for the primaries of a cluster.
#[track_caller]
pub(super) fn assert_equal_to_all(primaries: &[SocketAddr], target: SocketAddr) {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let is_last_try = Instant::now() >= deadline;
        let expected = contents(primaries);
        let found = contents(&[target]);
        let Some(key) = expected.keys().chain(found.keys()).find(|key| expected.get(*key) != found.get(*key)) else {
            assert!(!expected.is_empty(), "the source is empty");
            return;
        };

        let value_in = |contents: &BTreeMap<String, String>| contents.get(key).cloned().unwrap_or_default();
        assert!(!is_last_try, "{key} differs:\nsource {:.900}\ntarget {:.900}", value_in(&expected), value_in(&found));
    }
}
