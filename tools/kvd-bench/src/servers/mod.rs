//! Finds, starts and stops the servers under test, and reads their resource usage.

mod program;
mod request;

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use procfs::WithCurrentSystemInfo;
use procfs::process::Process;
use serde::Deserialize;

use crate::load::Protocol;
use crate::measure::pinned;
pub(crate) use program::{Installed, Program, announce, build_fasthttp, find_own, find_peers};

/// Polling interval of `wait_until`.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time without background work after which a server counts as idle. Servers under load check every 100 ms.
const SETTLE: Duration = Duration::from_millis(150);

/// A server under test and the protocol used to reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Side {
    pub(crate) name: &'static str,
    pub(crate) program: Program,
    pub(crate) protocol: Protocol,
}

impl Side {
    /// Returns a side that is named after its program.
    pub(crate) const fn of(program: Program, protocol: Protocol) -> Side {
        Side { name: program.name(), program, protocol }
    }
}

/// The policy for syncing writes to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fsync {
    /// Sync before acknowledging each write.
    Always,
    /// Sync once per second, which is kvd's default.
    Second,
}

/// Options for starting a server.
#[derive(Clone, Copy)]
pub(crate) struct Setup<'a> {
    pub(crate) binary: &'a Path,
    pub(crate) data: &'a Path,
    pub(crate) fsync: Fsync,
    /// The core to pin the server to. If `None`, the server uses all cores and its default thread count.
    pub(crate) core: Option<usize>,
    /// Number of keys to preload, for servers that support only GET.
    pub(crate) keys: u32,
    pub(crate) value_bytes: usize,
}

pub(crate) struct Server {
    pub(crate) program: Program,
    /// Time from process start to the first response.
    pub(crate) started: Duration,
    http: Option<SocketAddr>,
    resp: Option<SocketAddr>,
    child: Child,
}

/// The first line of output from kvd and the baseline servers.
#[derive(Deserialize)]
struct Startup {
    listen: Vec<SocketAddr>,
    #[serde(default)]
    resp: Vec<SocketAddr>,
}

impl Server {
    /// Starts a server and waits until it is ready.
    pub(crate) fn start(program: Program, setup: &Setup<'_>) -> anyhow::Result<Server> {
        // Valkey and Redis cannot bind to an ephemeral port, so find a free port for them.
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let mut command = program.command(setup, port);
        let begun = Instant::now();
        // The child inherits this thread's CPU affinity.
        let child = pinned(setup.core, || command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn())?;
        let child = child.with_context(|| format!("cannot start {command:?}"))?;
        // From here on, dropping `server` kills the process.
        let resp = Some(SocketAddr::from(([127, 0, 0, 1], port)));
        let mut server = Server { program, started: Duration::ZERO, http: None, resp, child };
        server.wait_until_ready().with_context(|| format!("{} is not ready", program.name()))?;
        server.started = begun.elapsed();
        Ok(server)
    }

    fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        let mut output = BufReader::new(self.child.stdout.take().context("stdout is piped")?);
        let mut line = String::new();
        match self.program {
            Program::Valkey | Program::Redis => {
                while !line.contains("Ready to accept connections") {
                    ensure!(output.read_line(&mut line)? > 0, "the process exited: {line}");
                }
                let pong = self.resp("PING")?;
                ensure!(pong == "PONG", "unexpected response to PING: {pong}");
            }
            Program::Kvd | Program::Fasthttp | Program::Floor => {
                ensure!(output.read_line(&mut line)? > 0, "the process exited");
                let startup: Startup =
                    serde_json::from_str(&line).with_context(|| format!("unexpected output: {line:?}"))?;
                (self.http, self.resp) = (startup.listen.first().copied(), startup.resp.first().copied());
                if self.program == Program::Kvd {
                    self.http("GET", "/readyz")?;
                }
            }
        }
        // Discard further output so that the pipe does not fill up.
        thread::spawn(move || std::io::copy(&mut output, &mut std::io::sink()));
        Ok(())
    }

    pub(crate) fn address(&self, protocol: Protocol) -> anyhow::Result<SocketAddr> {
        let address = match protocol {
            Protocol::Http | Protocol::Cbor => self.http,
            Protocol::Resp => self.resp,
            Protocol::Memcached => None,
        };
        address.with_context(|| format!("{} does not support {protocol:?}", self.program.name()))
    }

    pub(crate) fn http(&self, method: &str, path: &str) -> anyhow::Result<String> {
        request::http(self.address(Protocol::Http)?, method, path).with_context(|| self.program.name())
    }

    pub(crate) fn header_names(&self, path: &str) -> anyhow::Result<Vec<String>> {
        request::header_names(self.address(Protocol::Http)?, path).with_context(|| self.program.name())
    }

    pub(crate) fn resp(&self, command: &str) -> anyhow::Result<String> {
        request::resp(self.address(Protocol::Resp)?, command).with_context(|| self.program.name())
    }

    pub(crate) fn check_keys(&self, keys: u32) -> anyhow::Result<()> {
        let has: u64 = self.resp("DBSIZE")?.parse()?;
        ensure!(has == u64::from(keys), "{} has {has} keys, not {keys}", self.program.name());
        Ok(())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns whether a snapshot or a rewrite of the append-only file is in progress or about to start.
    pub(crate) fn has_background_work(&self) -> anyhow::Result<bool> {
        let info = self.resp("INFO persistence")?;
        let flags = ["rdb_bgsave_in_progress:1", "aof_rewrite_in_progress:1", "aof_rewrite_scheduled:1"];
        Ok(flags.iter().any(|flag| info.contains(flag)))
    }

    pub(crate) fn wait_for_background_work(&self) -> anyhow::Result<()> {
        // Servers decide periodically whether to start such work, so they must be idle for more than one period.
        let mut busy = Instant::now();
        wait_until(|| {
            if self.has_background_work()? {
                busy = Instant::now();
            }
            Ok(busy.elapsed() >= SETTLE)
        })
    }

    /// Kills the server with SIGKILL to simulate a crash.
    pub(crate) fn kill(mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the user and system time of a process and of its children that have exited. Scheduler statistics are precise
/// but omit exited threads, so the coarser tick count is used when it is larger.
pub(crate) fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let process =
        Process::new(i32::try_from(pid)?).with_context(|| format!("cannot read the status of process {pid}"))?;
    let threads = process.tasks()?.flatten().filter_map(|task| task.schedstat().ok());
    let exact = Duration::from_nanos(threads.map(|thread| thread.sum_exec_runtime).sum());
    let stat = process.stat()?;
    let time = |ticks: f64| Duration::from_secs_f64(ticks / procfs::ticks_per_second() as f64);
    Ok(exact.max(time((stat.utime + stat.stime) as f64)) + time((stat.cutime + stat.cstime) as f64))
}

pub(crate) fn resident_bytes(pid: u32) -> anyhow::Result<u64> {
    let stat = Process::new(i32::try_from(pid)?).and_then(|process| process.stat());
    Ok(stat.with_context(|| format!("cannot read the status of process {pid}"))?.rss_bytes().get())
}

/// Polls `is_so` until it returns true or fails.
pub(crate) fn wait_until(mut is_so: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    // The channel serves only as a timer. Busy waiting would take a core from the server.
    let (_sender, ticks) = mpsc::channel::<()>();
    while !is_so()? {
        let tick = ticks.recv_timeout(POLL_INTERVAL);
        ensure!(tick == Err(RecvTimeoutError::Timeout), "the timer channel closed unexpectedly");
    }
    Ok(())
}
