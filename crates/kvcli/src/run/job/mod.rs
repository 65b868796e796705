//! Runs the command of `lock` or `watch` as a job: a process group of its own, which kvcli controls as a shell does.
//!
//! A signal reaches either kvcli's group or the job's, and kvcli passes it on to the other group, so nobody gets it twice.
//! `signals` records those of kvcli, and `guard` those of the job. `terminal` moves the foreground between the two groups.
//!
//! **Invariant: no process of a job runs after the deadline of its lock.** Anyone can continue a stopped process, so the guard
//! kills the job at the deadline even if the job is stopped. Only kvcli moves the deadline, after it has renewed the lock.
//!
//! | Cause | kvcli | Guard | Command | Lock |
//! |---|---|---|---|---|
//! | None | Runs | Runs | Runs | Renewed |
//! | SIGSTOP to the command | Runs | Runs | Stopped | Renewed |
//! | Ctrl-Z, or use of the terminal in the background | Stopped | Runs | Stopped, unless someone continues it | Expires |
//! | SIGSTOP or SIGKILL to kvcli | Stopped or dead | Runs | Runs | Expires |
//! | SIGSTOP to kvcli and the guard | Stopped | On Linux, wakes at the deadline | Any | Expires |
//!
//! kvcli's own states are these:
//!
//! | State | Event | Action | Next state |
//! |---|---|---|---|
//! | Any | kvcli gets SIGTERM, SIGHUP, SIGINT or SIGQUIT | Signal the job | |
//! | Any | Under a lock, SIGHUP arrives without a hang-up | Signal only the command, which may reload | |
//! | Any | The job gets Ctrl-C or the quit key | Signal kvcli's group, which may include a script | |
//! | Running | One group needs the terminal, and the other has it | Move the foreground | |
//! | Running | The job gets Ctrl-Z, or needs the terminal in the background | Signal kvcli's group | Suspending |
//! | Running | The same happens to kvcli's group | | Suspending |
//! | Suspending | The delay has passed | Send SIGSTOP to the job, and then to kvcli | Suspended |
//! | Suspending, Suspended | kvcli is continued | Restore the foreground, and continue the job | Running |
//! | Running | The command ends | After a signal, wait for the other processes too | Ended |
//! | Running, Suspending | The lock is lost, or its command crashes | Send SIGTERM, and later SIGKILL | Ended |
//! | Suspended | The lock is lost | Send SIGKILL, without continuing the job | Ended |
//!
//! A suspended job continues only in the next call of [`Job::poll`], so the caller can check its lock first.

pub(crate) mod guard;
mod processes;
mod signals;
mod terminal;

use std::io;
use std::process::{ChildStdin, Command, ExitStatus};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::{Pid, getpgrp, getpid};

use self::processes::Processes;
use self::signals::{OWN_GROUP, TERMINATING, USER_DEFINED, signal_group, signal_process};
pub(super) use self::signals::{Signals, die_of, shell_status};
use self::terminal::Terminal;

/// The pause between calls of [`Job::poll`].
pub(super) const POLL_PERIOD: Duration = Duration::from_millis(20);

/// How long a full-screen program has to restore the terminal after Ctrl-Z, before it gets SIGSTOP.
const SUSPEND_DELAY: Duration = Duration::from_millis(100);

/// How long kvcli waits for killed processes. Those of another user, or in an uninterruptible system call, can remain.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
enum State {
    Running,
    Suspending { at: Instant },
    Suspended,
}

/// The time limits of a job that runs under a lock.
#[derive(Clone, Copy)]
pub(super) struct LockLimits {
    /// The first deadline, as in [`Job::set_deadline`].
    pub(super) deadline: Duration,
    /// How long the other processes may take to end after the command has crashed.
    pub(super) grace: Duration,
}

