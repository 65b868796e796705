//! `cargo xtask budgets` checks the size of the release binaries and kvcli's startup time. The timing is reliable only on an
//! idle machine.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};

/// The size budget of each program as `make install` installs it, without symbols.
const BYTES_MAX: [(&str, u64); 2] = [("kvd", 34_000_000), ("kvcli", 18_000_000)];
/// The time limit in milliseconds for a complete `kvcli get`, including the request.
const START_MS_MAX: f64 = 5.0;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The directory of the release builds of kvd and kvcli
    #[arg(long, default_value = "target/release")]
    bin_dir: PathBuf,
    /// The number of times to run kvcli; the median is reported
    #[arg(long, default_value_t = 500)]
    starts: usize,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    ensure!(options.starts > 0, "--starts must be at least 1");

    let mut are_all_within = true;
    let mut row = |what: &str, measured: String, budget: String, is_within: bool| {
        let verdict = if is_within { "" } else { "  over the budget" };
        anstream::println!("{what:28}  {measured:>12}  of {budget}{verdict}");
        are_all_within &= is_within;
    };

    for (name, bytes_max) in BYTES_MAX {
        let path = options.bin_dir.join(name);
        let bytes = installed_bytes(&path)?;
        row(&format!("size of {name}"), format!("{bytes} B"), format!("{bytes_max} B"), bytes < bytes_max);
    }

    let start_ms = start_ms(options)?;
    row("kvcli get, median", format!("{start_ms:.2} ms"), format!("{START_MS_MAX} ms"), start_ms < START_MS_MAX);

    Ok(if are_all_within { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn installed_bytes(path: &Path) -> anyhow::Result<u64> {
    let stripped = tempfile::NamedTempFile::new()?;
    let status = Command::new("strip").arg("-o").arg(stripped.path()).arg(path).status().context("cannot run strip")?;
    ensure!(status.success(), "strip cannot read {}", path.display());
    Ok(fs::metadata(stripped.path())?.len())
}

/// An in-memory server that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore errors, because the server may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_ms(options: &Options) -> anyhow::Result<f64> {
    let mut command = Command::new(options.bin_dir.join("kvd"));
    command.args(["serve", "--in-memory", "--listen", "127.0.0.1:0", "--resp", "off", "--log-format", "json"]);
    let mut server = Server(command.stdout(Stdio::piped()).spawn().context("cannot run kvd")?);

    let mut line = String::new();
    BufReader::new(server.0.stdout.take().expect("stdout is piped")).read_line(&mut line)?;
    let startup: serde_json::Value = serde_json::from_str(&line).context("kvd did not become ready")?;
    let url = format!("http://{}", startup["listen"][0].as_str().context("kvd reported no listen address")?);

    let kvcli = |words: &[&str]| -> anyhow::Result<f64> {
        let mut command = Command::new(options.bin_dir.join("kvcli"));
        command.args(words).args(["--url", &url]).stdout(Stdio::null());
        let start = Instant::now();
        let status = command.status().context("cannot run kvcli")?;
        ensure!(status.success(), "kvcli {} failed ({status})", words.join(" "));
        Ok(start.elapsed().as_secs_f64() * 1_000.0)
    };

    kvcli(&["set", "a=1"])?;
    let mut times = (0..options.starts).map(|_| kvcli(&["get", "a"])).collect::<anyhow::Result<Vec<_>>>()?;
    times.sort_by(f64::total_cmp);
    Ok(times[times.len() / 2])
}
