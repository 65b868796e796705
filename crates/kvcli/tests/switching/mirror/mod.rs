//! Tests `kvcli mirror` with a Redis or Valkey source.

mod check;
mod cluster;
mod contents;
mod copying;
mod cutover;
mod endpoints;
mod faults;
mod hosted;
mod libraries;
mod recipe;
mod refusals;
pub(crate) mod relay;
mod reports;
mod security;
mod seeded;
mod verify;
mod writer;

use std::fs;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use kvd_testkit::{Flavor, Launch, RedisServer, RespConnection, Server, wait_for_exit};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::NamedTempFile;

use self::writer::Writer;

/// Starts a source that sends a snapshot without delay.
fn start_source(flavor: Flavor, configuration: &str) -> RedisServer {
    RedisServer::start(flavor, &format!("repl-diskless-sync-delay 0\n{configuration}"))
}

fn stores(from: &str, to: &str) -> String {
    format!("--from {from} --to {to}")
}

/// Runs one Redis command on each line. All of them must succeed.
#[track_caller]
fn run_all(address: SocketAddr, commands: &str) {
    let mut connection = RespConnection::open(address);
    for command in commands.lines() {
        let reply = connection.run_line(command);
        assert!(!reply.starts_with("(error)"), "{command:.80}: {reply}");
    }
}

fn ask(address: SocketAddr, command: &str) -> String {
    RespConnection::open(address).run_line(command)
}

#[track_caller]
fn assert_info_has(source: &RedisServer, section: &str, text: &str) {
    let info = ask(source.address(), &format!("INFO {section}"));
    assert!(info.contains(text), "expected {text} in {info}");
}

#[track_caller]
fn wait_until(description: &str, mut is_true: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_true() {
        assert!(Instant::now() < deadline, "timed out while waiting until {description}");
        thread::sleep(Duration::from_millis(20));
    }
}

fn start_writer(address: SocketAddr) -> Writer {
    Writer::start(vec![address], false, 1)
}

/// Starts a replica, and waits until it has the primary's data.
fn start_replica(flavor: Flavor, primary: &RedisServer, configuration: &str) -> RedisServer {
    let address = primary.address();
    let source = format!("replicaof {} {}\nreplica-announce-ip {}", address.ip(), address.port(), address.ip());
    let replica = start_source(flavor, &format!("{source}\n{configuration}"));

    wait_until("the replica is online", || {
        ask(address, "INFO replication").contains(&format!("port={},state=online", replica.address().port()))
            && ask(replica.address(), "INFO replication").contains("master_link_status:up")
    });
    replica
}

fn is_primary(server: &RedisServer) -> bool {
    ask(server.address(), "INFO replication").contains("role:master")
}

/// Returns a client that writes to the target of a mirror, under the mirror's writer name.
fn as_mirror(target: &Server) -> kvd_client::blocking::Client {
    let client =
        kvd_client::blocking::Client::new(kvd_client::Client::builder(&target.url()).build().unwrap()).unwrap();
    client.as_writer(client.access().unwrap().writer.unwrap())
}

/// Builds a `kvcli mirror` command. The words of `line` are separated by spaces.
fn mirror_command(line: &str) -> Command {
    let mut command = Launch::default().command("kvcli");
    command.env_clear().env("KVD_CONFIG", "/dev/null").env("HOME", "/nonexistent");
    command.arg("mirror").args(line.split(' ')).stdin(Stdio::null());
    command
}

/// Runs a command, checks its exit code and its output, and returns the output.
#[track_caller]
fn expect(command: &mut Command, code: i32, text: &str) -> String {
    let output = command.output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && printed.contains(text), "{}: {printed}", output.status);
    printed
}

#[track_caller]
fn mirror(line: &str, code: i32, text: &str) -> String {
    expect(&mut mirror_command(line), code, text)
}

/// Cuts over, with a pause that even a slow machine can keep.
#[track_caller]
fn cut_over(stores: &str) -> String {
    mirror(&format!("cutover --max-pause 1m {stores}"), 0, "the target accepts writes")
}

fn status(to: &str) -> Value {
    let output = mirror_command(&format!("status --json --to {to}")).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// A kvcli process in the background. Dropping the value kills it.
struct Running {
    child: Child,
    log: NamedTempFile,
}

impl Running {
    fn spawn(command: &mut Command) -> Running {
        let log = NamedTempFile::new().unwrap();
        Running { child: command.stderr(log.reopen().unwrap()).spawn().unwrap(), log }
    }

    /// Starts `kvcli mirror run`, and waits until it has caught up.
    #[track_caller]
    fn following(from: &str, to: &str) -> Running {
        let mut running = Running::spawn(&mut mirror_command(&format!("run {}", stores(from, to))));
        running.catch_up(to);
        running
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Waits until the mirror reports that the target has all writes that were acknowledged before the call.
    #[track_caller]
    fn catch_up(&mut self, to: &str) {
        let started_at = Instant::now();
        wait_until("the mirror has caught up", || {
            assert!(self.child.try_wait().unwrap().is_none(), "the mirror has stopped");
            let elapsed_ms = started_at.elapsed().as_millis() as u64;
            status(to)["lag_ms"].as_u64().is_some_and(|lag_ms| lag_ms + 1 < elapsed_ms)
        });
    }

    #[track_caller]
    fn expect_exit(mut self, code: i32, text: &str) {
        assert_eq!(wait_for_exit(&mut self.child).code(), Some(code));
        assert!(self.log().contains(text), "expected {text}");
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).unwrap();
        if thread::panicking() {
            // The test is already failing, so ignore write errors.
            let _ = writeln!(io::stderr(), "{}", self.log());
        }
    }
}
