//! Locates the binaries under test, and runs `kvd` servers on free ports with temporary data directories.

use std::env;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, kill_process, pidfd_open, waitid};
use serde_json::Value;
use tempfile::TempDir;

/// The time in seconds after which a stopping server is considered to hang.
const EXIT_TIMEOUT_S: u64 = 60;

/// A running `kvd serve`, killed when this is dropped.
#[derive(Debug)]
pub struct Server {
    child: Child,
    /// The server's stdout, which stays open although nothing is written after the startup line.
    stdout: BufReader<ChildStdout>,
    address: SocketAddr,
    launch: Launch,
    /// The RESP address, or `None` if the Redis protocol is disabled.
    resp_address: Option<SocketAddr>,
    /// The Sentinel address, or `None` if Sentinel discovery is disabled.
    sentinel_address: Option<SocketAddr>,
    /// The temporary directory that contains the data directory and the log.
    dir: TempDir,
}

/// The options for starting a server.
#[derive(Clone, Debug, Default)]
pub struct Launch {
    /// Extra flags for `kvd serve`.
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    /// A wrapper command, such as `nsenter`, that runs the server.
    pub under: Vec<String>,
    /// The directory of the binaries, if they are not those of the workspace.
    pub bin_dir: Option<PathBuf>,
}

impl Launch {
    pub fn with(args: &[&str]) -> Launch {
        Launch { args: args.iter().map(|arg| (*arg).to_owned()).collect(), ..Launch::default() }
    }

    /// Returns a command that runs a workspace binary with this wrapper and environment, but without `args`.
    pub fn command(&self, name: &str) -> Command {
        let binary = self.bin_dir.as_ref().map_or_else(|| binary(name), |dir| dir.join(name));
        let mut command = match &self.under[..] {
            [] => Command::new(binary),
            [program, args @ ..] => {
                let mut command = Command::new(program);
                command.args(args).arg(binary);
                command
            }
        };

        // Isolate the test from the caller's environment and from any kvd.toml on the host.
        for (variable, _) in env::vars_os().filter(|(variable, _)| variable.as_encoded_bytes().starts_with(b"KVD_")) {
            command.env_remove(variable);
        }
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command.env("KVD_CONFIG", "/dev/null").envs(self.env.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null());
        command
    }
}

impl Server {
    /// Starts a server on a free port of 127.0.0.1 and waits until it is ready. Panics with its log if it fails to
    /// start.
    pub fn start() -> Server {
        Server::start_with(&[])
    }

    /// Starts a server with extra `kvd serve` flags.
    pub fn start_with(args: &[&str]) -> Server {
        Server::launched(Launch::with(args))
    }

    /// Starts a server with these launch options.
    pub fn launched(launch: Launch) -> Server {
        Server::prepared(launch, |_| {})
    }

    /// Calls `prepare` with the path of the data directory, which does not exist yet, and then starts a server.
    pub(crate) fn prepared(launch: Launch, prepare: impl FnOnce(&Path)) -> Server {
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        prepare(&data_dir(dir.path()));
        let Spawned { child, stdout, address, resp_address, sentinel_address } = spawn(dir.path(), &launch);
        Server { child, stdout, address, launch, resp_address, sentinel_address, dir }
    }

    pub fn launch(&self) -> &Launch {
        &self.launch
    }

    /// Returns the launch options, so that they can be changed before a [`restart`](Server::restart).
    pub fn launch_mut(&mut self) -> &mut Launch {
        &mut self.launch
    }

    /// Runs `kvd serve` again on this data directory, expects it to exit, and returns its output.
    pub fn failing_start(&self) -> Output {
        let mut command = serve(self.dir.path(), &self.launch);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("kvd can be run");
        wait_for_exit(&mut child);
        child.wait_with_output().expect("the output can be read")
    }

    /// Returns the address of the REST API.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address of the Redis protocol. Panics if the server was started with `--resp off`.
    pub fn resp_address(&self) -> SocketAddr {
        self.resp_address.expect("the Redis protocol is served")
    }

    /// Returns the address of the Sentinel port. Panics if the server was started without `--sentinel`.
    pub fn sentinel_address(&self) -> SocketAddr {
        self.sentinel_address.expect("Sentinel discovery is enabled")
    }

