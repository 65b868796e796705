//! Smoke tests that check that each benchmark runs and produces raw data and a report. They make no assertions about
//! speed.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use assert_cmd::Command;
use serde_json::Value;

fn bench() -> Command {
    Command::new(env!("CARGO_BIN_EXE_kvd-bench"))
}

#[test]
fn quick_engine_run_covers_all_scenarios() {
    let directory = tempfile::tempdir().unwrap();
    let [raw, report] = ["raw", "benchmarks.md"].map(|name| directory.path().join(name));
    fs::write(&report, "## Results without raw data\n").unwrap();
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
    assert_eq!(text.lines().filter(|line| line.starts_with("## ")).collect::<Vec<_>>(), ["## Engine"]);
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
    assert!(text.contains("\n## Allocators\n"), "{text}");
    assert!(text.contains("| kvd | 1 k |") && text.contains("| shards | 1 k |"), "{text}");
}

#[test]
fn aims_runs_every_benchmark() {
    let directory = tempfile::tempdir().unwrap();
    let report = directory.path().join("tables.md");
    // The test build puts kvd and kvcli in the same directory as kvd-bench.
    let programs = Path::new(env!("CARGO_BIN_EXE_kvd-bench")).parent().unwrap();
    let aims = |more: &[&str]| {
        let mut command = bench();
        command
            .args(["aims", "--quick", "--without-peers", "--bin-dir"])
            .arg(programs)
            .arg("--dir")
            .arg(directory.path());
        command.arg("--raw-dir").arg(directory.path()).arg("--report").arg(&report).args(more).assert().success();
        serde_json::from_slice::<Value>(&fs::read(directory.path().join("aims.json")).unwrap()).unwrap()
    };
    let results = aims(&[]);
    assert_eq!(results.as_object().unwrap().len(), 10);
    for (part, results) in results.as_object().unwrap() {
        let metrics = results["metrics"].as_array().unwrap();
        assert!(!metrics.is_empty() && results["servers"]["kvd"].is_string(), "{part}");
        for metric in metrics {
            let values = metric["values"].as_array().unwrap();
            // A small increase in memory, or the CPU time of a short run on a busy machine, may be measured as zero.
            let may_be_zero = part == "connections" || metric["name"].as_str().unwrap().contains("CPU");
            assert!(values.len() == 1 && (values[0].as_f64().unwrap() > 0.0 || may_be_zero), "{metric}");
        }
    }
    let text = fs::read_to_string(&report).unwrap();
    for row in [
        "| GET over HTTP: CPU / bare epoll loop | ",
        "| Half sets, Zipf, pipelined: rate / best map | ",
        "| Sets with a journal: two threads / one thread | ",
        "| Two threads: flusher CPU per commit, ns | ",
        "| Restart after the snapshot, s | ",
    ] {
        assert!(text.contains(row), "{row}: {text}");
    }
    // Rerunning one benchmark must preserve the results of the others.
    let again = aims(&["--only", "process"]);
    assert_eq!(again["http"]["command"], results["http"]["command"]);
    assert_ne!(again["process"], results["process"]);
    // Only the report and the raw data remain, because the data directories were removed.
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
}

#[test]
fn newest_peers_are_chosen_and_missing_ones_are_explained() {
    let peers = tempfile::tempdir().unwrap();
    // Each mock prints its version and exits, so a run fails after it has announced the peers.
    let install = |file: &str, product: &str, version: &str| {
        let directory = peers.path().join(version).join("bin");
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(file), format!("#!/bin/sh\necho {product} server v={version} sha=0\n")).unwrap();
        fs::set_permissions(directory.join(file), fs::Permissions::from_mode(0o755)).unwrap();
    };
    let errors = || {
        let mut command = bench();
        command.args(["eviction", "--keys", "1k", "--requests", "1k", "--peers"]).arg(peers.path());
        String::from_utf8(command.env("PATH", peers.path()).assert().failure().get_output().stderr.clone()).unwrap()
    };
    install("valkey-server", "Valkey", "9.1.0");
    install("redis-server", "Valkey", "9.1.0");
    let text = errors();
    assert!(text.contains("Redis is not installed") && text.contains("micromamba create"), "{text}");
    for version in ["7.0.15", "8.10.1", "8.8.0"] {
        install("redis-server", "Redis", version);
    }
    let text = errors();
    assert!(text.contains("using Valkey 9.1.0") && text.contains("using Redis 8.10.1"), "{text}");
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
        .args(["eviction", "--without-peers", "--memory-bytes", "1048576", "--keys", "50k", "--requests", "200k"])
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
