//! Tests `kvcli backup` with real servers. `s3` uses SeaweedFS, and the other tests of S3 use `mock`.
//! `rewind` tests the other way to get data back, `kvd rewind`.

mod bucket;
mod cache;
mod capacity;
mod credentials;
mod directory;
mod forks;
mod incomplete;
pub(crate) mod libraries;
mod mirror;
mod mock;
mod prefix;
mod quorum;
pub(crate) mod relay;
mod rewind;
mod s3;
mod schedule;
mod seaweed;
mod standby;
mod tokens;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use kvd_testkit::{Launch, RespConnection, Server};
use tempfile::TempDir;

/// The URL for commands that contact no kvd server.
const NO_SERVER: &str = "http://127.0.0.1:0";

/// Runs kvcli in a temporary directory.
struct Operator {
    home: TempDir,
    launch: Launch,
}

impl Operator {
    fn new() -> Operator {
        Operator { home: tempfile::tempdir().unwrap(), launch: Launch::default() }
    }

    fn set(&mut self, name: &str, value: &str) {
        self.launch.env.push((name.to_owned(), value.to_owned()));
    }

    /// Sets the variables in `text`, which has the form `NAME=VALUE NAME=VALUE`.
    fn set_all(&mut self, text: &str) {
        for (name, value) in text.split(' ').map(|variable| variable.split_once('=').unwrap()) {
            self.set(name, value);
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn command(&self) -> Command {
        let mut command = self.launch.command("kvcli");
        command.env_clear().env("AWS_EC2_METADATA_DISABLED", "true");
        command.envs(self.launch.env.clone()).env("KVD_CONFIG", "/dev/null").env("HOME", self.home.path());
        command.current_dir(&self.home);
        command
    }

    /// Returns the exit code, standard output and standard error. The words of `line` are separated by spaces.
    fn run(&self, url: &str, line: &str) -> (i32, String, String) {
        let output = self.command().args(["--url", url]).args(line.split(' ')).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap(), text(output.stdout).trim_end().to_owned(), text(output.stderr))
    }

    #[track_caller]
    fn ok(&self, url: &str, line: &str) -> String {
        let (code, stdout, stderr) = self.run(url, line);
        assert_eq!(code, 0, "{line}: {stderr}");
        stdout
    }

    /// Returns standard error.
    #[track_caller]
    fn fails(&self, url: &str, line: &str, expected_code: i32, expected_text: &str) -> String {
        let (code, _, stderr) = self.run(url, line);
        assert!(code == expected_code && stderr.contains(expected_text), "{line}: exit code {code}: {stderr}");
        stderr
    }

    /// Returns the sorted records of all databases. An export can round an expiry time by a millisecond.
    fn contents(&self, url: &str) -> Vec<String> {
        let export = self.ok(url, "export --db all").replace("4000000000499", "4000000000500");
        let mut lines: Vec<_> = export.replace("4000000000501", "4000000000500").lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    /// Stores values that compress badly, so that a backup has several parts.
    fn add_megabytes(&self, url: &str, megabytes: usize) {
        let mut state = 1_u32;
        let next = |_| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            state.to_be_bytes()[0]
        };

        fs::write(self.path("value"), (0..1_000_000).map(next).collect::<Vec<_>>()).unwrap();
        for number in 0..megabytes {
            self.ok(url, &format!("set large{number} --value-file value"));
        }
    }
}

/// Runs Redis commands that must succeed.
#[track_caller]
fn run_all(server: &Server, commands: &[&str]) {
    let mut connection = RespConnection::open(server.resp_address());
    for command in commands {
        let reply = connection.run_line(command);
        assert!(!reply.starts_with("(error)"), "{reply}");
    }
}

/// Stores keys of every type in two databases.
fn add_every_type(server: &Server) {
    let long_list = format!("RPUSH long{}", " element".repeat(2_500));
    for database in [0, 15] {
        let commands = [
            &format!("SELECT {database}"),
            "SET string value",
            "SET expiring value PXAT 4000000000500",
            "HSET hash field value",
            "SADD set member",
            "ZADD sorted 1.5 a 2 b",
            "PFADD visitors a b c",
            "XADD stream 1-1 field value",
            "XGROUP CREATE stream workers 0",
            &long_list,
        ];
        run_all(server, &commands);
    }
}
