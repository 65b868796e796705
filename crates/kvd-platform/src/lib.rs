//! The operations that differ between operating systems or processors.
//!
//! | Module | Purpose |
//! |---|---|
//! | `linux` | Linux's own system calls, and its files in /proc and /sys |
//! | `aio` | Linux's calls for a batch of socket transfers |
//! | `portable` | The fallbacks for those operations, which need only POSIX |
//! | `posix` | The operations that need no fallback, but have no safe wrapper |
//! | `processor` | Processor instructions |
//! | `transfer`, `transfers` | Reading and writing many sockets at once |
//!
//! The feature `portable` selects the fallbacks on Linux too. `make test-portable` runs the tests with it.

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod aio;
#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
mod portable;
mod posix;
mod processor;
mod transfer;
mod transfers;

#[cfg(all(target_os = "linux", not(feature = "portable")))]
use aio::SubmissionQueue;
#[cfg(all(target_os = "linux", not(feature = "portable")))]
use linux as system;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
use portable as system;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
use portable::SubmissionQueue;
pub use posix::{CpuTime, cpu_time, is_signal_ignored, physical_memory_bytes, sync_directory};
pub use processor::prefetch;
pub use system::{
    DAMAGE_ERRORS, DirectoryAlias, IS_LINUX, Process, SOCKET_PATH_BYTES_MAX, WakeTimer, adopt_orphans,
    allow_huge_pages, are_huge_pages_allowed, barrier_on_all_threads, cork, descendants, end_with_parent, is_exiting,
    kernel_path, limit_probe_interval, limit_unsent_bytes, lower_thread_priority, preallocate, punch_hole,
    register_barrier, resident_memory, set_unacknowledged_timeout, start_writeback, sync_file_system, time_since_boot,
    unanswered,
};
pub use transfer::{TRANSFERS_MAX, Transfer};
pub use transfers::Transfers;

/// The attempts of a TCP connection to reach its remote host that have had no response.
#[derive(Clone, Copy, Debug)]
pub struct Unanswered {
    /// The number of consecutive retransmissions or probes.
    pub attempts: u8,
    /// The time since the remote host last sent data or an acknowledgement.
    pub silence: std::time::Duration,
}

impl Unanswered {
    /// Returns whether the remote host has been silent for `silence_max`, despite several attempts. A single probe can be lost.
    pub fn exceeds(self, silence_max: std::time::Duration) -> bool {
        self.attempts >= 3 && self.silence >= silence_max
    }
}

/// The resident memory of the process.
#[derive(Clone, Copy, Debug)]
pub struct ResidentMemory {
    pub bytes: u64,
    /// The part of `bytes` that is not backed by a file.
    pub anonymous_bytes: u64,
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn a_process_can_be_terminated_and_awaited() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let process = Process::open(Pid::from_child(&child)).unwrap();
        assert!(!process.wait_for_exit(Duration::from_millis(20), || false).unwrap());

        process.terminate().unwrap();
        assert!(!child.wait().unwrap().success());

        assert!(process.wait_for_exit(Duration::from_secs(60), || false).unwrap());
        assert_eq!(process.terminate(), Err(rustix::io::Errno::SRCH));
    }

    #[test]
    fn killed_process_is_exiting_until_it_is_reaped() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_child(&child);

        // Wait for the echo, because the child may have no command line before that.
        child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        assert!(!is_exiting(pid));

        // Wait for the child to exit, but leave it a zombie.
        child.kill().unwrap();
        waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        assert_eq!(is_exiting(pid), IS_LINUX);

        child.wait().unwrap();
        assert!(!is_exiting(pid));
    }

    #[test]
    fn an_alias_names_the_same_directory() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("d".repeat(200));
        std::fs::create_dir(&directory).unwrap();

        let alias = DirectoryAlias::new(&directory).unwrap();
        std::fs::write(alias.path().join("file"), "text").unwrap();
        assert!(alias.path().as_os_str().len() < SOCKET_PATH_BYTES_MAX / 2);
        drop(alias);

        assert_eq!(std::fs::read_to_string(directory.join("file")).unwrap(), "text");
    }
}
