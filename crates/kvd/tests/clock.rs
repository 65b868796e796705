//! Tests a server whose system clock is changed or starts out wrong. Absolute expiry times follow the clock, relative
//! TTLs are unaffected, and both survive a restart.

use std::time::{Duration, Instant, SystemTime};

use kvd_testkit::{Faults, RawConnection, RespConnection, Server};
use serde_json::Value;

const HOUR_S: i64 = 3_600;
const YEAR_S: i64 = 365 * 24 * HOUR_S;

fn ask(server: &Server, head: &str, body: &str) -> (u16, Value) {
    let mut connection = RawConnection::open(server.address());
    let headers = format!("Host: localhost\r\nContent-Type: application/x-ndjson\r\nContent-Length: {}", body.len());
    connection.send(format!("{head} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes());
    let response = connection.read_response();
    (response.status, serde_json::from_slice(&response.body).unwrap_or_default())
}

/// Returns the real Unix time in seconds.
fn real_s() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64
}

/// Waits until the server has detected that its clock was moved by `by_s` seconds.
fn wait_until_set(server: &Server, by_s: i64) {
    let started = Instant::now();
    let set_ms = || ask(server, "GET /v1/stats", "").1["clock"]["set_ms"].as_i64().unwrap();
    while set_ms().abs_diff(1_000 * by_s) > 1_000 {
        assert!(started.elapsed() < Duration::from_secs(60), "the server did not detect the clock change");
    }
}

/// Sends a Redis command and returns its integer reply.
fn number(redis: &mut RespConnection, line: &str) -> i64 {
    let reply = redis.run_line(line);
    reply.strip_prefix("(integer) ").and_then(|number| number.parse().ok()).unwrap_or_else(|| panic!("{line}: {reply}"))
}

/// Asserts that each key has approximately the given TTL in seconds.
fn assert_ttls(server: &Server, expected: &[(&str, i64)]) {
    let mut redis = RespConnection::open(server.resp_address());
    for (key, ttl_s) in expected {
        let reply = number(&mut redis, &format!("TTL {key}"));
        assert!((ttl_s - 30..=ttl_s + 1).contains(&reply), "{key} has {reply} s left, and should have {ttl_s}");
    }
}

#[test]
fn correcting_the_clock_after_startup_expires_no_key_early() {
    for (policy, ahead_s) in
        [("always", -8 * HOUR_S), ("interval", -YEAR_S), ("always", 8 * HOUR_S), ("always", YEAR_S)]
    {
        let faults = Faults::build();
        faults.set_clock(ahead_s);
        let mut server = Server::launched(faults.of_clock(&["--fsync", policy]));
        let mut redis = RespConnection::open(server.resp_address());
        assert_eq!(ask(&server, "PUT /v1/keys/hour?ttl=1h", "1").0, 201);
        assert_eq!(redis.run_line(&format!("SET noon 1 EXAT {}", real_s() + 2 * HOUR_S + ahead_s.max(0))), "OK");

        faults.set_clock(0);
        wait_until_set(&server, -ahead_s);
        let until_noon_s = 2 * HOUR_S + ahead_s.max(0);
        assert_ttls(&server, &[("hour", HOUR_S), ("noon", until_noon_s)]);
        assert_eq!(redis.run_line(&format!("SET minute 1 EXAT {}", real_s() + 60)), "OK");
        assert_ttls(&server, &[("minute", 60)]);

        // Once the snapshot is acknowledged, the corrected expiry times must be on disk.
        assert_eq!(ask(&server, "POST /v1/admin/snapshot?wait=true", "").0, 204);
        server.kill();
        server.restart();
        assert_ttls(&server, &[("hour", HOUR_S), ("noon", until_noon_s), ("minute", 60)]);
    }
}

#[test]
fn acknowledged_write_after_a_clock_change_makes_corrected_ttls_durable() {
    let faults = Faults::build();
    faults.set_clock(-8 * HOUR_S);
    let mut server = Server::launched(faults.of_clock(&["--fsync", "always"]));
    assert_eq!(ask(&server, "PUT /v1/keys/hour?ttl=1h", "1").0, 201);

    faults.set_clock(0);
    // One acknowledged write must be enough to persist the corrected expiry times. Kill the server right after that
    // write.
    assert_eq!(ask(&server, "PUT /v1/keys/other", "1").0, 201);

    server.kill();
    server.restart();
    assert_ttls(&server, &[("hour", HOUR_S)]);
}

#[test]
fn starting_with_a_fast_clock_has_no_lasting_effect() {
    let faults = Faults::build();
    faults.set_clock(YEAR_S);
    let mut server = Server::launched(faults.of_clock(&[]));
    assert_eq!(ask(&server, "PUT /v1/keys/a", "1").0, 201);

    assert!(server.stop().success());
    faults.set_clock(0);
    server.restart();

    // The warning appears in the log, in /readyz and in the statistics.
    let warning = "the system clock is 364 days ";
    assert!(server.log().contains(warning), "{}", server.log());
    for (status, reply) in [ask(&server, "GET /readyz", ""), ask(&server, "GET /v1/stats", "")] {
        let text = reply["warning"].as_str().or(reply["clock"]["warning"].as_str());
        assert!(status == 200 && text.is_some_and(|text| text.starts_with(warning)), "{reply}");
    }

    let mut redis = RespConnection::open(server.resp_address());
    assert_eq!(redis.run_line(&format!("SET x 1 EXAT {}", real_s() + 600)), "OK");
    assert_eq!(ask(&server, "PUT /v1/keys/y", "1").0, 201);
    assert_eq!(number(&mut redis, &format!("EXPIREAT y {}", real_s() + 600)), 1);

    let export = r#"{"kvd_export":1}
{"key":"z","value":"1","expires_at_ms":MS}
{"end":true,"items":1}
"#;
    let export = export.replace("MS", &(1_000 * (real_s() + 600)).to_string());
    let (status, imported) = ask(&server, "POST /v1/import", &export);
    assert_eq!((status, &imported["created"]), (200, &Value::from(1)), "{imported}");
    assert_ttls(&server, &[("x", 600), ("y", 600), ("z", 600)]);

    // After another restart, the warning is gone.
    assert!(server.stop().success());
    server.restart();
    assert_ttls(&server, &[("x", 600), ("y", 600), ("z", 600)]);
    assert_eq!(ask(&server, "GET /readyz", "").1["warning"], Value::Null);
}

#[test]
fn absolute_expiry_is_exact_after_a_slow_startup() {
    let mut server = Server::start();
    let mut redis = RespConnection::open(server.resp_address());
    let value = "v".repeat(1_000);
    for batch in 0..50 {
        let pairs: Vec<String> = (0..1_000).flat_map(|key| [format!("{batch}:{key}"), value.clone()]).collect();
        let words: Vec<&str> = ["MSET"].into_iter().chain(pairs.iter().map(String::as_str)).collect();
        assert_eq!(redis.command(&words).to_string(), "OK");
    }

    assert!(server.stop().success());
    server.restart();

    let mut redis = RespConnection::open(server.resp_address());
    assert_eq!(redis.run_line("SET k 1"), "OK");
    let now_ms = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let before = now_ms();
    let at_ms = now_ms() + 60_000;
    assert_eq!(redis.run_line(&format!("GETEX k PXAT {at_ms}")), "\"1\"");

    let ttl_ms = number(&mut redis, "PTTL k");
    let after = now_ms();
    assert!(
        (at_ms - after - 5..=at_ms - before + 5).contains(&ttl_ms),
        "the TTL is {ttl_ms} ms, expected about \
         60,000"
    );
    assert_eq!(number(&mut redis, "PEXPIRETIME k"), at_ms);
}

#[test]
fn ttls_are_exact_while_no_expiry_is_near() {
    const TTL_MS: i64 = 3_600_000;
    /// A response may ignore one step of the store's time, and both sides round to milliseconds.
    const TOLERANCE_MS: i64 = 6;
    let server = Server::start_with(&["--in-memory", "--set", "expiry.default_ttl=1h"]);
    let mut redis = RespConnection::open(server.resp_address());
    let mut rest = RawConnection::open(server.address());
    redis.run_line("HSET k f v");

    for (write, read) in [
        ("SET a v PX 3600000", "PTTL a"),
        ("SET b v PX 3600000", "GET /v1/keys/b"),
        ("SET new v KEEPTTL", "PTTL new"),
        ("HPEXPIRE k 3600000 FIELDS 1 f", "HPTTL k FIELDS 1 f"),
    ] {
        let before_write = Instant::now();
        redis.run_line(write);
        let after_write = Instant::now();

        while after_write.elapsed() < Duration::from_millis(150) {
            let passed_ms_min = after_write.elapsed().as_millis() as i64;
            let reply = if read.starts_with("GET") {
                rest.send(format!("{read} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes());
                rest.read_response().header("kvd-ttl").unwrap().to_owned()
            } else {
                redis.run_line(read)
            };
            let passed_ms_max = before_write.elapsed().as_millis() as i64;

            let passed_ms = TTL_MS - reply.trim_matches(|c: char| !c.is_ascii_digit()).parse::<i64>().unwrap();
            let expected = passed_ms_min - TOLERANCE_MS..=passed_ms_max + TOLERANCE_MS;
            assert!(expected.contains(&passed_ms), "{read}: {passed_ms} ms have passed, expected {expected:?}");
        }
    }
}

#[test]
fn a_stream_id_does_not_precede_an_earlier_reply_to_time() {
    const SCRIPT: &str = "local start = os.clock() while os.clock() < start + ARGV[1] do end \
        return {redis.call('time'), redis.call('xadd', KEYS[1], '*', 'f', 'v')}";
    let server = Server::start_with(&["--in-memory"]);
    let mut redis = RespConnection::open(server.resp_address());

    for round in 0..200 {
        let key = format!("stream{round}");
        let replies = match round % 4 {
            0 => redis.run_line("TIME") + &redis.run_line(&format!("XADD {key} * f v")),
            1 => {
                let queued = ["MULTI", "TIME", &format!("XADD {key} * f v")].map(|line| redis.run_line(line));
                assert_eq!(queued, ["OK", "QUEUED", "QUEUED"]);
                redis.run_line("EXEC")
            }
            2 => redis.command(&["EVAL", SCRIPT, "1", &key, "0"]).to_string(),
            _ => redis.command(&["EVAL", SCRIPT, "1", &key, "0.002"]).to_string(),
        };

        let numbers = Vec::from_iter(replies.split(|c: char| !c.is_ascii_digit()).flat_map(str::parse::<u64>));
        let [seconds, microseconds, id_ms, 0] = numbers[..] else { panic!("{replies}") };
        assert!(id_ms >= 1_000 * seconds + microseconds / 1_000, "round {round}: {replies}");
    }
}
