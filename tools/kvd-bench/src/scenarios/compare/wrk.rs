//! Cross-checks the HTTP comparison, using wrk as an independent client.

use std::fs;
use std::process::Command;

use anyhow::{Context, ensure};
use serde::Deserialize;

use super::cells::CONNECTIONS_USUAL;
use super::{FASTHTTP, FLOOR_HTTP, KVD_HTTP, Run, VALUE_BYTES};
use crate::load::Protocol;
use crate::measure::pinned;
use crate::results::{DEPTHS, load_name};
use crate::servers::{Fsync, Server, cpu_time};

const SCRIPT: &str = include_str!("wrk.lua");

/// The JSON summary printed by wrk.lua.
#[derive(Deserialize)]
struct Summary {
    requests: u64,
    microseconds: f64,
    errors: u64,
}

pub(super) fn wrk(run: &Run<'_>) -> anyhow::Result<()> {
    // wrk is installed together with the third-party servers, so it may be missing.
    if run.options.without_peers {
        return Ok(());
    }
    let script = run.work.join("wrk.lua");
    fs::write(&script, SCRIPT).with_context(|| format!("cannot write {}", script.display()))?;
    let servers = run.start_all(&[KVD_HTTP, FLOOR_HTTP, FASTHTTP], Fsync::Never, VALUE_BYTES)?;
    for round in 1..=run.options.rounds {
        for depth in DEPTHS {
            for (side, server) in run.turn(round, &servers) {
                let before = cpu_time(server.pid())?;
                let Summary { requests, microseconds, errors } = ask(run, server, depth)?;
                ensure!(errors == 0 && requests > 0, "{}: {errors} errors in {requests} requests", side.name);
                let cpu = (cpu_time(server.pid())? - before).as_secs_f64() * 1e6 / requests as f64;
                let per_second = requests as f64 / microseconds * 1e6;
                let what = load_name("GET", VALUE_BYTES, CONNECTIONS_USUAL, depth);
                run.record(&what, "requests/s", *side, per_second);
                run.record(&what, "server CPU per request, us", *side, cpu);
                anstream::eprintln!("round {round}: wrk: {what}: {}: {per_second:.0}/s", side.name);
            }
        }
    }
    Ok(())
}

/// Runs wrk for one second, its minimum duration.
fn ask(run: &Run<'_>, server: &Server, depth: usize) -> anyhow::Result<Summary> {
    let mut command = Command::new("wrk");
    command.args(["--threads", "1", "--duration", "1s", "--connections", &CONNECTIONS_USUAL.to_string()]);
    command.arg("--script").arg(run.work.join("wrk.lua")).arg(format!("http://{}", server.address(Protocol::Http)?));
    command.args(["--", &depth.to_string(), &run.keys(VALUE_BYTES).to_string()]);
    let output = pinned(Some(run.client_core), || command.output())?.context("cannot run wrk")?;
    let said = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{command:?} failed with {}: {said}", output.status);
    serde_json::from_str(said.lines().last().unwrap_or_default()).with_context(|| {
        format!(
            "unexpected output: \
         {said:?}"
        )
    })
}
