//! Injects disk failures, clock changes and socket errors into a real server. A C library, loaded with `LD_PRELOAD`,
//! intercepts the libc calls, so the server needs no test hooks.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{CWD, Mode, mkfifoat};
use tempfile::TempDir;

use crate::server::Launch;

/// Sets the clock offset of all processes whose `FAULTS_CLOCK` names this file.
pub fn set_clock_in(file: &Path, ahead_s: i64) {
    let file = File::options().write(true).create(true).truncate(false).open(file).expect("a file can be made");
    file.write_all_at(&(1_000 * ahead_s).to_ne_bytes(), 0).expect("a file can be written");
}

/// The compiled fault injection library and its control files.
#[derive(Debug)]
pub struct Faults {
    dir: TempDir,
}

/// The system calls that a stalled disk blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskCalls {
    Writes,
    Syncs,
}

/// A stall of a server's disk, which ends when this value is dropped.
#[derive(Debug)]
pub struct Stall(PathBuf);

impl Stall {
    /// Returns whether a system call is blocked.
    pub fn has_blocked_call(&self) -> bool {
        fs::metadata(&self.0).expect("the file exists during the stall").len() > 0
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        fs::remove_file(&self.0).expect("the file exists during the stall");
    }
}

impl Faults {
    /// Compiles the library with `cc`.
    pub fn build() -> Faults {
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        let faults = Faults { dir };
        let source = faults.dir.path().join("faults.c");
        fs::write(&source, include_str!("faults.c")).expect("a file can be written");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-pthread", "-Wall", "-Werror", "-o"]).arg(faults.library()).arg(source);
        let built = compiler.output().expect("there is a C compiler, `cc`");
        assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
        faults
    }

    /// Returns the path of the library, for processes that are not started through `Launch`.
    pub fn library(&self) -> PathBuf {
        self.dir.path().join("faults.so")
    }

    fn switch(&self) -> PathBuf {
        self.dir.path().join("broken")
    }

    fn clock(&self) -> PathBuf {
        self.dir.path().join("clock")
    }

    fn gate(&self) -> PathBuf {
        self.dir.path().join("gate")
    }

    fn preload(&self, args: &[&str], name: &str, value: String) -> Launch {
        let library = self.library().display().to_string();
        let env = vec![("LD_PRELOAD".to_owned(), library), (name.to_owned(), value)];
        Launch { env, ..Launch::with(args) }
    }

    /// Configures a server whose journal syncs fail between calls to `break_syncs` and `restore_syncs`.
    pub fn of_syncs(&self, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_SYNC_WHILE", self.switch().display().to_string())
    }

    /// Configures a server whose writes fail at or after this offset of any file.
    pub fn of_writes_from(&self, offset: u32, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_WRITE_FROM", offset.to_string())
    }

    /// Configures a server whose writes fail with "no space" at or after this offset, even if the space was
    /// preallocated.
    pub fn of_full_writes_from(&self, offset: u32, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_FULL_FROM", offset.to_string())
    }

    /// Configures a server whose disk can be stalled with `stall`.
    pub fn of_stalls(&self, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_STALLS_IN", self.dir.path().display().to_string())
    }

    /// Blocks all later calls of this kind, on any of the server's threads.
    pub fn stall(&self, calls: DiskCalls) -> Stall {
        let name = if calls == DiskCalls::Writes { "stalled-writes" } else { "stalled-syncs" };
        let file = self.dir.path().join(name);
        fs::write(&file, "").expect("a file can be written");
        Stall(file)
    }

    /// Configures a server whose startup blocks until the file returned by `hold` is closed.
    pub fn of_start(&self, args: &[&str]) -> Launch {
        mkfifoat(CWD, self.gate(), Mode::RUSR | Mode::WUSR).expect("a pipe can be made");
        self.preload(args, "FAULTS_SYNC_GATE", self.gate().display().to_string())
    }

    /// Waits until the server has loaded its data and is opening its journal. The server stays blocked until the
    /// returned file is closed.
    pub fn hold(&self) -> File {
        // Opening a FIFO blocks until the other end is opened.
        let held = File::options().write(true).open(self.gate()).expect("a server was launched to be held");
        fs::remove_file(self.gate()).expect("the next sync is not held");
        held
    }

    /// Configures a server that cannot set the socket option that limits unsent bytes.
    pub fn of_unsent_bytes(&self, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_UNSENT", "refused".to_owned())
    }

    /// Configures a server for which a seccomp filter refuses a system call for asynchronous I/O, such as `io_submit`. The name
    /// `container` refuses the calls that a server could use, but that Docker's default profile forbids. `limit` imitates a
    /// full `fs.aio-max-nr`, `sandbox` imitates gVisor, and `fatal` kills the server for any of the calls.
    pub fn of_refused_calls(&self, name: &str, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_REFUSED_CALLS", name.to_owned())
    }

    /// Configures a server for which `io_submit` accepts only some of its transfers, and sends only a part of each write.
    pub fn of_short_submissions(&self, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_SHORT_SUBMISSIONS", "yes".to_owned())
    }

    /// Configures a server whose system clock is controlled by `set_clock`.
    pub fn of_clock(&self, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_CLOCK", self.clock().display().to_string())
    }

    /// Shifts the server's system clock by `ahead_s` seconds, which may be negative. Works before and after the server
    /// starts.
    pub fn set_clock(&self, ahead_s: i64) {
        set_clock_in(&self.clock(), ahead_s);
    }

    /// Makes all later syncs fail.
    pub fn break_syncs(&self) {
        fs::write(self.switch(), "").expect("a file can be written");
    }

    /// Lets syncs succeed again after `break_syncs`.
    pub fn restore_syncs(&self) {
        fs::remove_file(self.switch()).expect("syncs were failing");
    }
}
