//! The operations that every supported system has.

use std::fs::File;
use std::time::Duration;

/// Flushes an open directory to stable storage.
///
/// On Apple systems, `fsync` leaves the data in the drive's cache, so this function uses `F_FULLFSYNC` if the file system
/// supports it. [`File::sync_all`] and [`File::sync_data`] already use `F_FULLFSYNC`.
pub fn sync_directory(directory: &File) -> rustix::io::Result<()> {
    #[cfg(target_vendor = "apple")]
    {
        use rustix::io::Errno;

        match rustix::fs::fcntl_fullfsync(directory) {
            Err(Errno::INVAL | Errno::NOTSUP | Errno::NOTTY) => {}
            synced => return synced,
        }
    }

    rustix::fs::fsync(directory)
}

/// Returns whether the process ignores `signal`. A process can inherit ignored signals from its parent.
pub fn is_signal_ignored(signal: i32) -> bool {
    // SAFETY: `sigaction` is a C struct for which all-zero bytes are a valid value.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: without a new action, the call only writes the current action to `action`.
    let status = unsafe { libc::sigaction(signal, std::ptr::null(), &raw mut action) };

    status == 0 && action.sa_sigaction == libc::SIG_IGN
}

/// Returns the size of the machine's memory, or `None` if the system does not report it.
pub fn physical_memory_bytes() -> Option<usize> {
    // SAFETY: `sysconf` accepts any name, and accesses no memory of the caller.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    Some(usize::try_from(pages).ok()?.saturating_mul(rustix::param::page_size()))
}

/// The processor time that the process has used.
#[derive(Clone, Copy, Debug)]
pub struct CpuTime {
    pub user: Duration,
    pub system: Duration,
}

/// Returns the processor time of all threads, or `None` if the system does not report it.
pub fn cpu_time() -> Option<CpuTime> {
    // SAFETY: `rusage` is a C struct for which all-zero bytes are a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the call only writes to `usage`.
    let status = unsafe { libc::getrusage(libc::RUSAGE_SELF, &raw mut usage) };

    let duration = |time: libc::timeval| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1_000);
    (status == 0).then(|| CpuTime { user: duration(usage.ru_utime), system: duration(usage.ru_stime) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_detected() {
        // The Rust runtime ignores SIGPIPE, and no process can ignore SIGKILL.
        assert!(is_signal_ignored(libc::SIGPIPE));
        assert!(!is_signal_ignored(libc::SIGKILL));
    }

    #[test]
    fn the_system_reports_its_memory_and_the_used_time() {
        assert!(physical_memory_bytes().unwrap() >= 64 << 20);

        let CpuTime { user, system } = cpu_time().unwrap();
        assert!(user + system > Duration::ZERO);
    }
}
