//! The operations for which Linux has its own system calls, or files in /proc and /sys. `portable` has the same interface.

use std::fs::{self, File};
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Advice, FallocateFlags, IFlags, fadvise, fallocate, ioctl_getflags, ioctl_setflags};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use rustix::thread::{MembarrierCommand, membarrier};
use rustix::time::{ClockId, clock_gettime};
use socket2::SockRef;

use crate::{ResidentMemory, Unanswered};

/// Whether Linux's own system calls, /proc and /sys are used.
pub const IS_LINUX: bool = true;

/// The maximum length of a Unix socket's path in bytes, excluding the terminating NUL.
pub const SOCKET_PATH_BYTES_MAX: usize = 107;

/// The errors with which a read reports damaged media, or a wrong checksum in the file system.
pub const DAMAGE_ERRORS: &[Errno] = &[Errno::IO, Errno::NODATA, Errno::BADMSG, Errno::UCLEAN];

/// Returns the path of a file in /proc or /sys, or `None` on systems that have no such files.
pub fn kernel_path(path: impl AsRef<Path>) -> Option<PathBuf> {
    Some(path.as_ref().to_owned())
}

/// Flushes the file system that contains `file`.
pub fn sync_file_system(file: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(file)?)
}

/// Reserves disk space for the first `bytes` of a file. Fails with `Unsupported` if the file system cannot do that.
pub fn preallocate(file: &File, bytes: u64) -> io::Result<()> {
    // Disable copy-on-write on btrfs, which would otherwise write outside the preallocated space. The flag must be set while the
    // file is empty. Other file systems neither support nor need it.
    let _ = ioctl_getflags(file).and_then(|flags| ioctl_setflags(file, flags | IFlags::NOCOW));

    change_allocation(file, FallocateFlags::empty(), 0..bytes)
}

/// Frees the disk space of a range, which then reads as zeros. Fails with `Unsupported` if the file system cannot do that.
pub fn punch_hole(file: &File, range: Range<u64>) -> io::Result<()> {
    change_allocation(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range)
}

fn change_allocation(file: &File, flags: FallocateFlags, range: Range<u64>) -> io::Result<()> {
    match retry_on_intr(|| fallocate(file, flags, range.start, range.end - range.start)) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Err(io::ErrorKind::Unsupported.into()),
        result => Ok(result?),
    }
}

/// Starts writing a range to the disk, so that the next fsync takes less time. That fsync reports any write error.
pub fn start_writeback(file: &File, range: Range<u64>) {
    // Linux writes the dirty pages in the range, and keeps them cached.
    let _ = fadvise(file, range.start, NonZero::new(range.end - range.start), Advice::DontNeed);
}

/// A short path to a directory. It is valid until this value is dropped.
pub struct DirectoryAlias(File);

impl DirectoryAlias {
    pub fn new(directory: &Path) -> io::Result<DirectoryAlias> {
        File::open(directory).map(DirectoryAlias)
    }

    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

/// Closes a TCP connection if data that it has sent remains unacknowledged for `timeout`.
pub fn set_unacknowledged_timeout(socket: impl AsFd, timeout: Duration) -> io::Result<()> {
    SockRef::from(&socket).set_tcp_user_timeout(Some(timeout))
}

/// Returns the unanswered attempts of a TCP connection, or `None` if `socket` is not one. The call has no effect on the
/// descriptor, which may therefore have been closed.
pub fn unanswered(socket: RawFd) -> Option<Unanswered> {
    // SAFETY: `tcp_info` is a C struct for which all-zero bytes are a valid value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the call writes at most `length` bytes to `info`, and fails for an invalid descriptor.
    let status =
        unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length) };

    (status == 0).then(|| Unanswered {
        attempts: info.tcpi_retransmits.max(info.tcpi_probes),
        silence: Duration::from_millis(info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv).into()),
    })
}

/// Limits the time between the retransmissions and window probes of a TCP connection. Fails before Linux 6.15.
pub fn limit_probe_interval(socket: impl AsFd, interval: Duration) -> io::Result<()> {
    const TCP_RTO_MAX_MS: libc::c_int = 44;
    let socket = socket.as_fd().as_raw_fd();
    let millis = interval.as_millis() as libc::c_int;
    let length = size_of_val(&millis) as libc::socklen_t;

    // SAFETY: the call reads `length` bytes from `millis`.
    let status =
        unsafe { libc::setsockopt(socket, libc::IPPROTO_TCP, TCP_RTO_MAX_MS, (&raw const millis).cast(), length) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Limits the data that the kernel buffers for a TCP connection before sending it.
pub fn limit_unsent_bytes(socket: impl AsFd, bytes: u32) -> io::Result<()> {
    SockRef::from(&socket).set_tcp_notsent_lowat(bytes)
}

/// Delays an incomplete TCP segment until the connection is shut down, or for at most 200 ms.
pub fn cork(socket: impl AsFd) -> io::Result<()> {
    SockRef::from(&socket).set_tcp_cork(true)
}

/// Another process. The handle never refers to a later process that has the same ID.
pub struct Process(OwnedFd);

impl Process {
    /// Fails with `Errno::SRCH` if there is no such process.
    pub fn open(pid: Pid) -> rustix::io::Result<Process> {
        pidfd_open(pid, PidfdFlags::empty()).map(Process)
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) -> rustix::io::Result<()> {
        pidfd_send_signal(&self.0, Signal::TERM)
    }

    /// Waits up to `timeout` for the process to exit, and returns whether it did.
    ///
    /// Only the fallback calls `_has_finished`, which says whether the process has done the last of its work.
    pub fn wait_for_exit(&self, timeout: Duration, _has_finished: impl Fn() -> bool) -> io::Result<bool> {
        let limit = Timespec::try_from(timeout).map_err(|_| io::Error::other("the timeout is too long"))?;

        // A pidfd becomes readable when its process exits.
        let mut exits = [PollFd::new(&self.0, PollFlags::IN)];
        Ok(retry_on_intr(|| poll(&mut exits, Some(&limit)))? > 0)
    }
}

/// Returns whether a process is known to be exiting. The kernel frees a killed process's memory before it releases its locks.
pub fn is_exiting(pid: Pid) -> bool {
    // The command line reads as empty once the process has released its address space.
    fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).is_ok_and(|line| line.is_empty())
}

/// Makes this process the parent of its descendants when their own parents end, so that [`descendants`] still finds them.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?)
}

