//! Measures the run time of a command-line get, including process startup.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, ensure};

use super::{Instance, Run, STORES, in_order};
use crate::load::Protocol;
use crate::measure::pinned;
use crate::servers::Program;

/// Number of invocations per round.
const RUNS: u32 = 50;
const KEY: &str = "key:000000000001";

pub(super) fn process(run: &Run<'_>) -> anyhow::Result<()> {
    let instances = run.start_all(&STORES, 2)?;
    for round in run.rounds() {
        for Instance { side, server, .. } in in_order(round, &instances) {
            let mut command = if side.program == Program::Kvd {
                let mut command = Command::new(run.options.bin_dir.join("kvcli"));
                command.args(["--url", &format!("http://{}", server.address(Protocol::Http)?), "get", KEY]);
                command
            } else {
                let client = format!("{}-cli", side.name.to_lowercase());
                let mut command = Command::new(run.installed[&side.program].path.with_file_name(client));
                command.args(["-p", &server.address(Protocol::Resp)?.port().to_string(), "get", KEY]);
                command
            };
            let mut once = || -> anyhow::Result<f64> {
                let begun = Instant::now();
                let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
                let took = begun.elapsed().as_secs_f64();
                let is_value = output.stdout.starts_with(b"0000000001vvv");
                ensure!(output.status.success() && is_value, "{command:?} printed {output:?}");
                Ok(took * 1e3)
            };
            let mut took =
                pinned(Some(run.client_core), || (0..RUNS).map(|_| once()).collect::<anyhow::Result<Vec<_>>>())??;
            took.sort_by(f64::total_cmp);
            run.record("Run time, ms", side.name, took[took.len() / 2]);
        }
    }
    Ok(())
}
