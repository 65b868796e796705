//! Tests which requests the slow log catches, and what it keeps of them.

use kvd_testkit::{RawConnection, RespReply, Server};
use serde_json::json;

use super::{ENDLESS, LOG_ALL, get, keys, logged, pipeline, resp};
use crate::rest::support::{ask, code};

#[test]
fn script_that_times_out_is_logged_among_many_requests() {
    let server = Server::start_with(&["--set", "script.time_max=1s", "--set", "slow_log.entries_max=10000"]);
    let mut connection = resp(&server);
    let mut commands = vec![&["SET", "a", "1"][..]; 201];
    commands[100] = &["EVAL", ENDLESS, "1", "lock", "argument"];
    assert!(pipeline(&mut connection, &commands)[100].starts_with("(error)"));

    let [entry] = &logged(&server, "resp", "eval")[..] else { panic!("{}", get(&server, "/v1/slow")) };
    let duration_us = entry["duration_us"].as_u64().unwrap();
    assert!(duration_us >= 1_000_000 && entry["client"].as_str().unwrap().starts_with("127.0.0.1:"), "{entry}");
    assert_eq!((keys(entry), &entry["keys_omitted"]), (vec!["lock"], &json!(0)));
    let is_shorter = |set: &serde_json::Value| set["duration_us"].as_u64().unwrap() < duration_us;
    assert!(logged(&server, "resp", "set").iter().all(is_shorter), "the script's time counts only for the script");

    let id = &entry["id"];
    let time_s = entry["time_ms"].as_u64().unwrap() / 1_000;
    let expected =
        format!(r#"[(integer) {id}, (integer) {time_s}, (integer) {duration_us}, ["EVAL", "lock"], "127.0.0.1:"#);
    assert!(connection.run_line("SLOWLOG GET -1").contains(&expected));
    let spike = format!("[(integer) {time_s}, (integer) {}]", duration_us / 1_000);
    assert!(connection.run_line("LATENCY HISTORY command").contains(&spike));
    assert!(connection.run_line("LATENCY LATEST").ends_with(&format!("(integer) {}]]", duration_us / 1_000)));
    assert!(connection.run_line("LATENCY DOCTOR").contains(&format!("the longest was {} ms", duration_us / 1_000)));

    connection.run_line("CONFIG SET slowlog-log-slower-than -1");
    for (line, reply) in [
        ("LATENCY RESET other", "(integer) 0"),
        ("LATENCY HISTORY other", "[]"),
        ("LATENCY RESET", "(integer) 1"),
        ("LATENCY LATEST", "[]"),
        ("SLOWLOG RESET", "OK"),
        ("SLOWLOG LEN", "(integer) 0"),
    ] {
        assert_eq!(connection.run_line(line), reply, "{line}");
    }
    assert_eq!(get(&server, "/v1/slow"), json!({"threshold_us": null, "entries": []}));
}

#[test]
fn every_path_logs_its_keys_and_no_other_argument() {
    let server = Server::start_with(&LOG_ALL);
    let mut connection = resp(&server);

    pipeline(&mut connection, &[&["GET", "fast"][..]; 100]);
    for line in [
        "AUTH hidden",
        "HELLO 2 AUTH default hidden",
        "hidden hidden",
        "SET hidden",
        "ECHO hidden",
        "PUBLISH hidden hidden",
        "CONFIG SET requirepass hidden",
        "SCRIPT LOAD hidden",
        "EVAL hidden 2 hidden",
        "MSET a hidden b hidden",
        "MSET a b hidden",
        "MULTI",
        "SELECT 3",
        "SET queued hidden",
        "EXEC",
    ] {
        connection.run_line(line);
    }

    for (head, body) in [
        ("PUT /v1/keys/plain", "hidden"),
        ("GET /v1/keys/plain", ""),
        ("PUT /v1/keys/other?db=2", "hidden"),
        ("POST /v1/mset", r#"{"items":[{"key":"a","value":"hidden"},{"key":"b","value":"hidden"}]}"#),
        ("GET /hidden?token=hidden", ""),
    ] {
        ask(server.address(), head, body.as_bytes());
    }

    assert!(!get(&server, "/v1/slow?limit=10000").to_string().contains("hidden"));
    let through_resp = connection.run_line("SLOWLOG GET -1");
    assert!(
        !through_resp.contains("hidden") && through_resp.contains(r#"["HTTP", "mset", "a", "b"]"#),
        "{through_resp}"
    );

    for (protocol, operation, expected) in [
        ("resp", "get", vec!["0: fast"; 100]),
        ("resp", "mset", vec!["0: a b", "0: "]),
        ("resp", "set", vec!["3: queued"]),
        ("resp", "unknown", vec!["0: "; 2]),
        ("http", "put", vec!["0: plain", "2: other"]),
        ("http", "get", vec!["0: plain"]),
        ("http", "unknown", vec!["0: "]),
    ] {
        let entries = logged(&server, protocol, operation);
        let found = Vec::from_iter(entries.iter().map(|entry| format!("{}: {}", entry["db"], keys(entry).join(" "))));
        assert_eq!(found, expected, "{protocol} {operation}");
    }
}

#[test]
fn entries_are_bounded_in_number_and_size() {
    let server = Server::start_with(&LOG_ALL);
    let mut connection = resp(&server);
    let long = "k".repeat(900);
    let arguments = [&b"MGET"[..], b"\xff"].into_iter().chain([long.as_bytes(); 99]);
    connection.command(&Vec::from_iter(arguments));

    let entry = &logged(&server, "resp", "mget")[0];
    assert_eq!(entry["keys"][0], json!({"key_b64": "/w=="}));
    assert_eq!(
        (&entry["keys"][7], &entry["keys_omitted"]),
        (&json!({"key": long[..256], "truncated": true}), &json!(92))
    );
    assert!(connection.run_line("SLOWLOG GET -1").contains(r#"k...", "... (92 more keys)"]"#));

    assert_eq!(connection.run_line("CONFIG SET slowlog-max-len 3"), "OK");
    pipeline(&mut connection, &[&["PING"][..]; 10]);
    assert_eq!(connection.run_line("SLOWLOG LEN"), "(integer) 3");
    assert!(matches!(connection.command(&["SLOWLOG", "GET", "2"]), RespReply::Array(entries) if entries.len() == 2));
    assert_eq!(get(&server, "/v1/slow?limit=1")["entries"].as_array().unwrap().len(), 1);

    assert_eq!(ask(server.address(), "DELETE /v1/slow", b"").status, 204);
    assert_eq!(get(&server, "/v1/slow")["entries"].as_array().unwrap().len(), 1, "only the DELETE itself is left");
}

#[test]
fn a_pipeline_that_waits_for_one_commit_does_not_fill_the_log() {
    let server = Server::start_with(&["--fsync", "always", "--set", "slow_log.threshold=2us"]);
    let mut connection = resp(&server);
    pipeline(&mut connection, &[&["SET", "a", "1"][..], &["INCR", "b"]].repeat(16));
    for operation in ["set", "incr"] {
        // Each lap of up to 16 requests can be slow by itself, and the pipeline can arrive in parts.
        assert!((1..=4).contains(&logged(&server, "resp", operation).len()), "{}", get(&server, "/v1/slow"));
    }
}

#[test]
fn waiting_for_the_client_is_not_slow() {
    let server = Server::start_with(&LOG_ALL);
    let mut upload = RawConnection::open(server.address());
    upload.send(b"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n1");

    assert_eq!(resp(&server).run_line("WAIT 1 2000"), "(integer) 0");
    upload.send(b"2");
    assert_eq!(upload.read_response().status, 201);

    for (protocol, operation) in [("resp", "wait"), ("http", "put")] {
        let entry = &logged(&server, protocol, operation)[0];
        assert!(entry["duration_us"].as_u64().unwrap() < 1_900_000, "{entry}");
    }
}

#[test]
fn settings_and_queries_are_validated() {
    let server = Server::start();
    let mut connection = resp(&server);
    let defaults = r#"["slowlog-log-slower-than", "10000", "slowlog-max-len", "128"]"#;

    for setting in
        ["slowlog-log-slower-than -2", "slowlog-log-slower-than 1ms", "slowlog-max-len 10001", "slowlog-max-len -1"]
    {
        assert!(connection.run_line(&format!("CONFIG SET {setting}")).contains("expected a number"), "{setting}");
    }
    assert_eq!(connection.run_line("CONFIG GET slowlog*"), defaults);

    connection.run_line("CONFIG SET slowlog-log-slower-than 5 slowlog-max-len 7");
    assert_eq!(
        connection.run_line("CONFIG GET slowlog*"),
        r#"["slowlog-log-slower-than", "5", "slowlog-max-len", "7"]"#
    );

    connection.run_line("CONFIG SET slowlog-log-slower-than default slowlog-max-len default");
    assert_eq!(connection.run_line("CONFIG GET slowlog*"), defaults);

    for target in ["slow?limit=0", "slow?limit=10001", "popular?limit=x", "samples?since=-1", "samples?limit=1"] {
        assert_eq!(code(&ask(server.address(), &format!("GET /v1/{target}"), b"")), "bad-query", "{target}");
    }
}
