//! Finds and signals the processes of a job.
//!
//! Programs such as `timeout` and `setsid` leave the job's process group. kvcli follows the command itself on every system, and
//! finds the groups of the other descendants on Linux.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{ChildStdin, Command, ExitStatus};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid, getpgrp};
use rustix::process::{WaitOptions, wait};

use super::guard::Guard;
use super::signals::{signal_group, signal_process};

/// A scan for groups reads all of the system's processes, so the pause after it is this many times as long as the scan.
const SCAN_PAUSE_FACTOR: u32 = 200;
const SCAN_PAUSE_MIN: Duration = Duration::from_millis(100);
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) struct Processes {
    pub(super) guard: Guard,
    command: Option<Pid>,
    /// The command's status, once it has ended.
    pub(super) status: Option<ExitStatus>,
    /// The groups that have been sent SIGTERM. Many programs abort their cleanup at a second one.
    terminated: Vec<Pid>,
    /// Whether `terminate_once` has run. Groups that appear later belong to the job's cleanup.
    is_terminating: bool,
    /// The groups that the last scan has found.
    reported: BTreeSet<Pid>,
    next_scan_at: Instant,
}

impl Processes {
    /// Creates a process group that contains only the guard.
    pub(super) fn new() -> io::Result<Processes> {
        let guard = Guard::spawn()
            .map_err(|error| io::Error::other(format!("cannot start a second kvcli process to guard it: {error}")))?;
        Ok(Processes {
            guard,
            command: None,
            status: None,
            terminated: Vec::new(),
            is_terminating: false,
            reported: BTreeSet::new(),
            next_scan_at: Instant::now() + SCAN_PAUSE_MIN,
        })
    }

    pub(super) fn spawn(&mut self, mut command: Command) -> io::Result<Option<ChildStdin>> {
        kvd_platform::end_with_parent(&mut command);
        let child = command.process_group(self.group().as_raw()).spawn()?;

        let pid = Pid::from_raw(child.id().cast_signed());
        self.command = Some(pid);
        self.guard.add_group(pid);
        Ok(child.stdin)
    }

    pub(super) fn group(&self) -> Pid {
        self.guard.pid
    }

    /// Returns the job's group, and the group that the command may have created for itself.
    pub(super) fn main_groups(&self) -> Vec<Pid> {
        self.command.into_iter().chain([self.group()]).collect()
    }

    pub(super) fn all_groups(&self) -> Vec<Pid> {
        let mut groups = self.main_groups();
        for group in self.descendant_groups() {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
        groups
    }

    pub(super) fn report_groups_if_due(&mut self) {
        if Instant::now() >= self.next_scan_at {
            self.report_groups();
        }
    }

    /// Sends the job's new groups to the guard.
    fn report_groups(&mut self) {
        let started_at = Instant::now();
        let groups: BTreeSet<_> = self.descendant_groups().filter(|group| *group != self.group()).collect();
        for group in groups.difference(&self.reported) {
            self.guard.add_group(*group);
        }
        self.reported = groups;

        let pause = started_at.elapsed() * SCAN_PAUSE_FACTOR;
        self.next_scan_at = Instant::now() + pause.clamp(SCAN_PAUSE_MIN, SCAN_PAUSE_MAX);
    }

    fn descendant_groups(&self) -> impl Iterator<Item = Pid> {
        // After `exec kvcli`, kvcli has the children of a script, which are not part of the job.
        self.descendants().filter_map(|pid| getpgid(Some(pid)).ok()).filter(|group| *group != getpgrp())
    }

    fn descendants(&self) -> impl Iterator<Item = Pid> {
        let descendants = kvd_platform::descendants().into_iter().map(|pid| Pid::from_raw(pid.as_raw_pid()));
        descendants.filter(|pid| *pid != self.guard.pid)
    }

    /// Returns `false` if a process belongs to another user, as it does under `sudo`.
    pub(super) fn can_signal_all(&self) -> bool {
        self.descendants().chain(self.command).all(|pid| kill(pid, None) != Err(Errno::EPERM))
    }

    pub(super) fn any_remain(&mut self) -> bool {
        if self.status.is_none() {
            return true;
        }
        if kvd_platform::IS_LINUX {
            return self.descendant_groups().next().is_some();
        }

        // POSIX can only test whether a group is empty, so the guard has to leave it.
        self.guard.dismiss();
        self.main_groups().into_iter().any(|group| killpg(group, None) != Err(Errno::ESRCH))
    }

    /// Collects the statuses of all children. Returns the stops of the command and the guard, and continues the guard.
    pub(super) fn reap(&mut self) -> Vec<(Pid, Signal)> {
        let mut stops = Vec::new();
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            let pid = Pid::from_raw(pid.as_raw_pid());
            let is_command = Some(pid) == self.command;
            match status.stopping_signal().and_then(|signal| Signal::try_from(signal).ok()) {
                Some(signal) if is_command => stops.push((pid, signal)),
                None if is_command => {
                    self.status = Some(ExitStatus::from_raw(status.as_raw()));
                    self.guard.flush();
                }
                Some(signal) if pid == self.guard.pid => {
                    self.guard.resume();
                    stops.push((pid, signal));
                }
                None if pid == self.guard.pid => self.guard.has_ended = true,
                _ => {}
            }
        }
        stops
    }

    /// Passes on a signal that asks the job to end. While the command runs, it is responsible for the groups that it has started.
    pub(super) fn interrupt(&mut self, signal: Signal) {
        // The signal can orphan the steps of a script. If they cannot be adopted, they still get the signal.
        let _ = kvd_platform::adopt_orphans();
        self.guard.ignore_next(signal);

        let groups = if self.status.is_none() { self.main_groups() } else { self.all_groups() };
        for group in groups {
            self.interrupt_group(group, signal);
        }
    }

    /// Sends SIGTERM to the groups that have not had it yet. Later calls have no effect.
    pub(super) fn terminate_once(&mut self) {
        if self.is_terminating {
            return;
        }

        self.is_terminating = true;
        for group in self.all_groups() {
            if !self.terminated.contains(&group) {
                self.interrupt_group(group, Signal::SIGTERM);
            }
        }
    }

    fn interrupt_group(&mut self, group: Pid, signal: Signal) {
        signal_group(group, signal);
        // A stopped process cannot handle the signal.
        signal_group(group, Signal::SIGCONT);

        if signal == Signal::SIGTERM {
            self.terminated.push(group);
        }
    }

    /// Sends SIGSTOP to all groups, including those that appear meanwhile. The guard keeps running, and learns of them all.
    pub(super) fn stop_all(&mut self) {
        let mut stopped = Vec::new();
        loop {
            let groups = self.all_groups();
            for group in &groups {
                signal_group(*group, Signal::SIGSTOP);
            }
            if groups.iter().all(|group| stopped.contains(group)) {
                break;
            }
            stopped = groups;
        }

        self.guard.resume();
        self.report_groups();
    }

    pub(super) fn signal_all(&self, signal: Signal) {
        // Children go first, so that a continued shell does not find its own job stopped.
        for group in self.all_groups().into_iter().rev() {
            signal_group(group, signal);
        }
    }

    pub(super) fn signal_command(&self, signal: Signal) {
        if let (Some(command), None) = (self.command, self.status) {
            signal_process(command, signal);
        }
    }

    /// Signals the command's own group, which exists only if the command has left the job's group.
    pub(super) fn signal_moved_command(&self, signal: Signal) {
        if let Some(command) = self.command {
            signal_group(command, signal);
        }
    }
}