pub(super) struct Job<'a> {
    signals: &'a mut Signals,
    processes: Processes,
    terminal: Terminal,
    state: State,
    lock: Option<LockLimits>,
    /// When the command died of a signal, if kvcli had not been asked to end.
    crashed_at: Option<Instant>,
    /// The job's group that had the terminal when the job was suspended.
    suspended_foreground: Option<Pid>,
    /// The last signal that has asked kvcli to end.
    pub(super) interrupted_by: Option<Signal>,
    /// Whether kvcli has given up waiting for processes that SIGKILL did not end.
    pub(super) has_survivors: bool,
    /// The command's standard input, if it is a pipe.
    pub(super) stdin: Option<ChildStdin>,
}

impl<'a> Job<'a> {
    /// Starts `command`. Signals do not end kvcli until [`Signals::restore`].
    pub(super) fn start(command: Command, signals: &'a mut Signals, lock: Option<LockLimits>) -> io::Result<Job<'a>> {
        signals.intercept();
        let mut processes = Processes::new()?;
        if let Some(lock) = lock {
            processes.guard.set_deadline(lock.deadline);
        }

        let terminal = Terminal::open();
        if terminal.is_exclusive() {
            terminal.move_foreground(&[getpgrp()], processes.group());
        }

        let mut job = Job {
            signals,
            processes,
            terminal,
            state: State::Running,
            lock,
            crashed_at: None,
            suspended_foreground: None,
            interrupted_by: None,
            has_survivors: false,
            stdin: None,
        };
        job.stdin = job.processes.spawn(command).inspect_err(|_| job.finish())?;
        Ok(job)
    }

    /// Sets the time since boot at which the job is killed, even if kvcli itself cannot run.
    pub(super) fn set_deadline(&mut self, deadline: Duration) {
        self.processes.guard.set_deadline(deadline);
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.state == State::Suspended
    }

    pub(super) fn can_signal_all(&self) -> bool {
        self.processes.can_signal_all()
    }

    /// Returns whether kvcli's group has the terminal, as it does after a job that Ctrl-C could reach.
    pub(super) fn is_caller_in_foreground(&self) -> bool {
        self.terminal.foreground_among(&[getpgrp()]).is_some()
    }

    /// Handles the events since the last call, and returns the command's status once the job has ended.
    pub(super) fn poll(&mut self) -> Option<ExitStatus> {
        while let Some(signal) = self.signals.take() {
            self.on_own_signal(signal);
        }
        if self.is_suspended() {
            self.resume();
        }

        for (pid, signal) in self.processes.reap() {
            if signal != Signal::SIGSTOP {
                self.on_job_signal(signal);
            } else if self.terminal.foreground_among(&[pid]).is_some() {
                // The leader of the foreground group has stopped. An editor reads Ctrl-Z as a character, and stops its group.
                self.begin_suspension(Signal::SIGTSTP);
            }
        }
        while let Some(signal) = self.processes.guard.take_signal() {
            self.on_job_signal(signal);
        }

        if self.lock.is_some() {
            self.processes.report_groups_if_due();
        }
        if matches!(self.state, State::Suspending { at } if Instant::now() >= at) {
            self.suspend();
            return None;
        }
        self.try_finish()
    }

    /// Asks all processes to end, and kills those that remain after `grace`. A suspended job does not run again.
    pub(super) async fn terminate(&mut self, grace: Duration) {
        let grace = if self.is_suspended() { Duration::ZERO } else { grace };
        let kill_at = Instant::now() + grace;
        if !grace.is_zero() {
            self.processes.terminate_once();
        }

        while self.poll_remaining(kill_at) {
            tokio::time::sleep(POLL_PERIOD).await;
            self.processes.reap();
        }
        self.finish();
    }

    /// Kills the remaining processes once `kill_at` has passed. Returns whether to keep waiting for them.
    fn poll_remaining(&mut self, kill_at: Instant) -> bool {
        if !self.processes.any_remain() {
            return false;
        }

        let now = Instant::now();
        if now >= kill_at {
            self.take_terminal();
            self.processes.signal_all(Signal::SIGKILL);
        }
        self.has_survivors = now >= kill_at + KILL_TIMEOUT;
        !self.has_survivors
    }

    fn on_own_signal(&mut self, signal: Signal) {
        let is_reload = signal == Signal::SIGHUP && self.lock.is_some() && !self.terminal.has_hung_up();
        if is_reload || USER_DEFINED.contains(&signal) {
            // These signals would kill the processes that do not expect them.
            self.processes.signal_command(signal);
        } else if TERMINATING.contains(&signal) {
            self.interrupted_by = Some(signal);
            self.processes.interrupt(signal);
            if !self.processes.can_signal_all() {
                // The terminal may signal any user's processes, so the next Ctrl-C reaches them.
                self.terminal.move_foreground(&[getpgrp()], self.processes.group());
            }
        } else if signal == Signal::SIGWINCH {
            signal_group(self.processes.group(), signal);
        } else if self.state == State::Running {
            if signal != Signal::SIGTSTP && self.take_terminal().is_some() {
                // Another program in kvcli's pipeline needs the terminal.
                signal_group(OWN_GROUP, Signal::SIGCONT);
            } else {
                self.state = State::Suspending { at: Instant::now() };
            }
        }
    }

    fn on_job_signal(&mut self, signal: Signal) {
        let group = self.processes.group();
        let has_terminal = self.terminal.foreground_among(&self.processes.main_groups()).is_some();

        match signal {
            Signal::SIGINT | Signal::SIGQUIT if has_terminal => {
                self.interrupted_by = Some(signal);
                self.processes.signal_moved_command(signal);
                self.signals.send_to_peers(signal);
            }
            // A nested kvcli passes Ctrl-Z on while its own job still has the terminal.
            Signal::SIGTSTP if self.terminal.foreground_among(&self.processes.all_groups()).is_some() => {
                self.begin_suspension(signal);
            }
            Signal::SIGTTIN | Signal::SIGTTOU if self.state == State::Running => {
                if has_terminal || self.terminal.move_foreground(&[getpgrp()], group).is_some() {
                    signal_group(group, Signal::SIGCONT);
                } else {
                    self.begin_suspension(signal);
                }
            }
            _ => {}
        }
    }

    fn begin_suspension(&mut self, signal: Signal) {
        if self.state == State::Running {
            self.state = State::Suspending { at: Instant::now() + SUSPEND_DELAY };
            signal_group(OWN_GROUP, signal);
        }
    }

    /// Stops the job and kvcli, and returns when kvcli is continued.
    fn suspend(&mut self) {
        self.processes.stop_all();
        self.suspended_foreground = self.take_terminal();
        self.state = State::Suspended;

        if !self.processes.can_signal_all() || self.processes.guard.has_ended {
            // The guard could not kill the whole job at the deadline, so kvcli must keep renewing its lock.
            signal_group(OWN_GROUP, Signal::SIGCONT);
        } else if self.signals.should_stop() {
            signal_process(getpid(), Signal::SIGSTOP);
        }
    }

    fn resume(&mut self) {
        if let Some(group) = self.suspended_foreground.take() {
            self.terminal.move_foreground(&[getpgrp()], group);
        }

        self.processes.guard.flush();
        self.processes.signal_all(Signal::SIGCONT);
        self.state = State::Running;
    }

    fn try_finish(&mut self) -> Option<ExitStatus> {
        let status = self.processes.status?;
        // The guard may not yet have reported the Ctrl-C that has ended the command.
        if self.processes.guard.is_flushing() {
            return None;
        }

        // A script that dies of a signal leaves its current step running.
        if self.interrupted_by.is_some() || status.code().is_none() {
            self.processes.terminate_once();
            if self.interrupted_by.is_none() {
                self.crashed_at.get_or_insert_with(Instant::now);
            }

            let should_wait = match (self.crashed_at, self.lock) {
                (None, _) => self.processes.any_remain(),
                (Some(crashed_at), Some(lock)) => self.poll_remaining(crashed_at + lock.grace),
                (Some(_), None) => false,
            };
            if should_wait {
                return None;
            }
        }

        self.finish();
        Some(status)
    }

    fn finish(&mut self) {
        self.take_terminal();
        self.processes.guard.dismiss();
    }

    /// Moves the foreground from the job to kvcli, and returns the group that had it.
    fn take_terminal(&self) -> Option<Pid> {
        self.terminal.move_foreground(&self.processes.all_groups(), getpgrp())
    }
}
