//! Tests request counts, histograms, samples and hot keys on a standalone server.

use kvd_testkit::{Nodes, Server};

use super::{eventually, get, info, keys, metrics, pipeline, resp, series};
use crate::rest::support::{Session, ask};

#[test]
fn every_request_is_counted_and_reaches_its_histogram() {
    let server = Server::start();
    let mut connection = resp(&server);
    let mut http = Session::open(server.address());

    for _ in 0..20 {
        pipeline(&mut connection, &[&["GET", "a"][..]; 50]);
        pipeline(&mut connection, &[&["SET", "a", "1"], &["GET", "a"], &["DEL", "b"], &["CLIENT", "ID"], &["NOSUCH"]]);
        for head in ["GET /v1/keys/a", "GET /v1/keys/missing", "GET /v1/keys/a?db=1", "GET /v1/keys/a?x=1"] {
            http.ask(head, b"");
        }
        http.ask("PUT /v1/keys/c", b"1");
    }

    let expected = [
        ("resp", "get", 1_020.0),
        ("resp", "set", 20.0),
        ("resp", "del", 20.0),
        ("resp", "client|id", 20.0),
        ("resp", "unknown", 20.0),
        ("http", "get", 80.0),
        ("http", "put", 20.0),
    ];
    let found = metrics(&server);
    for (protocol, operation, count) in expected {
        assert_eq!(found[&series("kvd_requests_total", protocol, operation)], count, "{protocol} {operation}");
    }
    for protocol in ["resp", "http"] {
        assert_eq!(found[&format!("kvd_request_errors_total{{protocol=\"{protocol}\"}}")], 20.0);
    }

    for (protocol, operation, count) in expected {
        let histogram = |part: &str| series(&format!("kvd_request_duration_seconds_{part}"), protocol, operation);
        let found = eventually(&server, || Some(metrics(&server)).filter(|found| found[&histogram("count")] == count));
        let bucket = |bound: &str| found[&histogram("bucket").replace('}', &format!(",le=\"{bound}\"}}"))];
        assert!(found[&histogram("sum")] > 0.0, "{protocol} {operation}");
        assert_eq!((bucket("67.108864"), bucket("+Inf")), (count, count));
    }
}

#[test]
fn fsyncs_and_snapshots_are_timed() {
    let server = Server::start_with(&["--fsync", "always"]);
    let before = metrics(&server);

    for _ in 0..5 {
        ask(server.address(), "PUT /v1/keys/a", b"1");
    }
    assert!(metrics(&server)["kvd_fsync_duration_seconds_count"] >= before["kvd_fsync_duration_seconds_count"] + 5.0);

    assert_eq!(ask(server.address(), "POST /v1/admin/snapshot?wait=true", b"").status, 204);
    let after = metrics(&server);
    assert_eq!(after["kvd_snapshot_duration_seconds_count"], before["kvd_snapshot_duration_seconds_count"] + 1.0);
    assert!(after["kvd_snapshot_duration_seconds_sum"] > 0.0);
    assert!(!after.contains_key("kvd_raft_commit_duration_seconds_count"));
}

#[test]
fn ten_requests_show_in_the_samples_and_hot_keys() {
    let server = Server::start();
    let mut http = Session::open(server.address());
    http.ask("PUT /v1/keys/hot", b"1");
    for key in ["hot"; 6].into_iter().chain(["warm", "warm", "cold"]) {
        http.ask(&format!("GET /v1/keys/{key}"), b"");
    }

    let popular = get(&server, "/v1/popular");
    assert_eq!(keys(&popular), ["hot", "warm", "cold"]);
    let rate = |at: usize| popular["keys"][at]["requests_per_second"].as_f64().unwrap();
    assert_eq!((rate(0) / rate(2)).round(), 7.0);
    assert_eq!(keys(&get(&server, "/v1/popular?limit=1")), ["hot"]);

    // The sample that is being taken right now may have read only some of the counters.
    let read_samples = || get(&server, "/v1/samples")["samples"].as_array().unwrap().clone();
    let before = read_samples().len();
    let samples = eventually(&server, || Some(read_samples()).filter(|samples| samples.len() >= before + 2));
    let sum = |field: &str| samples.iter().map(|sample| sample[field].as_u64().unwrap()).sum::<u64>();
    assert_eq!(["gets", "hits", "misses", "sets", "deletes", "errors"].map(sum), [9, 6, 3, 1, 0, 0]);
    assert!(sum("requests") >= 10 && samples.iter().any(|sample| sample["p50_us"].as_u64() > Some(0)));
    let [.., earlier, last] = &samples[..] else { unreachable!() };
    assert!(last["keys"] == 1 && last["memory_bytes"].as_u64() > Some(0) && last["connections"].as_u64() > Some(0));
    assert_eq!(&get(&server, &format!("/v1/samples?since={}", earlier["time_ms"]))["samples"][0], last);
}

#[test]
fn hot_key_stands_out_under_load() {
    let server = Server::start();
    let mut connection = resp(&server);

    for round in 0..100 {
        let names =
            Vec::from_iter((0..500).map(|at| if at % 2 == 0 { "hot".to_owned() } else { format!("{round}-{at}") }));
        let commands = Vec::from_iter(names.iter().map(|name| ["GET", name]));
        pipeline(&mut connection, &Vec::from_iter(commands.iter().map(|command| &command[..])));
    }

    assert_eq!(keys(&get(&server, "/v1/popular"))[0], "hot");
}

