//! Tests `kvd token import --redis`, and the rate limit on wrong passwords.

mod agreement;
mod clusters;
mod files;
mod rate_limit;
mod rights;

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use kvd_testkit::{Launch, Server};
use tempfile::TempDir;

const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

/// The number of different wrong passwords that an address may send in `WINDOW`.
const GUESSES_MAX: usize = 30;

const WINDOW: Duration = Duration::from_secs(60);

/// A directory with a token file, and a kvd.toml that names the file.
struct Setup(TempDir);

impl Setup {
    fn new() -> Setup {
        let setup = Setup(tempfile::tempdir().unwrap());
        let settings = format!("security.tokens = '{}'\n", setup.path("tokens.toml").display());
        fs::write(setup.path("kvd.toml"), settings).unwrap();
        setup
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn config_flag(&self) -> String {
        format!("--config={}", self.path("kvd.toml").display())
    }

    fn start(&self) -> Server {
        Server::start_with(&[&self.config_flag()])
    }

    /// Returns a `kvd token` command for the server with this data directory.
    fn command(&self, data_dir: &Path, args: &[&str]) -> Command {
        let mut command = Launch::default().command("kvd");
        command.current_dir(self.0.path()).arg("token").args(args);
        command.arg(self.config_flag()).arg("--data-dir").arg(data_dir);
        command
    }

    /// Runs `kvd token` while no server is running.
    fn token(&self, args: &[&str]) -> Output {
        self.command(&self.path("data"), args).output().unwrap()
    }

    /// Imports `users` from a file while no server is running.
    fn import(&self, users: impl AsRef<[u8]>, flags: &[&str]) -> Output {
        fs::write(self.path("users"), users).unwrap();
        self.token(&[&["import", "--redis", "users"], flags].concat())
    }

    /// Imports `users` from standard input into a running server.
    fn import_into(&self, server: &Server, users: &str) -> Output {
        let mut command = self.command(&server.data_dir(), &["import", "--redis", "-"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(users.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    }
}

/// Returns the standard output of a command that has succeeded. Every password in these tests contains `s3cret`.
#[track_caller]
fn succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    assert!(!format!("{output:?}").contains("s3cret"), "{output:?}");
    String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Sends requests from the address `127.0.0.HOST` on a new connection, and returns the first `count` lines of the responses.
fn exchange(host: u8, server: SocketAddr, requests: &str, count: usize) -> Vec<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let mut stream = runtime.block_on(async {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::new(127, 0, 0, host), 0).into()).unwrap();
        socket.connect(server).await.unwrap().into_std().unwrap()
    });
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(120))).unwrap();

    stream.write_all(requests.as_bytes()).unwrap();
    BufReader::new(stream).lines().take(count).map(Result::unwrap).collect()
}

/// Returns whether AUTH succeeds from the address `127.0.0.HOST`.
fn resp_accepts(host: u8, server: &Server, credentials: &str) -> bool {
    let response = exchange(host, server.resp_address(), &format!("AUTH {credentials}\r\n"), 1).concat();
    assert!(response == "+OK" || response == format!("-{WRONG_PASSWORD}"), "{response}");
    response == "+OK"
}

/// Returns the status of a REST request without a body from the address `127.0.0.HOST`.
fn rest_status(host: u8, server: &Server, line: &str, secret: &str) -> u16 {
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {secret}\r\nContent-Length: 0");
    let response = exchange(host, server.address(), &format!("{line} HTTP/1.1\r\n{headers}\r\n\r\n"), 1).concat();
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Asserts that a login was rejected, unless the machine is so slow that the guesses since `started` may have expired.
#[track_caller]
fn assert_limited(is_accepted: bool, started: Instant) {
    assert!(!is_accepted || started.elapsed() >= WINDOW, "the right password was accepted despite the limit");
}
