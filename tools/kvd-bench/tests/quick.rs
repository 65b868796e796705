//! Smoke tests that check that each benchmark runs and produces raw data and a report. They make no assertions about
//! speed.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;

use assert_cmd::Command;
use serde_json::Value;

fn bench() -> Command {
    Command::new(env!("CARGO_BIN_EXE_kvd-bench"))
}

#[test]
fn quick_engine_run_covers_all_scenarios_and_preserves_other_text() {
    let directory = tempfile::tempdir().unwrap();
    let [raw, report] = ["raw", "benchmarks.md"].map(|name| directory.path().join(name));
    fs::write(&report, "# Benchmarks\n\nBy hand.\n").unwrap();
    bench().args(["engine", "--quick", "--raw-dir"]).arg(&raw).arg("--report").arg(&report).assert().success();

    let results: Value = serde_json::from_slice(&fs::read(raw.join("engine.json")).unwrap()).unwrap();
    let count = |name: &str| results[name].as_array().unwrap().len();
    // Count the expected measurements: gets on six maps plus kvd's batched gets, at two thread counts; chained gets on
    // six maps; and three write percentages on five maps plus kvd's pipelines, at two thread counts.
    let spread = (6 + 1) * 2 + 6 + (3 * 5 + 1) * 2;
    // Add the hot-key workload on five maps at two thread counts, and three ways to set 16 keys.
    assert_eq!(count("cells"), 2 * spread + 5 * 2 + 3);
    assert_eq!([count("growth"), count("noise"), count("memory"), count("left_out")], [5, 1, 5, 0]);
    for cell in results["cells"].as_array().unwrap() {
        let ns = cell["ns"].as_array().unwrap();
        assert_eq!(ns.len(), 2, "{cell}");
        assert!(ns.iter().all(|ns| ns.as_f64().unwrap() > 0.0), "{cell}");
    }
    let text = fs::read_to_string(&report).unwrap();
    assert!(text.starts_with("# Benchmarks\n\nBy hand.\n"), "{text}");
    for section in ["Gets, 1 thread", "Gets and sets, 2 threads", "Atomic sets, 1 thread", "More threads", "Memory"] {
        assert!(text.contains(&format!("\n### {section}\n")), "{section}: {text}");
    }

    // Regenerating the report from the raw data must not change it.
    fs::write(&report, &text).unwrap();
    bench().args(["report", "--raw-dir"]).arg(&raw).arg("--report").arg(&report).assert().success();
    assert_eq!(fs::read_to_string(&report).unwrap(), text);
}

#[test]
fn allocator_benchmark_writes_its_section() {
    let directory = tempfile::tempdir().unwrap();
    let report = directory.path().join("benchmarks.md");
    let assert = bench()
        .args(["allocators", "--binary", env!("CARGO_BIN_EXE_kvd-bench"), "--keys", "1k", "--rounds", "1"])
        .args(["--seconds-per-cell", "0.001", "--sides", "kvd,shards,floor", "--raw-dir"])
        .arg(directory.path())
        .arg("--report")
        .arg(&report)
        .assert();
    assert.success();
    let text = fs::read_to_string(&report).unwrap();
    assert!(text.contains("\n### Allocators\n"), "{text}");
    assert!(text.contains("| kvd | 1 k |") && text.contains("| shards | 1 k |"), "{text}");
}

