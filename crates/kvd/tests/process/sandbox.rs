//! Helpers for running `kvd` commands in a temporary directory and capturing their output.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use serde_json::Value;

/// A temporary directory for running `kvd`. Dropping it stops the server of its data directory.
pub(crate) struct Sandbox {
    pub(crate) dir: tempfile::TempDir,
}

/// The exit code and output of a command.
pub(crate) struct Outcome {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Kills a server with SIGKILL and waits until it has exited.
pub(crate) fn kill(pid: Pid) {
    let process = pidfd_open(pid, PidfdFlags::empty()).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
    poll(&mut [PollFd::new(&process, PollFlags::IN)], None).unwrap();
}

impl Sandbox {
    pub(crate) fn new() -> Sandbox {
        Sandbox { dir: tempfile::tempdir().unwrap() }
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns a `kvd` command with only these arguments, isolated from the user's environment variables and files.
    pub(crate) fn bare_command(&self, args: &[&str]) -> Command {
        self.isolate(Command::new(env!("CARGO_BIN_EXE_kvd")), args)
    }

    /// Works like [`Sandbox::bare_command`], but never runs `kvd` as root, so the default data directory is in the sandbox.
    pub(crate) fn unprivileged_command(&self, args: &[&str]) -> Command {
        self.isolate(crate::unprivileged::kvd(), args)
    }

    fn isolate(&self, mut command: Command, args: &[&str]) -> Command {
        command.env_clear().env("HOME", self.dir.path()).env("KVD_CONFIG", "/dev/null");
        command.env("XDG_RUNTIME_DIR", self.dir.path().join("run"));
        // Use a free port, because concurrent tests cannot share the default one.
        command.env("KVD_RESP__LISTEN", "127.0.0.1:0");
        command.current_dir(self.dir.path()).stdin(Stdio::null()).args(args);
        command
    }

    /// Returns a command that runs a shell script in the environment of [`Sandbox::bare_command`], with `kvd` on its path.
    pub(crate) fn shell(&self, script: &str) -> Command {
        let kvd = self.bare_command(&[]);
        let programs = std::path::Path::new(kvd.get_program()).parent().unwrap();

        let mut shell = Command::new("bash");
        shell.env_clear().envs(kvd.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shell.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
        shell.env("TMPDIR", self.dir.path()).current_dir(self.dir.path()).stdin(Stdio::null()).args(["-ec", script]);
        shell
    }

    pub(crate) fn sh(&self, script: &str) -> Outcome {
        Outcome::of(self.shell(script).output().unwrap())
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    /// Opens a Redis connection to the server in `data`.
    pub(crate) fn connect(&self) -> kvd_testkit::RespConnection {
        let ready: Value = serde_json::from_slice(&fs::read(self.data().join("kvd.ready")).unwrap()).unwrap();
        kvd_testkit::RespConnection::open(ready["resp"][0].as_str().unwrap().parse().unwrap())
    }

    /// Returns what CONFIG GET shows for a parameter of the server in `data`.
    pub(crate) fn parameter(&self, name: &str) -> String {
        self.connect().run_line(&format!("CONFIG GET {name}"))
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = self.bare_command(args);
        command.args(["--data-dir", "data"]);
        command
    }

    pub(crate) fn kvd(&self, args: &[&str]) -> Outcome {
        Outcome::of(self.command(args).output().unwrap())
    }

    pub(crate) fn start(&self) -> Outcome {
        self.kvd(&["start", "--listen", "127.0.0.1:0", "--log-format", "json"])
    }

    pub(crate) fn pid(&self) -> Pid {
        let pid = fs::read_to_string(self.data().join("kvd.pid")).unwrap();
        Pid::from_raw(pid.trim_end().parse().unwrap()).unwrap()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // Stop any server that the test left running, and ignore errors.
        drop(self.command(&["stop", "--force", "--timeout", "10s"]).output());
    }
}

impl Outcome {
    pub(crate) fn of(output: Output) -> Outcome {
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Outcome { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
    }

    #[track_caller]
    pub(crate) fn exits_with(self, code: i32) -> Outcome {
        assert_eq!(self.code, Some(code), "stdout: {}\nstderr: {}", self.stdout, self.stderr);
        self
    }

    /// Asserts that the server started, and parses its JSON startup line.
    #[track_caller]
    pub(crate) fn ready(self) -> Value {
        let outcome = self.exits_with(0);
        assert_eq!(outcome.stdout.lines().count(), 1, "{}", outcome.stdout);
        serde_json::from_str(&outcome.stdout).unwrap()
    }
}
