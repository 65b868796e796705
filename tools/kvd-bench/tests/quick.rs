//! Smoke tests that check that each benchmark runs and produces raw data and a report. They make no assertions about
//! speed.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Stdio};

use assert_cmd::Command;
use serde_json::Value;

fn bench() -> Command {
    Command::new(env!("CARGO_BIN_EXE_kvd-bench"))
}

#[test]
fn engine_run_covers_all_workloads() {
    let directory = tempfile::tempdir().unwrap();
    let [raw, report] = ["raw", "benchmarks.md"].map(|name| directory.path().join(name));
    fs::write(&report, "## Results without raw data\n").unwrap();
    let options = ["--keys", "1k", "--rounds", "2", "--seconds-per-cell", "0.001"];
    bench().arg("engine").args(options).arg("--raw-dir").arg(&raw).arg("--report").arg(&report).assert().success();

    let results: Value = serde_json::from_slice(&fs::read(raw.join("engine.json")).unwrap()).unwrap();
    let cells = results["cells"].as_array().unwrap();
    // Each distribution has gets on six sides and kvd's batched gets, at two thread counts, and chained gets on six sides.
    let per_distribution = (6 + 1) * 2 + 6;
    // One key is read on five maps at two thread counts.
    assert_eq!(cells.len(), 2 * per_distribution + 5 * 2);
    for cell in cells {
        let ns = cell["ns"].as_array().unwrap();
        assert_eq!(ns.len(), 2, "{cell}");
        assert!(ns.iter().all(|ns| ns.as_f64().unwrap() > 0.0), "{cell}");
    }

    let text = fs::read_to_string(&report).unwrap();
    assert_eq!(text.lines().filter(|line| line.starts_with("## ")).collect::<Vec<_>>(), ["## Engine"]);
    for section in ["Gets, 1 thread", "Chained gets, 1 thread", "Gets, 2 threads", "More threads"] {
        assert!(text.contains(&format!("\n### {section}\n")), "{section}: {text}");
    }

    // Regenerating the report from the raw data must not change it, nor the part that bench/aims.py writes.
    let divider = text.lines().find(|line| line.starts_with("<!--")).unwrap();
    assert!(include_str!("../../../bench/aims_report.py").contains(divider));
    let text = format!("## Results of bench/aims.py\n\n{text}");
    fs::write(&report, &text).unwrap();
    bench().args(["report", "--raw-dir"]).arg(&raw).arg("--report").arg(&report).assert().success();
    assert_eq!(fs::read_to_string(&report).unwrap(), text);
}

/// Runs a command that must succeed, and returns its standard output.
fn stdout(command: &mut Command) -> String {
    String::from_utf8(command.assert().success().get_output().stdout.clone()).unwrap()
}

#[test]
fn maps_and_journal_print_the_metrics_that_have_targets() {
    let directory = tempfile::tempdir().unwrap();
    let options = ["--keys", "1k", "--rounds", "1", "--seconds", "0.005"];

    let maps = stdout(bench().arg("maps").args(options));
    let journal = stdout(bench().arg("journal").args(options).arg("--dir").arg(directory.path()));

    // Two distributions on six sides, and seven metrics on two sides.
    assert_eq!([maps.lines().count(), journal.lines().count()], [2 * 6, 7 * 2]);
    let measurements: Vec<Value> =
        maps.lines().chain(journal.lines()).map(|line| serde_json::from_str(line).unwrap()).collect();
    for name in ["Uniform: million operations/s", "Zipf: million operations/s", "Two threads / one thread"] {
        assert!(include_str!("../../../bench/aims_report.py").contains(name), "{name}");
        for side in ["kvd", "kvd, 16 pipelined"] {
            let measurement = measurements.iter().find(|line| line["name"] == name && line["side"] == side).unwrap();
            assert!(measurement["value"].as_f64().unwrap() > 0.0, "{measurement}");
        }
    }
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0, "the journals were not removed");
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
    assert!(text.contains("Redis is not installed") && text.contains("make bench-eviction"), "{text}");

    for version in ["7.0.15", "8.10.1", "8.8.0"] {
        install("redis-server", "Redis", version);
    }
    let text = errors();
    assert!(text.contains("using Valkey 9.1.0") && text.contains("using Redis 8.10.1"), "{text}");
}

/// Starts `kvd-bench floor` with 100 keys. Returns the process and its addresses.
fn start_floor(value_bytes: &str) -> (Child, Value) {
    let mut floor = std::process::Command::new(env!("CARGO_BIN_EXE_kvd-bench"))
        .args(["floor", "--keys", "100", "--value-bytes", value_bytes])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(floor.stdout.take().unwrap()).read_line(&mut line).unwrap();
    (floor, serde_json::from_str(&line).unwrap())
}

#[test]
fn floor_serves_after_it_was_suspended() {
    let (mut floor, startup) = start_floor("64");
    let load =
        ["load", startup["listen"][0].as_str().unwrap(), "--keys", "100", "--connections", "1", "--requests", "1"];
    let suspend = format!("kill -STOP {0} && sleep 0.1 && kill -CONT {0}", floor.id());

    let before = bench().args(load).assert();
    let suspension = Command::new("sh").args(["-c", &suspend]).assert();
    let after = bench().args(load).assert();
    floor.kill().unwrap();
    floor.wait().unwrap();

    before.success();
    suspension.success();
    after.success();
}

#[test]
fn load_ends_after_a_number_of_requests_or_at_each_input_line() {
    let (mut floor, startup) = start_floor("64");
    let load = ["load", startup["listen"][0].as_str().unwrap(), "--keys", "100", "--connections", "3"];
    let requests = |json: &str| serde_json::from_str::<Value>(json).unwrap()["requests"].as_u64().unwrap();

    let counted = stdout(bench().args(load).args(["--requests", "3"]));
    let periods = stdout(bench().args(load).args(["--rate", "1000", "--interactive"]).write_stdin("\n\n"));
    let phases = "{\"requests\": 10}\n{\"requests\": 2, \"rate\": 1000}\n";
    let phases = stdout(bench().args(load).arg("--phases").write_stdin(phases));
    floor.kill().unwrap();
    floor.wait().unwrap();

    assert_eq!(requests(&counted), 3);
    assert_eq!(phases.lines().map(requests).collect::<Vec<_>>(), [10, 2]);
    // Each of the two lines ends a period, and so does the end of the input.
    let periods: Vec<u64> = periods.strip_prefix("ready\n").unwrap().lines().map(requests).collect();
    assert!(periods.len() == 3 && !periods.contains(&0), "{periods:?}");
}

#[test]
fn load_prints_json_and_fails_on_missing_keys() {
    let (mut floor, startup) = start_floor("100000");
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
