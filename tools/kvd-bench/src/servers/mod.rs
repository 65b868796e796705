//! Installs, starts and stops the servers under test, and reads their resource usage.

mod program;
mod request;

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use procfs::WithCurrentSystemInfo;
use procfs::process::Process;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use crate::load::Protocol;
use crate::measure::pinned;
pub(crate) use program::Program;

/// Polling interval of `wait_until`.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A server under test and the protocol used to reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Side {
    pub(crate) name: &'static str,
    pub(crate) program: Program,
    pub(crate) protocol: Protocol,
}

/// The policy for syncing writes to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fsync {
    /// Sync before acknowledging each write.
    Always,
    /// Sync once per second.
    Second,
    /// Keep the data in memory only.
    Never,
}

impl Fsync {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Fsync::Always => "always",
            Fsync::Second => "each second",
            Fsync::Never => "never",
        }
    }
}

/// Options for starting a server.
#[derive(Clone, Copy)]
pub(crate) struct Setup<'a> {
    /// Directory that contains the kvd binary.
    pub(crate) bin_dir: &'a Path,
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
    other: Option<SocketAddr>,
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
        // Redis and memcached cannot bind to an ephemeral port, so find a free port for them.
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let mut command = program.command(setup, port)?;
        let begun = Instant::now();
        // The child inherits this thread's CPU affinity.
        let child = pinned(setup.core, || command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn())?;
        let child = child.with_context(|| format!("cannot start {command:?}"))?;
        // From here on, dropping `server` kills the process.
        let other = Some(SocketAddr::from(([127, 0, 0, 1], port)));
        let mut server = Server { program, started: Duration::ZERO, http: None, other, child };
        server.wait_until_ready().with_context(|| format!("{} is not ready", program.name()))?;
        server.started = begun.elapsed();
        Ok(server)
    }

    fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        let mut output = BufReader::new(self.child.stdout.take().context("stdout is piped")?);
        let mut line = String::new();
        match self.program {
            // memcached prints nothing at startup, so poll its port.
            Program::Memcached => {
                let address = self.address(Protocol::Memcached)?;
                wait_until(|| match self.child.try_wait()? {
                    Some(status) => bail!("the process exited with {status}"),
                    None => Ok(TcpStream::connect(address).is_ok()),
                })?;
            }
            Program::Redis => {
                while !line.contains("Ready to accept connections") {
                    line.clear();
                    ensure!(output.read_line(&mut line)? > 0, "the process exited");
                }
                let pong = self.resp("PING")?;
                ensure!(pong == "PONG", "unexpected response to PING: {pong}");
            }
            Program::Kvd | Program::Fasthttp | Program::Floor => {
                ensure!(output.read_line(&mut line)? > 0, "the process exited");
                let startup: Startup = serde_json::from_str(&line).with_context(|| {
                    format!(
                        "unexpected output: \
                     {line:?}"
                    )
                })?;
                (self.http, self.other) = (startup.listen.first().copied(), startup.resp.first().copied());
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
            Protocol::Resp | Protocol::Memcached => self.other,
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

    /// Stops the server with SIGTERM, and fails unless it exits successfully.
    pub(crate) fn stop(mut self) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        let status = self.child.wait()?;
        ensure!(status.success(), "{} exited with {status}", self.program.name());
        Ok(())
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

/// Returns the user and system time of a process. Scheduler statistics are precise but omit exited threads, so the
/// coarser tick count is used when it is larger.
pub(crate) fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let process =
        Process::new(i32::try_from(pid)?).with_context(|| format!("cannot read the status of process {pid}"))?;
    let threads = process.tasks()?.flatten().filter_map(|task| task.schedstat().ok());
    let exact = Duration::from_nanos(threads.map(|thread| thread.sum_exec_runtime).sum());
    let stat = process.stat()?;
    let ticks = (stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64;
    Ok(exact.max(Duration::from_secs_f64(ticks)))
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

/// Installs any missing Debian packages for `programs`. Without root privileges, fails with the command to run.
pub(crate) fn install_missing(programs: &[Program]) -> anyhow::Result<()> {
    let is_there = |package: &str, program: &str| {
        program::package_version(package).is_some()
            || (!program.is_empty() && Command::new(program).arg("--version").output().is_ok())
    };
    let all = programs.iter().flat_map(|program| program.packages());
    let missing: Vec<&str> =
        all.filter(|(package, program)| !is_there(package, program)).map(|(package, _)| *package).collect();
    if missing.is_empty() {
        return Ok(());
    }
    // Do not start the packaged services, because the benchmark starts its own servers.
    let install =
        format!("apt-get update && RUNLEVEL=1 apt-get install --yes --no-install-recommends {}", missing.join(" "));
    if Process::myself()?.uid()? != 0 {
        bail!("required programs are missing; run `{install}` as root, or see --help for how to skip them");
    }
    anstream::eprintln!("installing required programs: {install}");
    let status = Command::new("sh").args(["-c", &install]).status().context("cannot run apt-get")?;
    ensure!(status.success(), "apt-get failed ({status}); see --help for how to skip third-party programs");
    Ok(())
}