/// Makes the command's process get SIGTERM when the thread that starts it ends, even if that thread is killed.
pub fn end_with_parent(command: &mut Command) {
    // SAFETY: the closure makes one system call, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(|| Ok(rustix::process::set_parent_process_death_signal(Some(Signal::TERM))?)) };
}

/// A timer that sends SIGCONT to this process, which continues it even after SIGSTOP.
pub struct WakeTimer(libc::timer_t);

impl WakeTimer {
    pub fn new() -> io::Result<WakeTimer> {
        // SAFETY: all zeros is a valid `sigevent`.
        let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGCONT;

        let mut id = std::ptr::null_mut();
        // SAFETY: both pointers are valid during the call.
        let result = unsafe { libc::timer_create(libc::CLOCK_BOOTTIME, &raw mut event, &raw mut id) };
        if result == 0 { Ok(WakeTimer(id)) } else { Err(io::Error::last_os_error()) }
    }

    /// Replaces the time at which the timer fires, which is a value of [`time_since_boot`].
    pub fn set(&self, since_boot: Duration) -> io::Result<()> {
        // SAFETY: all zeros is a valid `itimerspec`.
        let mut time: libc::itimerspec = unsafe { std::mem::zeroed() };
        time.it_value.tv_sec = since_boot.as_secs() as _;
        time.it_value.tv_nsec = since_boot.subsec_nanos() as _;

        // SAFETY: the timer exists, `time` is valid during the call, and the pointer for the previous time may be null.
        let result = unsafe { libc::timer_settime(self.0, libc::TIMER_ABSTIME, &raw const time, std::ptr::null_mut()) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

impl Drop for WakeTimer {
    fn drop(&mut self) {
        // SAFETY: the timer exists, and is not used again.
        unsafe { libc::timer_delete(self.0) };
    }
}

/// Returns the children of this process, their children, and so on.
pub fn descendants() -> Vec<Pid> {
    // A process can end at any time, so entries that cannot be read are skipped.
    let with_parent = |entry: fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = fs::read(entry.path().join("stat")).ok()?;
        // The program's name is in parentheses, and is followed by the state and the parent.
        let fields = String::from_utf8_lossy(stat.rsplit(|byte| *byte == b')').next()?);
        Some((pid, Pid::from_raw(fields.split_whitespace().nth(1)?.parse().ok()?)?))
    };
    let mut others: Vec<_> = fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(with_parent).collect();

    let mut found = Vec::new();
    let mut parents = vec![rustix::process::getpid()];
    while let Some(parent) = parents.pop() {
        for (child, _) in others.extract_if(.., |(_, its_parent)| *its_parent == parent) {
            found.push(child);
            parents.push(child);
        }
    }
    found
}

/// Lets other threads take precedence over the current thread.
pub fn lower_thread_priority() -> io::Result<()> {
    rustix::process::nice(10)?;
    Ok(())
}

/// Returns the time since boot, including the time spent suspended.
pub fn time_since_boot() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

/// Returns the resident memory of the process, or `None` if the system does not report it.
pub fn resident_memory() -> Option<ResidentMemory> {
    let statm = fs::read_to_string("/proc/self/statm").ok()?;
    let page_bytes = rustix::param::page_size() as u64;
    let field = |index| Some(statm.split(' ').nth(index)?.parse::<u64>().ok()? * page_bytes);

    let bytes = field(1)?;
    Some(ResidentMemory { bytes, anonymous_bytes: bytes.saturating_sub(field(2)?) })
}

/// Returns whether the process may get transparent huge pages.
pub fn are_huge_pages_allowed() -> bool {
    rustix::thread::transparent_huge_pages_are_disabled() == Ok(false)
}

/// Decides whether the process may get further transparent huge pages.
pub fn allow_huge_pages(is_allowed: bool) -> io::Result<()> {
    Ok(rustix::thread::disable_transparent_huge_pages(!is_allowed)?)
}

/// Prepares the process for [`barrier_on_all_threads`], and returns whether that function may be called.
pub fn register_barrier() -> bool {
    membarrier(MembarrierCommand::RegisterPrivateExpedited).is_ok()
}

/// Executes a memory barrier on all threads of the process.
pub fn barrier_on_all_threads() {
    membarrier(MembarrierCommand::PrivateExpedited).expect("membarrier cannot fail after registration");
}
