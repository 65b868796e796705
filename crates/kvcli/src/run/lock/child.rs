//! The command that runs under a lock. It stays in kvcli's process group, so that it can use the terminal, and kvcli finds the
//! processes that it has started through their parents.

use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::process::Command;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpgrp, kill_process, wait};
use rustix::termios::tcgetpgrp;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep};

/// The signals that kvcli passes on instead of exiting, which would leave the command without a renewed lock.
const FORWARDED: [Signal; 6] = [Signal::TERM, Signal::HUP, Signal::INT, Signal::QUIT, Signal::USR1, Signal::USR2];

/// How often kvcli looks for the processes that it is stopping.
const STOP_PERIOD: Duration = Duration::from_millis(10);

/// How long kvcli waits for killed processes. Those of another user, or in an uninterruptible system call, can remain.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Child {
    pid: Pid,
    /// The exit status as a shell reports it, once the process has ended.
    status: Option<u8>,
    /// Whether a signal has asked kvcli to stop, or has ended the command.
    is_interrupted: bool,
    child_ended: unix::Signal,
    signals: Vec<(Signal, unix::Signal)>,
}

impl Child {
    pub(super) fn spawn(mut command: Command) -> io::Result<Child> {
        let child_ended = unix::signal(SignalKind::child())?;
        let mut signals = Vec::new();
        // A signal that nohup or a shell has made kvcli ignore must stay ignored in the command.
        for signal in FORWARDED.into_iter().filter(|signal| !kvd_platform::is_signal_ignored(signal.as_raw())) {
            signals.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }

        kvd_platform::adopt_orphans()?;
        kvd_platform::end_with_parent(&mut command);
        let pid = Pid::from_child(&command.spawn()?);
        Ok(Child { pid, status: None, is_interrupted: false, child_ended, signals })
    }

    /// Waits for the command's status, and forwards signals meanwhile. An interrupted script can leave its current step running,
    /// so its descendants are then stopped within `grace`.
    pub(super) async fn wait(&mut self, grace: Duration) -> u8 {
        let status = poll_fn(|context| {
            self.forward_signals(context);
            while self.child_ended.poll_recv(context).is_ready() {}
            self.reap();
            self.status.map_or(Poll::Pending, Poll::Ready)
        })
        .await;

        if self.is_interrupted {
            self.stop(grace).await;
        }
        status
    }

    fn forward_signals(&mut self, context: &mut Context<'_>) {
        for (signal, received) in &mut self.signals {
            while received.poll_recv(context).is_ready() {
                self.is_interrupted |= ![Signal::USR1, Signal::USR2].contains(signal);

                // A terminal sends Ctrl-C to the command too, and many programs abort at a second one.
                let may_be_typed = [Signal::INT, Signal::QUIT].contains(signal) && is_in_foreground();
                if !may_be_typed {
                    send(self.pid, *signal);
                }
            }
        }
    }

    /// Asks the command and its descendants to stop, and kills those that still run after `grace`.
    pub(super) async fn stop(&mut self, grace: Duration) {
        let kill_at = Instant::now() + grace;
        for pid in self.running() {
            send(pid, Signal::TERM);
        }

        loop {
            let running = self.running();
            if running.is_empty() || Instant::now() >= kill_at + KILL_TIMEOUT {
                return;
            }
            if Instant::now() >= kill_at {
                for pid in running {
                    send(pid, Signal::KILL);
                }
            }
            sleep(STOP_PERIOD).await;
        }
    }

    fn running(&mut self) -> Vec<Pid> {
        self.reap();
        let mut running = kvd_platform::descendants();
        if self.status.is_none() && !running.contains(&self.pid) {
            running.push(self.pid);
        }
        running
    }

    /// Collects the statuses of the command and of adopted orphans.
    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if pid == self.pid {
                self.is_interrupted |= status.signaled();
                let killed = || 128 + status.terminating_signal().unwrap_or(0);
                self.status = Some(status.exit_status().unwrap_or_else(killed) as u8);
            }
        }
    }
}

fn is_in_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}

fn send(pid: Pid, signal: Signal) {
    // The process may have just ended, or may belong to another user. There is nothing else to try in either case.
    let _ = kill_process(pid, signal);
}
