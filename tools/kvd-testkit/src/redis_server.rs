//! Real Redis and Valkey servers, which `make test-switching` installs.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::nodes::unique_peer_address;
use crate::raw_resp::RespConnection;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The program that a [`RedisServer`] runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flavor {
    Redis,
    Valkey,
}

impl Flavor {
    pub const ALL: [Flavor; 2] = [Flavor::Redis, Flavor::Valkey];

    /// Returns the path of the server program.
    pub fn server_program(self) -> PathBuf {
        let variable = match self {
            Flavor::Redis => "REDIS_SERVER",
            Flavor::Valkey => "VALKEY_SERVER",
        };
        std::env::var_os(variable).unwrap_or_else(|| panic!("set {variable}, or run make test-switching")).into()
    }

    /// Returns the path of the command line client, which is installed beside the server.
    pub fn client_program(self) -> PathBuf {
        self.server_program().with_file_name("redis-cli")
    }
}

/// A running Redis or Valkey server that saves no snapshots by itself. It is killed when the value is dropped.
#[derive(Debug)]
pub struct RedisServer {
    child: Child,
    flavor: Flavor,
    address: SocketAddr,
    directory: TempDir,
}

impl RedisServer {
    /// Starts a server with further lines of redis.conf, and waits until it accepts connections.
    pub fn start(flavor: Flavor, configuration: &str) -> RedisServer {
        let address: SocketAddr = unique_peer_address().parse().expect("the address is valid");
        let directory = tempfile::tempdir().expect("a temporary directory can be created");

        let host = address.ip();
        let port = address.port();
        let file = format!("bind {host}\nport {port}\nprotected-mode no\nsave ''\nlogfile log\n{configuration}\n");
        fs::write(directory.path().join("redis.conf"), file).expect("the configuration can be written");

        let server = RedisServer { child: spawn(flavor, &directory), flavor, address, directory };
        server.when_ready()
    }

    /// Kills the server, and starts it again with the same address and files.
    pub fn restart(mut self) -> RedisServer {
        self.kill();
        self.child = spawn(self.flavor, &self.directory);
        self.when_ready()
    }

    fn when_ready(mut self) -> RedisServer {
        let started = Instant::now();
        while TcpStream::connect(self.address).is_err() {
            let status = self.child.try_wait().expect("the server can be waited for");
            let flavor = self.flavor;
            assert!(status.is_none() && started.elapsed() < START_TIMEOUT, "{flavor:?} did not start: {}", self.log());
            thread::sleep(Duration::from_millis(10));
        }
        self
    }

    pub fn kill(&mut self) {
        // Both calls fail only if the server has already exited.
        drop(self.child.kill());
        drop(self.child.wait());
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the server is running");
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    pub fn connect(&self) -> RespConnection {
        RespConnection::open(self.address)
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }
}

fn spawn(flavor: Flavor, directory: &TempDir) -> Child {
    let mut command = Command::new(flavor.server_program());
    command.arg("redis.conf").current_dir(directory).spawn().expect("the server can be run")
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        self.kill();
    }
}
