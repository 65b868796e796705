//! The programs that are compared: what they are called, where they come from and how each is started for a fair comparison.
//! Knows nothing of what is asked of them.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use super::{Fsync, Setup};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Program {
    Kvd,
    Redis,
    Memcached,
    /// The engine under Fiber, answering what kvd answers: bench/fasthttp.
    Fasthttp,
    /// `kvd-bench floor`: a bare epoll loop that answers a GET.
    Floor,
}

impl Program {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Program::Kvd => "kvd",
            Program::Redis => "redis",
            Program::Memcached => "memcached",
            Program::Fasthttp => "fasthttp",
            Program::Floor => "floor",
        }
    }

    /// Debian's packages with it and with a client that others wrote for it; each with a program by which one sees that it is
    /// there.
    pub(super) fn packages(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Program::Redis => &[("redis-server", "redis-server"), ("redis-tools", "redis-benchmark")],
            Program::Memcached => &[("memcached", "memcached")],
            Program::Fasthttp => &[("golang-go", "go"), ("golang-github-valyala-fasthttp-dev", ""), ("wrk", "wrk")],
            Program::Kvd | Program::Floor => &[],
        }
    }

    /// What it calls its version.
    pub(crate) fn version(self, bin_dir: &Path) -> String {
        match self {
            Program::Kvd => first_line(&bin_dir.join("kvd"), "version"),
            Program::Redis => first_line(Path::new("redis-server"), "--version"),
            Program::Memcached => first_line(Path::new("memcached"), "--version"),
            Program::Fasthttp => {
                let package = package_version("golang-github-valyala-fasthttp-dev").unwrap_or_default();
                format!("fasthttp {package}, {}", first_line(Path::new("go"), "version"))
            }
            Program::Floor => format!("kvd-bench {}", env!("CARGO_PKG_VERSION")),
        }
    }

    pub(super) fn command(self, setup: &Setup<'_>, port: u16) -> anyhow::Result<Command> {
        Ok(match self {
            Program::Kvd => kvd(setup),
            Program::Redis => redis(setup, port),
            Program::Memcached => memcached(port),
            Program::Fasthttp => holding(Command::new(fasthttp(setup.bin_dir)?), setup),
            Program::Floor => {
                let mut command = Command::new(env::current_exe().context("cannot tell where this program is")?);
                command.arg("floor");
                holding(command, setup)
            }
        })
    }
}

/// What a program says first.
fn first_line(program: &Path, argument: &str) -> String {
    let output = Command::new(program).arg(argument).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    text.lines().next().unwrap_or("unknown").to_owned()
}

/// The version of an installed package.
pub(super) fn package_version(package: &str) -> Option<String> {
    let output = Command::new("dpkg-query").args(["--show", "--showformat=${Version}", package]).output().ok()?;
    let version = String::from_utf8(output.stdout).ok()?;
    (output.status.success() && !version.is_empty()).then_some(version)
}

/// Snapshots are made when asked for: one that begins by itself would fall into one turn and not into another.
fn kvd(setup: &Setup<'_>) -> Command {
    let mut command = Command::new(setup.bin_dir.join("kvd"));
    command.args(["serve", "--listen", "127.0.0.1:0", "--resp", "127.0.0.1:0", "--log-format", "json"]);
    command.args(["--set", "log.level=warn"]);
    command.args(["--set", "storage.snapshot_journal_bytes=1TiB", "--set", "storage.snapshot_interval=24h"]);
    command.arg("--data-dir").arg(setup.data);
    if setup.core.is_some() {
        command.args(["--workers", "1"]);
    }
    match setup.fsync {
        Fsync::Always => command.args(["--fsync", "always"]),
        Fsync::Second => command.args(["--fsync", "interval"]),
        Fsync::Never => command.arg("--in-memory"),
    };
    command
}

fn redis(setup: &Setup<'_>, port: u16) -> Command {
    let mut command = Command::new("redis-server");
    command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", "", "--daemonize", "no"]);
    command.args(["--maxclients", "16000", "--auto-aof-rewrite-percentage", "0", "--dir"]).arg(setup.data);
    match setup.fsync {
        Fsync::Always => command.args(["--appendonly", "yes", "--appendfsync", "always"]),
        Fsync::Second => command.args(["--appendonly", "yes", "--appendfsync", "everysec"]),
        Fsync::Never => command.args(["--appendonly", "no"]),
    };
    command
}

/// One thread, as the others have; as root it wants to be told that this is meant.
fn memcached(port: u16) -> Command {
    let mut command = Command::new("memcached");
    command.args(["--listen=127.0.0.1", &format!("--port={port}"), "--udp-port=0", "--threads=1", "--user=root"]);
    command.args(["--memory-limit=4096", "--max-item-size=32m", "--conn-limit=16000"]);
    command
}

/// Built from Debian's package of its source, without a network. What was compiled stays beside `bin_dir`: from nothing it takes
/// a minute.
fn fasthttp(bin_dir: &Path) -> anyhow::Result<PathBuf> {
    let source = Path::new("bench/fasthttp");
    let directory = bin_dir.parent().unwrap_or(Path::new(".")).join("bench-fasthttp");
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let directory = directory.canonicalize()?;
    let binary = directory.join("fasthttp");
    let mut build = Command::new("go");
    build.args(["build", "-trimpath", "-o"]).arg(&binary).arg("main.go").current_dir(source);
    build.envs([("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode"), ("GOFLAGS", "")]);
    let status = build.env("GOCACHE", directory.join("go-cache")).status();
    let status = status.with_context(|| format!("cannot build {} (run this in the repository)", source.display()))?;
    ensure!(status.success(), "go could not build {} ({status})", source.display());
    Ok(binary)
}

/// Those that can only get fill themselves.
fn holding(mut command: Command, setup: &Setup<'_>) -> Command {
    command.arg(format!("--keys={}", setup.keys)).arg(format!("--value-bytes={}", setup.value_bytes));
    command
}