    /// Returns the URL to pass to `kvcli --url`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn data_dir(&self) -> PathBuf {
        data_dir(self.dir.path())
    }

    pub fn log_file(&self) -> PathBuf {
        log_file(self.dir.path())
    }

    /// Returns the server's log, including the lines from before any restart.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).expect("the server's log can be read")
    }

    /// Sends a signal. Waits for the server to react only if the signal is SIGSTOP.
    pub fn signal(&self, signal: Signal) {
        let pid = pid_of(&self.child);
        kill_process(pid, signal).expect("the server is running");

        // The other threads keep serving requests until the thread that receives the signal is scheduled.
        if signal == Signal::STOP {
            let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(pid), options).expect("the server can be waited for");
        }
    }

    /// Sends SIGTERM and waits for the server to exit.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait()
    }

    /// Waits for the server to exit after a [`signal`](Server::signal).
    pub fn wait(&mut self) -> ExitStatus {
        wait_for_exit(&mut self.child)
    }

    /// Returns everything written to stdout after the startup line. Call this after the server has exited.
    pub fn further_output(&mut self) -> String {
        let mut output = String::new();
        self.stdout.read_to_string(&mut output).expect("the server's output can be read");
        output
    }

    /// Kills the server with SIGKILL to simulate a crash.
    pub fn kill(&mut self) {
        self.child.kill().expect("the server can be killed");
        self.child.wait().expect("the server can be waited for");
    }

    /// Restarts a stopped or killed server with the same arguments and data directory, on new ports.
    pub fn restart(&mut self) {
        let Spawned { child, stdout, address, resp_address, sentinel_address } = spawn(self.dir.path(), &self.launch);
        self.child = child;
        self.stdout = stdout;
        self.address = address;
        self.resp_address = resp_address;
        self.sentinel_address = sentinel_address;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore errors, because the server may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Returns the path of a workspace binary. Panics if it is missing, which can happen because cargo builds only the
/// binaries of the crate under test.
pub fn binary(name: &str) -> PathBuf {
    find_binary(name).unwrap_or_else(|| {
        panic!("cannot find `{name}` near {}: build it with `cargo build -p {name}`", running_test().display())
    })
}

/// Returns the path of a workspace binary, or `None` if it has not been built.
pub(crate) fn find_binary(name: &str) -> Option<PathBuf> {
    // A test is target/debug/build/PACKAGE/HASH/out/TEST, a tool is target/debug/TOOL, and the binary is target/debug/kvd.
    let program = running_test();
    let is_test = program.parent()?.ends_with("out");
    let directory = program.ancestors().nth(if is_test { 5 } else { 1 })?;
    Some(directory.join(name)).filter(|path| path.is_file())
}

fn running_test() -> PathBuf {
    env::current_exe().expect("the running test is a file")
}

/// Waits for a process to exit. Panics after one minute.
pub fn wait_for_exit(child: &mut Child) -> ExitStatus {
    let handle = pidfd_open(pid_of(child), PidfdFlags::empty()).expect("the process has not been waited for");
    let limit = Timespec::try_from(Duration::from_secs(EXIT_TIMEOUT_S)).expect("a minute fits");
    let ended = poll(&mut [PollFd::new(&handle, PollFlags::IN)], Some(&limit)).expect("a process can be polled");
    assert_eq!(ended, 1, "process {} did not exit within {EXIT_TIMEOUT_S} s", child.id());
    child.wait().expect("the process can be waited for")
}

struct Spawned {
    child: Child,
    stdout: BufReader<ChildStdout>,
    address: SocketAddr,
    resp_address: Option<SocketAddr>,
    sentinel_address: Option<SocketAddr>,
}

fn serve(dir: &Path, launch: &Launch) -> Command {
    let mut command = launch.command("kvd");
    command
        .args(["serve", "--listen", "127.0.0.1:0", "--set", "resp.listen=127.0.0.1:0"])
        .args(["--log-format", "json", "--data-dir"])
        .arg(data_dir(dir))
        .args(&launch.args)
        .current_dir(dir);
    command
}

fn spawn(dir: &Path, launch: &Launch) -> Spawned {
    let log = File::options().append(true).create(true).open(log_file(dir)).expect("the log can be written");
    let mut child = serve(dir, launch).stdout(Stdio::piped()).stderr(log).spawn().expect("kvd can be run");

    let mut line = String::new();
    let mut stdout = BufReader::new(child.stdout.take().expect("stdout is piped"));
    stdout.read_line(&mut line).expect("the startup line can be read");
    let address = address_in(&line, "listen").unwrap_or_else(|| {
        drop(child.kill());
        let status = child.wait().expect("the server can be waited for");
        let log = fs::read_to_string(log_file(dir)).unwrap_or_default();
        panic!("kvd did not become ready ({status}); it printed {line:?} and logged:\n{log}")
    });
    Spawned {
        child,
        stdout,
        address,
        resp_address: address_in(&line, "resp"),
        sentinel_address: address_in(&line, "sentinel"),
    }
}

fn address_in(startup_line: &str, key: &str) -> Option<SocketAddr> {
    let ready: Value = serde_json::from_str(startup_line).ok()?;
    ready[key][0].as_str()?.parse().ok()
}

fn data_dir(dir: &Path) -> PathBuf {
    dir.join("data")
}

fn log_file(dir: &Path) -> PathBuf {
    dir.join("kvd.log")
}

fn pid_of(child: &Child) -> Pid {
    Pid::from_child(child)
}
