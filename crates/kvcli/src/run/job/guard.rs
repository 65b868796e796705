//! The guard is a second kvcli process, which leads the job's process group.
//!
//! It reports the signals that the terminal sends to that group, whatever the command does with them. It also kills the job if
//! kvcli dies, or is stopped until the deadline of its lock. The command could not lead the group, because a leader cannot call
//! `setsid`.
//!
//! The guard's standard input is a socket. kvcli sends each `Request` as a line of JSON, and the guard sends each signal's number
//! as a byte.

use std::collections::BTreeSet;
use std::env;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use kvd_platform::{WakeTimer, time_since_boot};
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, getpid};
use serde::{Deserialize, Serialize};

use super::POLL_PERIOD;
use super::signals::{Echoes, Pending, signal_group, signal_process};

/// The only argument of a guard.
const ARGUMENT: &str = "--internal-job-guard";

const REPORTED: [Signal; 5] = [Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTSTP, Signal::SIGTTIN, Signal::SIGTTOU];

/// The byte that the guard sends when it is ready, and in response to `Request::Flush`.
const ACKNOWLEDGEMENT: u8 = 0;

/// The longest time for which a job outlives kvcli.
const ORPHAN_GRACE: Duration = Duration::from_secs(2);

#[derive(Deserialize, Serialize)]
enum Request {
    /// Names another group of the job, or a process that may create one.
    Group(i32),
    /// Sets the time since boot at which the guard kills the job.
    Deadline(Duration),
    /// Asks for an acknowledgement after all signals so far.
    Flush,
}

/// kvcli's handle to the guard. If someone kills the guard, the job continues without it.
pub(super) struct Guard {
    pub(super) pid: Pid,
    pub(super) has_ended: bool,
    socket: UnixStream,
    deadline: Option<Duration>,
    echoes: Echoes,
    flushes_in_flight: usize,
}

impl Guard {
    pub(super) fn spawn() -> io::Result<Guard> {
        let (mut socket, input) = UnixStream::pair()?;
        let child = Command::new(own_program()?)
            .arg0("kvcli")
            .arg(ARGUMENT)
            .process_group(0)
            .stdin(OwnedFd::from(input))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;

        socket.read_exact(&mut [ACKNOWLEDGEMENT])?;
        socket.set_nonblocking(true)?;

        let pid = Pid::from_raw(child.id().cast_signed());
        Ok(Guard { pid, has_ended: false, socket, deadline: None, echoes: Echoes::default(), flushes_in_flight: 0 })
    }

    pub(super) fn add_group(&mut self, pid: Pid) {
        self.send(&Request::Group(pid.as_raw()));
    }

    pub(super) fn set_deadline(&mut self, deadline: Duration) {
        if self.deadline != Some(deadline) && self.send(&Request::Deadline(deadline)) {
            self.deadline = Some(deadline);
        }
    }

    /// Asks the guard to report all signals so far. A Ctrl-Z among them is out of date, and is dropped.
    pub(super) fn flush(&mut self) {
        if self.send(&Request::Flush) {
            self.flushes_in_flight += 1;
        }
    }

    pub(super) fn is_flushing(&self) -> bool {
        self.flushes_in_flight > 0 && !self.has_ended
    }

    /// Drops the report of a signal that kvcli is about to send.
    pub(super) fn ignore_next(&mut self, signal: Signal) {
        if REPORTED.contains(&signal) {
            self.echoes.add(signal);
        }
    }

    /// Returns a signal that the job's group has received.
    pub(super) fn take_signal(&mut self) -> Option<Signal> {
        let mut byte = [0];
        while self.socket.read_exact(&mut byte).is_ok() {
            if byte == [ACKNOWLEDGEMENT] {
                self.flushes_in_flight -= 1;
                continue;
            }

            let signal = Signal::try_from(i32::from(byte[0])).expect("the guard reports only valid signals");
            let is_outdated = signal == Signal::SIGTSTP && self.is_flushing();
            if !is_outdated && !self.echoes.remove(signal) {
                return Some(signal);
            }
        }
        None
    }

