//! A server under test as a process: installed if it is missing, started on a free port, on its own core if that is asked for,
//! asked by the system for what it used, and ended in order or by SIGKILL. Knows nothing of what is measured.

mod ask;
mod program;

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

/// How often it is asked whether something has ended.
const ASK_EVERY: Duration = Duration::from_millis(20);

/// Who is measured: a program, and the protocol that it is asked in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Side {
    pub(crate) name: &'static str,
    pub(crate) program: Program,
    pub(crate) protocol: Protocol,
}

/// When a write is put on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fsync {
    /// Before it is answered.
    Always,
    /// Each second.
    Second,
    /// Nothing is written to disk.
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

/// How a server is started.
#[derive(Clone, Copy)]
pub(crate) struct Setup<'a> {
    /// Where kvd is.
    pub(crate) bin_dir: &'a Path,
    pub(crate) data: &'a Path,
    pub(crate) fsync: Fsync,
    /// The only core it gets. Without one it has all, and as many threads as it likes.
    pub(crate) core: Option<usize>,
    /// Of those that fill themselves.
    pub(crate) keys: u32,
    pub(crate) value_bytes: usize,
}

pub(crate) struct Server {
    pub(crate) program: Program,
    /// From the start of the process until it answered.
    pub(crate) started: Duration,
    http: Option<SocketAddr>,
    other: Option<SocketAddr>,
    child: Child,
}

/// What kvd and those of our own print first.
#[derive(Deserialize)]
struct Startup {
    listen: Vec<SocketAddr>,
    #[serde(default)]
    resp: Vec<SocketAddr>,
}

impl Server {
    /// # Errors
    /// It can't be started, or ends before it is ready.
    pub(crate) fn start(program: Program, setup: &Setup<'_>) -> anyhow::Result<Server> {
        // Some have no way to choose a port themselves: one that is free now.
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let mut command = program.command(setup, port)?;
        let begun = Instant::now();
        // A process may run where the thread may that starts it.
        let child = pinned(setup.core, || command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn())?;
        let child = child.with_context(|| format!("cannot start {command:?}"))?;
        // From here on the process is ended whatever happens.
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
            // It says nothing.
            Program::Memcached => {
                let address = self.address(Protocol::Memcached)?;
                wait_until(|| match self.child.try_wait()? {
                    Some(status) => bail!("it ended with {status}"),
                    None => Ok(TcpStream::connect(address).is_ok()),
                })?;
            }
            Program::Redis => {
                while !line.contains("Ready to accept connections") {
                    line.clear();
                    ensure!(output.read_line(&mut line)? > 0, "it ended");
                }
                let pong = self.resp("PING")?;
                ensure!(pong == "PONG", "it answers {pong} to PING");
            }
            Program::Kvd | Program::Fasthttp | Program::Floor => {
                ensure!(output.read_line(&mut line)? > 0, "it ended");
                let startup: Startup = serde_json::from_str(&line).with_context(|| format!("it said {line:?}"))?;
                (self.http, self.other) = (startup.listen.first().copied(), startup.resp.first().copied());
                if self.program == Program::Kvd {
                    self.http("GET", "/readyz")?;
                }
            }
        }
        // What is said later is of no interest, but must not fill the pipe.
        thread::spawn(move || std::io::copy(&mut output, &mut std::io::sink()));
        Ok(())
    }

    /// # Errors
    /// It does not speak this protocol.
    pub(crate) fn address(&self, protocol: Protocol) -> anyhow::Result<SocketAddr> {
        let address = match protocol {
            Protocol::Http | Protocol::Cbor => self.http,
            Protocol::Resp | Protocol::Memcached => self.other,
        };
        address.with_context(|| format!("{} does not speak {protocol:?}", self.program.name()))
    }

    /// # Errors
    /// It does not answer, or refuses.
    pub(crate) fn http(&self, method: &str, path: &str) -> anyhow::Result<String> {
        ask::http(self.address(Protocol::Http)?, method, path).with_context(|| self.program.name())
    }

    /// The names of the headers that it answers a GET with.
    ///
    /// # Errors
    /// It does not answer.
    pub(crate) fn header_names(&self, path: &str) -> anyhow::Result<Vec<String>> {
        ask::header_names(self.address(Protocol::Http)?, path).with_context(|| self.program.name())
    }

    /// # Errors
    /// It does not answer, or refuses.
    pub(crate) fn resp(&self, command: &str) -> anyhow::Result<String> {
        ask::resp(self.address(Protocol::Resp)?, command).with_context(|| self.program.name())
    }

    /// # Errors
    /// It has another number of keys.
    pub(crate) fn check_keys(&self, keys: u32) -> anyhow::Result<()> {
        let has: u64 = self.resp("DBSIZE")?.parse()?;
        ensure!(has == u64::from(keys), "{} has {has} keys, not {keys}", self.program.name());
        Ok(())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Ends it in order.
    ///
    /// # Errors
    /// It had ended before, or ends with an error.
    pub(crate) fn stop(mut self) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        let status = self.child.wait()?;
        ensure!(status.success(), "{} ended with {status}", self.program.name());
        Ok(())
    }

    /// Ends it as a crash would.
    ///
    /// # Errors
    /// It can't be ended.
    pub(crate) fn kill(mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // One that has been stopped is no news here.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// User and system time of all threads of a process. The scheduler counts in nanoseconds, but forgets a thread with its end; the
/// kernel's ticks of 10 ms count it on.
///
/// # Errors
/// It has ended.
pub(crate) fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let process = Process::new(i32::try_from(pid)?).with_context(|| format!("process {pid} has ended"))?;
    let threads = process.tasks()?.flatten().filter_map(|task| task.schedstat().ok());
    let exact = Duration::from_nanos(threads.map(|thread| thread.sum_exec_runtime).sum());
    let stat = process.stat()?;
    let ticks = (stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64;
    Ok(exact.max(Duration::from_secs_f64(ticks)))
}

/// # Errors
/// It has ended.
pub(crate) fn resident_bytes(pid: u32) -> anyhow::Result<u64> {
    let stat = Process::new(i32::try_from(pid)?).and_then(|process| process.stat());
    Ok(stat.with_context(|| format!("process {pid} has ended"))?.rss_bytes().get())
}

/// Asks now and again, where nobody tells.
///
/// # Errors
/// Those of `is_so`.
pub(crate) fn wait_until(mut is_so: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    // Nobody sends: it is a clock that ticks without a busy loop, which would take a core from the server.
    let (_sender, ticks) = mpsc::channel::<()>();
    while !is_so()? {
        let tick = ticks.recv_timeout(ASK_EVERY);
        ensure!(tick == Err(RecvTimeoutError::Timeout), "the sender is held above");
    }
    Ok(())
}

/// Installs from Debian's packages what is missing of `programs`, and tells so.
///
/// # Errors
/// There are no rights to: then it says what to type.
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
    // No service is started: the benchmark has servers of its own.
    let install =
        format!("apt-get update && RUNLEVEL=1 apt-get install --yes --no-install-recommends {}", missing.join(" "));
    if Process::myself()?.uid()? != 0 {
        bail!(
            "the comparison needs programs that are not installed; as root: {install}; --help says how to leave them out"
        );
    }
    anstream::eprintln!("installing what the comparison needs: {install}");
    let status = Command::new("sh").args(["-c", &install]).status().context("cannot run apt-get")?;
    ensure!(status.success(), "apt-get failed ({status}); --help says how to leave it out");
    Ok(())
}
