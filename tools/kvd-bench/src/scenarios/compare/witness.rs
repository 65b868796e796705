//! Cross-checks the comparison with Redis, using redis-benchmark as an independent client.

use std::process::Command;

use anyhow::{Context, ensure};

use super::{KVD, REDIS, Run, VALUE_BYTES};
use crate::measure::pinned;
use crate::servers::{Fsync, Server, cpu_time};

/// Test names for `redis-benchmark -t`, with the number of keys per request.
const TESTS: [(&str, u32); 4] = [("set", 1), ("get", 1), ("mset", 10), ("incr", 1)];
const DEPTHS: [u32; 2] = [1, 16];
/// Approximate throughput at each pipeline depth, used to convert a duration into a request count.
const REQUESTS_PER_SECOND: [f64; 2] = [100_000.0, 500_000.0];

pub(super) fn witness(run: &Run<'_>) -> anyhow::Result<()> {
    // redis-benchmark is installed together with Redis, so it may be missing.
    if run.options.without_peers {
        return Ok(());
    }
    let servers = run.start_all(&[KVD, REDIS], Fsync::Never, VALUE_BYTES)?;
    for round in 1..=run.options.rounds {
        for (test, keys) in TESTS {
            for (depth, rate) in DEPTHS.into_iter().zip(REQUESTS_PER_SECOND) {
                let requests = (rate * run.options.seconds / f64::from(keys)).max(1_000.0) as u32;
                for (side, server) in run.turn(round, &servers) {
                    let before = cpu_time(server.pid())?;
                    let per_second = benchmark(run, server, test, depth, requests)?;
                    let cpu = (cpu_time(server.pid())? - before).as_secs_f64() * 1e6 / f64::from(requests);
                    let what = format!("{test}, {depth} deep");
                    run.record(&what, "requests/s", *side, per_second);
                    run.record(&what, "server CPU per request, us", *side, cpu);
                    anstream::eprintln!("round {round}: redis-benchmark: {what}: {}: {per_second:.0}/s", side.name);
                }
            }
        }
    }
    Ok(())
}

/// Runs redis-benchmark and returns the requests per second that it reports.
fn benchmark(run: &Run<'_>, server: &Server, test: &str, depth: u32, requests: u32) -> anyhow::Result<f64> {
    let mut command = Command::new("redis-benchmark");
    command.args(["-h", "127.0.0.1", "-p", &server.address(KVD.protocol)?.port().to_string(), "--csv", "-t", test]);
    command.args(["-P", &depth.to_string(), "-n", &requests.to_string(), "-r", &run.options.keys.to_string()]);
    command.args(["-c", "50", "-d", &VALUE_BYTES.to_string()]);
    let output = pinned(Some(run.client_core), || command.output())?.context("cannot run redis-benchmark")?;
    let said = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{command:?} failed with {}: {said}", output.status);
    // The CSV fields are quoted. The first is the test name and the second is requests per second.
    let line = said.lines().last().unwrap_or_default();
    let fields: Vec<String> =
        serde_json::from_str(&format!("[{line}]")).with_context(|| format!("unexpected output: {said:?}"))?;
    fields.get(1).and_then(|rate| rate.parse().ok()).with_context(|| format!("unexpected output: {said:?}"))
}