    /// Continues the guard after a SIGSTOP to its group.
    pub(super) fn resume(&self) {
        if !self.has_ended {
            signal_process(self.pid, Signal::SIGCONT);
        }
    }

    /// Ends the guard, and leaves the rest of the group alone.
    pub(super) fn dismiss(&mut self) {
        if !self.has_ended {
            signal_process(self.pid, Signal::SIGKILL);
            self.has_ended = waitpid(self.pid, None).is_ok();
        }
    }

    /// Returns `false` if the guard no longer reads requests.
    fn send(&mut self, request: &Request) -> bool {
        let line = serde_json::to_string(request).expect("a request has only numbers") + "\n";
        self.socket.write_all(line.as_bytes()).is_ok()
    }
}

fn own_program() -> io::Result<PathBuf> {
    match kvd_platform::kernel_path("/proc/self/exe") {
        // This link still works after an upgrade has replaced the file.
        Some(link) if link.exists() => Ok(link),
        _ => env::current_exe().or_else(|error| env::args_os().next().map(PathBuf::from).ok_or(error)),
    }
}

/// Runs the guard if this process was started as one.
pub(crate) fn run_if_requested() -> Option<ExitCode> {
    // kvcli reports a guard that fails to start. A guard that has started ends only by SIGKILL.
    env::args_os().skip(1).eq([ARGUMENT]).then(|| run().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

fn run() -> io::Result<()> {
    let pending = Pending::register(&REPORTED)?;
    let mut blocked = SigSet::all();
    for signal in REPORTED {
        blocked.remove(signal);
    }
    blocked.thread_set_mask()?;

    let mut guarded = Guarded { groups: BTreeSet::new(), deadline: Duration::MAX, wake_timer: WakeTimer::new()? };
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_read_timeout(Some(POLL_PERIOD))?;
    socket.write_all(&[ACKNOWLEDGEMENT])?;

    if guarded.serve(&socket, &pending).is_err() {
        let kill_at = guarded.deadline.min(time_since_boot() + ORPHAN_GRACE);
        while let Some(remaining) = kill_at.checked_sub(time_since_boot()) {
            std::thread::sleep(remaining.min(POLL_PERIOD));
            guarded.forget_ended_groups();
        }
    }

    for group in guarded.groups.into_iter().chain([getpid()]) {
        signal_group(group, Signal::SIGKILL);
    }
    Ok(())
}

/// The guard's record of the job.
struct Guarded {
    /// The job's groups, except for the guard's own.
    groups: BTreeSet<Pid>,
    deadline: Duration,
    /// Fires at the deadline, because the guard may be stopped while kvcli cannot continue it.
    wake_timer: WakeTimer,
}

impl Guarded {
    /// Drops the IDs that have become free, before the system reuses them for unrelated processes.
    fn forget_ended_groups(&mut self) {
        self.groups.retain(|id| killpg(*id, None).is_ok() || kill(*id, None).is_ok());
    }

    /// Serves kvcli until the deadline. Fails if kvcli has died.
    fn serve(&mut self, mut socket: &UnixStream, pending: &Pending) -> io::Result<()> {
        let mut reader = BufReader::new(socket);
        let mut line = Vec::new();
        loop {
            let request = match reader.read_until(b'\n', &mut line) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(_) => Some(serde_json::from_slice(&std::mem::take(&mut line))?),
                Err(error) if error.kind() == ErrorKind::WouldBlock => None,
                Err(error) => return Err(error),
            };

            while let Some(signal) = pending.take() {
                socket.write_all(&[signal as u8])?;
            }

            self.forget_ended_groups();
            match request {
                Some(Request::Group(id)) => self.groups.extend([Pid::from_raw(id)]),
                Some(Request::Deadline(deadline)) => {
                    self.deadline = deadline;
                    self.wake_timer.set(deadline)?;
                }
                Some(Request::Flush) => socket.write_all(&[ACKNOWLEDGEMENT])?,
                None if time_since_boot() >= self.deadline => return Ok(()),
                None => {}
            }
        }
    }
}
