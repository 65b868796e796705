//! The operations that differ between Linux and other Unix systems.

use std::fs::File;
use std::io;

/// Flushes an open directory to stable storage.
///
/// On Apple systems, `fsync` leaves the data in the drive's cache, so this function uses `F_FULLFSYNC` if the file system
/// supports it. [`File::sync_all`] already uses `F_FULLFSYNC` for files.
pub(crate) fn sync_open_dir(directory: &File) -> rustix::io::Result<()> {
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

/// Flushes the file system that contains `file`.
#[cfg(target_os = "linux")]
pub(crate) fn sync_file_system(file: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(file)?)
}

/// Flushes all file systems, and then `file`. This is weaker than `syncfs` on Linux, because `sync` reports no errors and
/// may return before its writes have finished.
#[cfg(not(target_os = "linux"))]
pub(crate) fn sync_file_system(file: &File) -> io::Result<()> {
    rustix::fs::sync();
    file.sync_all()
}

/// Returns whether the process ignores `signal`. A process can inherit ignored signals from its parent.
#[cfg(target_os = "linux")]
pub(crate) fn is_signal_ignored(signal: i32) -> bool {
    // Without /proc, assume that no signal is ignored.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default();

    // Bit 0 is signal 1.
    mask & (1 << (signal - 1)) != 0
}

/// Returns whether the process ignores `signal`. A process can inherit ignored signals from its parent.
#[cfg(not(target_os = "linux"))]
pub(crate) fn is_signal_ignored(signal: i32) -> bool {
    // SAFETY: `sigaction` is a C struct for which all-zero bytes are a valid value.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: Without a new action, the call only writes the current action to `action`.
    let status = unsafe { libc::sigaction(signal, std::ptr::null(), &raw mut action) };

    status == 0 && action.sa_sigaction == libc::SIG_IGN
}

#[cfg(test)]
mod tests {
    use signal_hook::consts::{SIGKILL, SIGPIPE};

    use super::*;

    #[test]
    fn ignored_signals_are_detected() {
        // The Rust runtime ignores SIGPIPE, and no process can ignore SIGKILL.
        assert!(is_signal_ignored(SIGPIPE));
        assert!(!is_signal_ignored(SIGKILL));
    }
}
