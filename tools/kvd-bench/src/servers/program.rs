//! The packages, versions and command lines of the servers under test.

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
    /// The Go server in bench/fasthttp, which returns the same responses as kvd.
    Fasthttp,
    /// `kvd-bench floor`, a bare epoll loop that serves GETs.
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

    /// Returns the Debian packages for the server and its benchmark client, each with a command that shows whether it
    /// is installed.
    pub(super) fn packages(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Program::Redis => &[("redis-server", "redis-server"), ("redis-tools", "redis-benchmark")],
            Program::Memcached => &[("memcached", "memcached")],
            Program::Fasthttp => &[("golang-go", "go"), ("golang-github-valyala-fasthttp-dev", ""), ("wrk", "wrk")],
            Program::Kvd | Program::Floor => &[],
        }
    }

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
            Program::Fasthttp => with_preload(Command::new(fasthttp(setup.bin_dir)?), setup),
            Program::Floor => {
                let mut command = Command::new(env::current_exe().context("cannot find the current executable")?);
                command.arg("floor");
                with_preload(command, setup)
            }
        })
    }
}

/// Runs a program and returns the first line of its output.
fn first_line(program: &Path, argument: &str) -> String {
    let output = Command::new(program).arg(argument).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    text.lines().next().unwrap_or("unknown").to_owned()
}

/// Returns the version of a Debian package, or `None` if it is not installed.
pub(super) fn package_version(package: &str) -> Option<String> {
    let output = Command::new("dpkg-query").args(["--show", "--showformat=${Version}", package]).output().ok()?;
    let version = String::from_utf8(output.stdout).ok()?;
    (output.status.success() && !version.is_empty()).then_some(version)
}

/// Builds kvd's command line. Automatic snapshots are disabled, because they would distort some measurements and not
/// others.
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

/// Builds memcached's command line, with one thread like the other servers. memcached needs `--user` to run as root.
fn memcached(port: u16) -> Command {
    let mut command = Command::new("memcached");
    command.args(["--listen=127.0.0.1", &format!("--port={port}"), "--udp-port=0", "--threads=1", "--user=root"]);
    command.args(["--memory-limit=4096", "--max-item-size=32m", "--conn-limit=16000"]);
    command
}

/// Builds the fasthttp server offline from Debian's source package. A clean build takes a minute, so the build cache is
/// kept next to `bin_dir`.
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

/// Adds the arguments that make a GET-only server preload its keys.
fn with_preload(mut command: Command, setup: &Setup<'_>) -> Command {
    command.arg(format!("--keys={}", setup.keys)).arg(format!("--value-bytes={}", setup.value_bytes));
    command
}