#[test]
fn durability_benchmark_runs_against_kvd() {
    let directory = tempfile::tempdir().unwrap();
    let report = directory.path().join("benchmarks.md");
    fs::write(&report, "# Benchmarks\n\nBy hand.\n").unwrap();
    // The test build puts kvd in the same directory as kvd-bench.
    let programs = Path::new(env!("CARGO_BIN_EXE_kvd-bench")).parent().unwrap();
    let assert = bench()
        .args([
            "durable",
            "--without-redis",
            "--keys",
            "20k",
            "--seconds",
            "0.05",
            "--rounds",
            "2",
            "--key-rounds",
            "1",
        ])
        .arg("--bin-dir")
        .arg(programs)
        .arg("--dir")
        .arg(directory.path())
        .arg("--raw-dir")
        .arg(directory.path())
        .arg("--report")
        .arg(&report)
        .assert();
    assert.success();

    let results: Value = serde_json::from_slice(&fs::read(directory.path().join("durable.json")).unwrap()).unwrap();
    let writes = results["writes"].as_array().unwrap();
    // Two protocols, two rounds and four write configurations.
    assert_eq!(writes.len(), 2 * 2 * 4, "{writes:?}");
    assert!(writes.iter().all(|run| run["writes_per_second"].as_f64().unwrap() > 0.0), "{writes:?}");
    let many = &results["many_keys"][0];
    for part in ["gets_before", "gets_during"] {
        let snapshots = many["snapshots"].as_array().unwrap();
        assert!(snapshots.iter().all(|made| made[part]["count"].as_u64().unwrap() > 0), "{many}");
    }
    // Each file holds 20,000 16-byte keys with 64-byte values.
    for bytes in ["journal_bytes", "snapshot_bytes"] {
        assert!(many[bytes].as_u64().unwrap() >= 20_000 * 80, "{many}");
    }
    assert!(many["total_bytes"].as_u64().unwrap() >= many["snapshot_bytes"].as_u64().unwrap(), "{many}");
    let text = fs::read_to_string(&report).unwrap();
    assert!(text.starts_with("# Benchmarks\n\nBy hand.\n\n<!-- durable:begin -->\n"), "{text}");
    for row in ["always, 1 client: writes/s", "each second, 64 clients: server CPU per write, us", "snapshot, MiB"] {
        assert!(text.contains(&format!("\n| {row} | ")), "{row}: {text}");
    }
    // Only the report and the raw data remain, because the server data was removed.
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
}

#[test]
fn compare_runs_every_benchmark() {
    let directory = tempfile::tempdir().unwrap();
    let report = directory.path().join("benchmarks.md");
    // The test build puts kvd and kvcli in the same directory as kvd-bench.
    let programs = Path::new(env!("CARGO_BIN_EXE_kvd-bench")).parent().unwrap();
    let compare = |more: &[&str]| {
        let mut command = bench();
        command
            .args(["compare", "--quick", "--without-peers", "--bin-dir"])
            .arg(programs)
            .arg("--dir")
            .arg(directory.path());
        command.arg("--raw-dir").arg(directory.path()).arg("--report").arg(&report).args(more).assert().success();
        let raw = fs::read(directory.path().join("compare.json")).unwrap();
        serde_json::from_slice::<Value>(&raw).unwrap()
    };
    let results = compare(&[]);
    let parts: BTreeSet<&str> = results.as_object().unwrap().keys().map(String::as_str).collect();
    assert_eq!(
        Vec::from_iter(parts),
        [
            "batches", "expiry", "growth", "journal", "keys", "latency", "memory", "overload", "process", "resp",
            "rest", "witness", "wrk"
        ]
    );
    for (part, compared) in results.as_object().unwrap() {
        let figures = compared["figures"].as_array().unwrap();
        // `--without-peers` also skips the third-party clients.
        assert_eq!(figures.is_empty(), part == "witness" || part == "wrk", "{part}");
        for figure in figures {
            let values = figure["values"].as_array().unwrap();
            // A small increase in memory may be measured as zero.
            let is_measured = |value: &Value| value.as_f64().unwrap() > 0.0 || part == "memory" || part == "keys";
            assert!(values.len() == 1 && values.iter().all(is_measured), "{part}: {figure}");
        }
    }
    let text = fs::read_to_string(&report).unwrap();
    for row in [
        "| GET, 4 KiB, 50 connections, 1 deep | ",
        "| SET, 16 MiB, 4 connections, 1 deep | ",
        "| client CPU per key, us | kvd | epoll loop |\n",
        "| GET, 1 k keys, 64 deep | ",
        "| a store of 1 k keys | ",
        "| GET while the store grows to 4 k keys | ",
        "| three times as many, part 6 of 6 | ",
        "| p99.9 while they expire | ",
        "GET over HTTP: GET, 64 B, ",
        "](latency.svg)",
        "](growth.svg)",
    ] {
        assert!(text.contains(row), "{row}: {text}");
    }
    // Rerunning one benchmark must preserve the results of the others.
    let again = compare(&["--only", "process"]);
    assert_eq!(again["resp"], results["resp"]);
    assert_ne!(again["process"], results["process"]);
}

