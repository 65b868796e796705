//! Tests the memory limit over RESP: a write either fails atomically with Redis's OOM error or evicts other keys.

use kvd_testkit::{RespConnection, RespReply, Server, resp_request};

const LIMIT: &str = "16MiB";

/// Sets up to `count` values of 1 MiB and returns the first reply that is not OK.
fn fill(connection: &mut RespConnection, count: usize) -> Option<String> {
    let value = "v".repeat(1 << 20);
    (0..count)
        .map(|n| connection.command(&["SET", &format!("key:{n}"), &value]).to_string())
        .find(|reply| reply != "OK")
}

#[test]
fn full_server_rejects_writes_and_accepts_deletes() {
    let server = Server::start_with(&["--max-memory", LIMIT, "--in-memory"]);
    let mut connection = RespConnection::open(server.resp_address());
    let full = "(error) OOM command not allowed when used memory > 'maxmemory'.";
    assert_eq!(fill(&mut connection, 100).as_deref(), Some(full));

    let value = "v".repeat(1 << 20);
    assert_eq!(connection.command(&["MSET", "small", "1", "large", &value]).to_string(), full);

    connection.run_line("MULTI");
    connection.run_line("SET small 1");
    connection.command(&["SET", "large", &value]);
    assert_eq!(connection.run_line("EXEC"), full);
    assert_eq!(connection.run_line("EXISTS small large"), "(integer) 0");

    assert_eq!(connection.run_line("DEL key:0 key:1"), "(integer) 2");
    assert_eq!(
        connection.run_line("CONFIG GET maxmemory*"),
        r#"["maxmemory", "16777216", "maxmemory-policy", "noeviction"]"#
    );

    // Deleted values are freed only after their readers have finished, so retry until then.
    while connection.command(&["SET", "large", &value]).to_string() != "OK" {
        std::thread::yield_now();
    }
}

/// A value must not be counted both as request input and as stored data.
#[test]
fn value_above_half_the_limit_is_accepted() {
    let server = Server::start_with(&["--max-memory", LIMIT, "--in-memory"]);
    let mut connection = RespConnection::open(server.resp_address());
    assert_eq!(connection.command(&["SET", "large", &"v".repeat(10 << 20)]).to_string(), "OK");
    assert_eq!(connection.run_line("EXPIRE large 100"), "(integer) 1");
}

/// Extracts the largest size that would fit, in bytes, from an OOM error.
fn size_that_fits(refusal: &RespReply) -> usize {
    let RespReply::Error(text) = refusal else { panic!("expected an error, found {refusal}") };
    assert!(text.starts_with("OOM "), "{text}");
    let (_, rest) = text.split_once("at most ").unwrap();
    rest.split(' ').next().unwrap().parse().unwrap()
}

#[test]
fn error_for_an_oversized_value_reports_the_size_that_fits() {
    for policy in ["reject", "evict"] {
        let policy = format!("memory.policy={policy}");
        for storage in [&["--in-memory"][..], &[]] {
            let args = [&["--max-memory", LIMIT, "--set", &policy], storage].concat();
            let server = Server::start_with(&args);
            let mut connection = RespConnection::open(server.resp_address());
            assert_eq!(connection.run_line("SET small 1"), "OK");
            let set = |bytes: usize| resp_request(&[b"SET".to_vec(), b"large".to_vec(), vec![b'v'; bytes]]);

            // The commands before and after the oversized SET still get their replies in order.
            connection
                .send(&[resp_request(&["GET", "small"]), set(40 << 20), resp_request(&["GET", "small"])].concat());
            assert_eq!(connection.read().to_string(), "\"1\"");
            let first = size_that_fits(&connection.read());
            assert_eq!(connection.read().to_string(), "\"1\"");

            connection.send(&set(first + 1));
            let bytes_max = size_that_fits(&connection.read());
            assert_eq!(bytes_max, first);

            // The first value, which is retained for watches, must not cause the second to be rejected.
            for _ in 0..2 {
                connection.send(&set(bytes_max));
                assert_eq!(connection.read().to_string(), "OK", "{args:?}");
                assert_eq!(connection.run_line("DEL large"), "(integer) 1");
            }

            connection.send(&set(bytes_max));
            assert_eq!(connection.read().to_string(), "OK", "{args:?}");
            assert_eq!(connection.run_line("STRLEN large"), format!("(integer) {bytes_max}"));

            // Inside MULTI, an oversized value aborts the transaction like any other queueing error.
            assert_eq!(connection.run_line("MULTI"), "OK");
            connection.send(&set(40 << 20));
            size_that_fits(&connection.read());
            assert!(connection.run_line("EXEC").contains("EXECABORT"));
            if policy.ends_with("reject") {
                // A value that grows too large is detected only when the command executes.
                let grown =
                    connection.command(&[b"APPEND".to_vec(), b"large".to_vec(), vec![b'v'; 12 << 20]]).to_string();
                assert!(grown.starts_with("(error) OOM this write needs "), "{grown}");
                assert_eq!(connection.run_line("DEL small large"), "(integer) 2");
            }
        }
    }
}

#[test]
fn eviction_makes_every_write_succeed() {
    let server = Server::start_with(&["--max-memory", LIMIT, "--in-memory", "--set", "memory.policy=evict"]);
    let mut connection = RespConnection::open(server.resp_address());
    assert_eq!(fill(&mut connection, 100), None);
    let info = connection.run_line("INFO");
    assert!(!info.contains("evicted_keys:0") && info.contains("maxmemory_policy:allkeys-lfu"), "{info}");
}
