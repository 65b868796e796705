//! A disk that fails, a system clock that is set and sockets that lack an option, under a real server: calls of the process are
//! answered by a library that is built by the C compiler and preloaded, so that the server has no seam for it. Knows nothing of
//! what the server does then.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{CWD, Mode, mkfifoat};
use tempfile::TempDir;

use crate::server::Launch;

/// Sets the system clock of the processes that go by this file.
///
/// # Panics
/// When it can't be written.
pub fn set_clock_in(file: &Path, ahead_s: i64) {
    let file = File::options().write(true).create(true).truncate(false).open(file).expect("a file can be made");
    file.write_all_at(&(1_000 * ahead_s).to_ne_bytes(), 0).expect("a file can be written");
}

/// The library, and the switch that it looks at.
#[derive(Debug)]
pub struct Faults {
    dir: TempDir,
}

impl Faults {
    /// Builds the library.
    ///
    /// # Panics
    /// When there is no C compiler.
    pub fn build() -> Faults {
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        let faults = Faults { dir };
        let source = faults.dir.path().join("faults.c");
        fs::write(&source, include_str!("faults.c")).expect("a file can be written");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"]).arg(faults.library()).arg(source);
        let built = compiler.output().expect("there is a C compiler, `cc`");
        assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
        faults
    }

    /// The library, for processes that are started otherwise.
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

    /// A server whose journal can't be synced from [`break_syncs`](Faults::break_syncs) to [`mend_syncs`](Faults::mend_syncs).
    pub fn of_syncs(&self, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_SYNC_WHILE", self.switch().display().to_string())
    }

    /// A server that can't write at this offset of any file, nor behind it.
    pub fn of_writes_from(&self, offset: u32, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_WRITE_FROM", offset.to_string())
    }

    /// A server whose disk has no space for that, although it had promised it.
    pub fn of_full_writes_from(&self, offset: u32, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_FULL_FROM", offset.to_string())
    }

    /// A server that does not come to the end of its start before [`hold`](Faults::hold) has let it.
    ///
    /// # Panics
    /// When a pipe can't be made.
    pub fn of_start(&self, args: &[&str]) -> Launch {
        mkfifoat(CWD, self.gate(), Mode::RUSR | Mode::WUSR).expect("a pipe can be made");
        self.preload(args, "FAULTS_SYNC_GATE", self.gate().display().to_string())
    }

    /// Waits until a server begins its journal, its data being read, and keeps it there as long as the file is open.
    ///
    /// # Panics
    /// When there is no such server.
    pub fn hold(&self) -> File {
        // Opening a pipe waits for its other end.
        let held = File::options().write(true).open(self.gate()).expect("a server was launched to be held");
        fs::remove_file(self.gate()).expect("the next sync is not held");
        held
    }

    /// A server whose system sets no bound on unsent bytes of a connection.
    pub fn of_unsent_bytes(&self, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_UNSENT", "refused".to_owned())
    }

    /// A server whose system clock is as far ahead as [`set_clock`](Faults::set_clock) says.
    pub fn of_clock(&self, args: &[&str]) -> Launch {
        self.preload(args, "FAULTS_CLOCK", self.clock().display().to_string())
    }

    /// Sets the system clock, before a server starts or while it runs; `ahead_s` is below 0 where it is set back.
    ///
    /// # Panics
    /// When a file can't be written.
    pub fn set_clock(&self, ahead_s: i64) {
        set_clock_in(&self.clock(), ahead_s);
    }

    /// From now on syncs fail.
    ///
    /// # Panics
    /// When a file can't be written.
    pub fn break_syncs(&self) {
        fs::write(self.switch(), "").expect("a file can be written");
    }

    /// From now on syncs succeed.
    ///
    /// # Panics
    /// When they did all along.
    pub fn mend_syncs(&self) {
        fs::remove_file(self.switch()).expect("syncs were failing");
    }
}