#[test]
fn aims_adds_a_column_and_keeps_other_processors() {
    let directory = tempfile::tempdir().unwrap();
    let (raw, report) = (directory.path().join("aims.json"), directory.path().join("tables.md"));
    fs::write(&raw, r#"{"Other": {"commit": "abc", "ratios": []}}"#).unwrap();
    let mut command = bench();
    command.args(["aims", "--quick", "--without-peers", "--only", "rest,overload,memory", "--bin-dir"]);
    command.arg(Path::new(env!("CARGO_BIN_EXE_kvd-bench")).parent().unwrap()).arg("--dir").arg(directory.path());
    command.arg("--raw-dir").arg(directory.path()).arg("--report").arg(&report).assert().success();
    let mut columns: serde_json::Map<String, Value> = serde_json::from_slice(&fs::read(raw).unwrap()).unwrap();
    assert!(columns.remove("Other").is_some() && columns.len() == 1, "{columns:?}");
    let ratios = columns.values().flat_map(|column| column["ratios"].as_array().unwrap());
    let rows: Vec<&str> = ratios.filter_map(|ratio| ratio["row"].as_str()?.split([',', ':']).next()).collect();
    assert_eq!(
        rows,
        ["GET", "overload", "overload", "engine", "memory above key and value"],
        "the other rows need \
         a third-party server"
    );
    assert!(fs::read_to_string(report).unwrap().contains("| Other, at abc |"));
}

#[test]
fn load_prints_json_and_fails_on_missing_keys() {
    let mut floor = std::process::Command::new(env!("CARGO_BIN_EXE_kvd-bench"))
        .args(["floor", "--keys", "100", "--value-bytes", "100000"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(floor.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let startup: Value = serde_json::from_str(&line).unwrap();
    let load = |protocol: &str, more: &[&str]| {
        let mut command = bench();
        let address = &startup[if protocol == "resp" { "resp" } else { "listen" }][0];
        command.args([
            "load",
            address.as_str().unwrap(),
            "--protocol",
            protocol,
            "--seconds",
            "0.02",
            "--value-bytes",
            "100000",
        ]);
        command.args(["--connections", "3", "--depth", "5"]).args(more).assert()
    };
    for protocol in ["http", "resp"] {
        let output =
            load(protocol, &["--keys", "100", "--pid", &floor.id().to_string()]).success().get_output().clone();
        let turn: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(turn["requests"].as_u64().unwrap() >= 15 && turn["p50_us"].as_f64().unwrap() > 0.0, "{turn}");
        assert!(turn["server"]["cpu_us_per_request"].as_f64().unwrap() > 0.0, "{turn}");
        assert!(turn["client_cpu_us_per_request"].as_f64().unwrap() > 0.0, "{turn}");
        load(protocol, &["--keys", "1m"]).failure();
    }
    floor.kill().unwrap();
    floor.wait().unwrap();
}

#[test]
fn eviction_reports_hit_ratios_for_every_trace() {
    let directory = tempfile::tempdir().unwrap();
    let report = directory.path().join("benchmarks.md");
    let assert = bench()
        .args(["eviction", "--without-redis", "--memory-bytes", "1048576", "--keys", "50k", "--requests", "200k"])
        .arg("--raw-dir")
        .arg(directory.path())
        .arg("--report")
        .arg(&report)
        .assert();
    assert.success();
    let results: Value = serde_json::from_slice(&fs::read(directory.path().join("eviction.json")).unwrap()).unwrap();
    let ratios = results["ratios"].as_array().unwrap();
    // kvd and LRU run on seven traces. The optimal policy runs on the six with fixed-size values.
    assert_eq!(ratios.len(), 7 * 2 + 6);
    for ratio in ratios {
        // LRU gets no hits on a loop that is larger than the cache.
        let is_loop_of_lru = ratio["cache"] == "LRU" && ratio["trace"].as_str().unwrap().starts_with("a loop");
        let hit_ratio = ratio["hit_ratio"].as_f64().unwrap();
        assert!((0.0..1.0).contains(&hit_ratio) && (hit_ratio > 0.1) != is_loop_of_lru, "{ratio}");
        assert!(ratio["keys"].as_u64().unwrap() > 0, "{ratio}");
    }
    let text = fs::read_to_string(&report).unwrap();
    for row in ["| traffic | kvd | LRU | optimum |", "| Zipf 0.99 | "] {
        assert!(text.contains(row), "{row}: {text}");
    }
}

#[test]
fn report_fails_without_raw_data() {
    let directory = tempfile::tempdir().unwrap();
    let assert = bench().args(["report", "--raw-dir"]).arg(directory.path()).assert();
    let output = assert.failure().get_output().clone();
    assert!(String::from_utf8_lossy(&output.stderr).contains("run a benchmark first"));
}
