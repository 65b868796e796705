//! Tests that `/metrics` reports the values of `/v1/stats` in valid Prometheus text format, with a type and a help text
//! for each metric. `promtool check metrics` performs similar checks.

use std::collections::BTreeMap;

use kvd_testkit::{RawResponse, Server};

use crate::rest::support::{ask, code, json};

/// Returns the samples by name and labels. Asserts that HELP and TYPE appear once before the samples of each metric,
/// and that no sample is repeated.
pub(crate) fn samples(response: &RawResponse) -> BTreeMap<String, f64> {
    assert_eq!(response.header("content-type"), Some("text/plain; version=0.0.4; charset=utf-8"));
    let mut samples = BTreeMap::new();
    let mut families = Vec::new();
    let mut lines = response.text().strip_suffix('\n').expect("the last line ends with a newline").lines();
    let mut line = lines.next();

    while let Some(help) = line {
        let (name, help) = help.strip_prefix("# HELP ").and_then(|help| help.split_once(' ')).expect(help);
        assert!(help.ends_with('.') && !families.contains(&name), "{name} {help}");
        families.push(name);

        let kind = lines.next().and_then(|kind| kind.strip_prefix("# TYPE ")?.strip_prefix(name)).expect(name);
        let (expected, suffixes) = match name {
            _ if name.ends_with("_total") => (" counter", &[""][..]),
            _ if name.ends_with("_duration_seconds") => (" histogram", &["_bucket", "_sum", "_count"][..]),
            _ => (" gauge", &[""][..]),
        };
        assert_eq!(kind, expected, "{name}");

        line = lines.next();
        while let Some(sample) = line.filter(|line| !line.starts_with('#')) {
            let (series, value) = sample.rsplit_once(' ').expect(sample);
            let suffix = series.split('{').next().and_then(|base_name| base_name.strip_prefix(name));
            assert!(suffix.is_some_and(|suffix| suffixes.contains(&suffix)), "{series} in {name}");
            assert!(samples.insert(series.to_owned(), value.parse().expect(sample)).is_none(), "{series} twice");
            line = lines.next();
        }
    }
    samples
}

#[test]
fn metrics_match_the_stats() {
    let server = Server::start_with(&["--max-memory", "64MiB"]);
    let ask = |head: &str, body: &[u8]| ask(server.address(), head, body);
    ask("PUT /v1/keys/a?ttl=1h", b"12345");
    ask("GET /v1/keys/a", b"");
    ask("GET /v1/keys/b", b"");
    ask("DELETE /v1/keys/b", b"");

    let stats = json(&ask("GET /v1/stats", b""));
    let samples = samples(&ask("GET /metrics", b""));
    for (series, pointer, value) in [
        ("kvd_keys", "/keys", 1.0),
        ("kvd_expiring_keys", "/expires", 1.0),
        ("kvd_value_bytes", "/value_bytes", 5.0),
        ("kvd_operations_total{op=\"get\"}", "/ops/get", 2.0),
        ("kvd_operations_total{op=\"set\"}", "/ops/set", 1.0),
        ("kvd_operations_total{op=\"delete\"}", "/ops/delete", 1.0),
        ("kvd_get_hits_total", "/hits", 1.0),
        ("kvd_get_misses_total", "/misses", 1.0),
        ("kvd_delete_misses_total", "/delete_misses", 1.0),
        ("kvd_memory_limit_bytes", "/memory/limit", 67_108_864.0),
        ("kvd_revision", "/revision", 1.0),
    ] {
        assert_eq!((samples[series], stats.pointer(pointer).unwrap().as_f64()), (value, Some(value)), "{series}");
    }

    assert_eq!(
        samples[concat!("kvd_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\",policy=\"interval\"}")],
        1.0
    );

    assert_eq!(ask("HEAD /metrics", b"").status, 200);
    assert_eq!(code(&ask("GET /metrics?a=b", b"")), "bad-query");
}

#[test]
fn metrics_of_disabled_features_are_omitted() {
    let server = Server::start_with(&["--in-memory"]);
    let samples = samples(&ask(server.address(), "GET /metrics", b""));
    for absent in
        ["kvd_memory_limit_bytes", "kvd_durable_revision", "kvd_snapshot_revision", "kvd_fsync_duration_seconds_count"]
    {
        assert!(!samples.contains_key(absent), "{absent}");
    }
    assert_eq!(samples["kvd_disk_failed"], 0.0);
}