#[test]
fn info_counts_snapshots_and_tracked_prefixes() {
    let server = Server::start();
    let mut connections = [resp(&server), resp(&server)];
    for (connection, prefixes) in connections.iter_mut().zip(["PREFIX a PREFIX b", "PREFIX b PREFIX c"]) {
        assert_eq!(connection.run_line(&format!("CLIENT TRACKING ON BCAST {prefixes}")), "OK");
    }

    let connection = &mut resp(&server);
    assert_eq!(info(connection, "persistence")["rdb_saves"], "0");
    connection.run_line("SET key 1");
    assert_eq!(connection.run_line("SAVE"), "OK");

    let all = info(connection, "all");
    let fields = ["rdb_saves", "tracking_total_prefixes", "tls_server_cert_expires_in_seconds"];
    assert_eq!(fields.map(|name| &all[name]), ["1", "3", "0"]);
}

#[test]
fn resetstat_resets_the_count_of_snapshots() {
    for server in [&Server::start(), &Nodes::start(2, 1)[0]] {
        let connection = &mut resp(server);
        for _ in 0..2 {
            connection.run_line("SET key 1");
            assert_eq!(connection.run_line("SAVE"), "OK");
            assert_ne!(info(connection, "persistence")["rdb_saves"], "0");

            assert_eq!(connection.run_line("CONFIG RESETSTAT"), "OK");
            assert_eq!(info(connection, "persistence")["rdb_saves"], "0");
        }
        assert!(metrics(server)["kvd_snapshot_duration_seconds_count"] >= 2.0);
    }
}

#[test]
fn info_counts_the_memory_of_clients() {
    for server in [&Server::start(), &Nodes::start(2, 1)[0]] {
        let wait_for_bytes = |range: std::ops::Range<u64>| {
            let read = || info(&mut resp(server), "memory")["mem_clients_normal"].parse().unwrap();
            eventually(server, || range.contains(&read()).then_some(()));
        };

        let mut queuing = resp(server);
        queuing.run_line("MULTI");
        queuing.command(&["SET", "key", &"x".repeat(30_000)]);
        wait_for_bytes(30_000..100_000);
        drop(queuing);
        wait_for_bytes(0..1);

        // The subscribers do not read, and share the 24 MB of messages. Their sockets take a part of them.
        let mut subscribers = [resp(server), resp(server), resp(server)];
        for subscriber in &mut subscribers {
            subscriber.run_line("SUBSCRIBE channel");
        }
        let mut publisher = resp(server);
        for _ in 0..240 {
            publisher.command(&["PUBLISH", "channel", &"x".repeat(100_000)]);
        }
        wait_for_bytes(10_000_000..26_000_000);
        drop(subscribers);
        wait_for_bytes(0..1);
    }
}

#[test]
fn resetstat_resets_only_what_redis_clients_see() {
    let server = Server::start();
    let mut connection = resp(&server);
    connection.command(&["SET", "large", &"x".repeat(500_000)]);
    let used: u64 = info(&mut connection, "memory")["used_memory"].parse().unwrap();

    for line in ["DEL large", "SET a x", "GET a", "GET a", "INCR a", "EXEC", "EVALSHA 0 0", "MULTI", "INCR a", "EXEC"] {
        connection.run_line(line);
    }
    connection.command(&["EVAL", "redis.pcall('incr', 'a') return redis.error_reply('OWN_CODE error')", "0"]);

    let all = info(&mut connection, "all");
    assert!(all["cmdstat_get"].starts_with("calls=2,usec=") && all["latency_percentiles_usec_get"].starts_with("p50="));
    let errors =
        ["errorstat_ERR", "errorstat_NOSCRIPT", "errorstat_OWN_CODE", "total_error_replies"].map(|name| &all[name]);
    assert_eq!(errors, ["count=3", "count=1", "count=1", "5"]);
    assert!(all["used_memory_peak"].parse::<u64>().unwrap() >= used);
    assert!(!info(&mut connection, "default").contains_key("cmdstat_get"));

    let histogram = connection.run_line("LATENCY HISTOGRAM GET nosuch");
    assert!(histogram.starts_with(r#"["get", ["calls", (integer) 2, "histogram_usec", ["#), "{histogram}");
    assert!(histogram.ends_with("(integer) 2]]]"), "{histogram}");

    for name in ["latency", "LATENCY|histogram"] {
        assert!(
            connection.run_line(&format!("LATENCY HISTOGRAM {name}")).starts_with(r#"["latency|histogram", "#),
            "{name}"
        );
    }

    let before = metrics(&server);
    assert_eq!(connection.run_line("CONFIG RESETSTAT"), "OK");
    connection.run_line("GET a");
    let all = info(&mut connection, "all");
    assert!(
        all["cmdstat_get"].starts_with("calls=1,")
            && !all.contains_key("cmdstat_set")
            && !all.contains_key("errorstat_ERR")
    );
    assert_eq!(
        ["keyspace_hits", "total_commands_processed", "total_error_replies"].map(|name| &all[name]),
        ["1", "2", "0"]
    );
    let after = metrics(&server);
    for name in ["kvd_get_hits_total".to_owned(), series("kvd_requests_total", "resp", "get")] {
        assert_eq!(after[&name], before[&name] + 1.0, "{name}");
    }
}
