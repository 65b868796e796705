//! The fallbacks for the operations of `linux`, which documents them. The comments here say what each fallback lacks.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, RawFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

use crate::{ResidentMemory, Transfer, Unanswered};

pub const IS_LINUX: bool = false;

/// The limit of macOS and the BSDs.
pub const SOCKET_PATH_BYTES_MAX: usize = 103;

pub const DAMAGE_ERRORS: &[Errno] = &[Errno::IO, Errno::BADMSG];

/// The interval between checks of whether a process has exited.
const EXIT_POLL_PERIOD: Duration = Duration::from_millis(5);

pub fn kernel_path(_path: impl AsRef<Path>) -> Option<PathBuf> {
    None
}

/// Flushes all file systems, and then `file`. `sync` reports no errors, and may return before its writes have finished.
pub fn sync_file_system(file: &File) -> io::Result<()> {
    rustix::fs::sync();
    file.sync_all()
}

pub fn preallocate(_file: &File, _bytes: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn punch_hole(_file: &File, _range: Range<u64>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Leaves the writing to the next fsync.
pub fn start_writeback(_file: &File, _range: Range<u64>) {}

/// A symbolic link in a private temporary directory.
pub struct DirectoryAlias(TempDir);

impl DirectoryAlias {
    pub fn new(directory: &Path) -> io::Result<DirectoryAlias> {
        // TMPDIR is too long on macOS.
        let alias = DirectoryAlias(TempDir::with_prefix_in("kvd-", "/tmp")?);
        std::os::unix::fs::symlink(directory.canonicalize()?, alias.path())?;
        Ok(alias)
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().join("link")
    }
}

/// Keeps the system's own timeout, which can be many minutes.
pub fn set_unacknowledged_timeout(_socket: impl AsFd, _timeout: Duration) -> io::Result<()> {
    Ok(())
}

/// Reports nothing, so the system's own timeout for retransmissions applies.
pub fn unanswered(_socket: RawFd) -> Option<Unanswered> {
    None
}

/// Keeps the system's own interval, which can grow to minutes.
pub fn limit_probe_interval(_socket: impl AsFd, _interval: Duration) -> io::Result<()> {
    Ok(())
}

/// Keeps the system's own limit, which is the size of the send buffer.
pub fn limit_unsent_bytes(_socket: impl AsFd, _bytes: u32) -> io::Result<()> {
    Ok(())
}

/// Delays nothing, so a shutdown follows the last data in a segment of its own.
pub fn cork(_socket: impl AsFd) -> io::Result<()> {
    Ok(())
}

/// A process ID, which the system can reuse after the process has exited.
pub struct Process(Pid);

impl Process {
    pub fn open(pid: Pid) -> rustix::io::Result<Process> {
        let process = Process(pid);
        if process.exists() { Ok(process) } else { Err(Errno::SRCH) }
    }

    pub fn terminate(&self) -> rustix::io::Result<()> {
        kill_process(self.0, Signal::TERM)
    }

    /// A process seems to exist until its parent has reaped it, so the wait also ends when `has_finished` returns true.
    pub fn wait_for_exit(&self, timeout: Duration, has_finished: impl Fn() -> bool) -> io::Result<bool> {
        let started = Instant::now();
        while self.exists() && !has_finished() {
            if started.elapsed() >= timeout {
                return Ok(false);
            }
            std::thread::sleep(EXIT_POLL_PERIOD);
        }
        Ok(true)
    }

    fn exists(&self) -> bool {
        test_kill_process(self.0) != Err(Errno::SRCH)
    }
}

pub fn is_exiting(_pid: Pid) -> bool {
    false
}

/// Does nothing, because POSIX gives all orphans to the first process.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

/// Does nothing, because POSIX does not signal the end of a parent.
pub fn end_with_parent(_command: &mut std::process::Command) {}

/// Never fires, because some systems lack the POSIX timers that can send SIGCONT.
pub struct WakeTimer(());

impl WakeTimer {
    pub fn new() -> io::Result<WakeTimer> {
        Ok(WakeTimer(()))
    }

    pub fn set(&self, _since_boot: Duration) -> io::Result<()> {
        Ok(())
    }
}

/// Returns no processes, because POSIX cannot list them.
pub fn descendants() -> Vec<Pid> {
    Vec::new()
}

/// Keeps the priority, because POSIX can only change that of the whole process.
pub fn lower_thread_priority() -> io::Result<()> {
    Ok(())
}

/// On macOS, the monotonic clock includes the time spent suspended. On other systems, it may not.
pub fn time_since_boot() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
}

pub fn resident_memory() -> Option<ResidentMemory> {
    None
}

pub fn are_huge_pages_allowed() -> bool {
    false
}

pub fn allow_huge_pages(_is_allowed: bool) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn register_barrier() -> bool {
    false
}

pub fn barrier_on_all_threads() {
    unreachable!("the barrier cannot be registered");
}

/// Attempts no transfer, so each one needs a system call of its own.
pub(crate) struct SubmissionQueue;

impl SubmissionQueue {
    pub(crate) fn open() -> io::Result<SubmissionQueue> {
        Ok(SubmissionQueue)
    }

    pub(crate) fn submit(&mut self, _transfers: &mut [Transfer<'_>]) -> io::Result<()> {
        Ok(())
    }

    pub(crate) fn close(self) {}
}
