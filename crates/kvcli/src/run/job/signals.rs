//! Records the signals that kvcli gets while a job runs. At other times, they have their default actions.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kvd_platform::is_signal_ignored;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgrp, getsid};
use signal_hook::flag;
use signal_hook::low_level::emulate_default_handler;

pub(super) const TERMINATING: [Signal; 4] = [Signal::SIGTERM, Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT];
pub(super) const USER_DEFINED: [Signal; 2] = [Signal::SIGUSR1, Signal::SIGUSR2];
pub(super) const STOPPING: [Signal; 3] = [Signal::SIGTSTP, Signal::SIGTTIN, Signal::SIGTTOU];

/// The signals that have arrived and have not been handled yet.
pub(super) struct Pending(Vec<(Signal, Arc<AtomicBool>)>);

impl Pending {
    pub(super) fn register(signals: &[Signal]) -> io::Result<Pending> {
        let mut flags = Vec::new();
        for &signal in signals {
            // A signal that nohup or a shell has made kvcli ignore must stay ignored in the command. The exceptions are the
            // signals by which the job asks for the terminal, which bash ignores in a command substitution.
            if !is_signal_ignored(signal as i32) || matches!(signal, Signal::SIGTTIN | Signal::SIGTTOU) {
                let has_arrived = Arc::default();
                flag::register(signal as i32, Arc::clone(&has_arrived))?;
                flags.push((signal, has_arrived));
            }
        }
        Ok(Pending(flags))
    }

    pub(super) fn take(&self) -> Option<Signal> {
        // SeqCst pairs with the store in the signal handler.
        self.0.iter().find(|(_, has_arrived)| has_arrived.swap(false, Ordering::SeqCst)).map(|(signal, _)| *signal)
    }
}

/// The signals that kvcli has sent to a group, and must not pass on again when they arrive there.
#[derive(Default)]
pub(super) struct Echoes(Vec<Signal>);

impl Echoes {
    pub(super) fn add(&mut self, signal: Signal) {
        self.0.push(signal);
    }

    /// Returns whether `signal` was expected.
    pub(super) fn remove(&mut self, signal: Signal) -> bool {
        self.0.extract_if(.., |sent| *sent == signal).next().is_some()
    }
}

/// The signal handlers of kvcli. They cannot be removed, so a process registers them only once.
pub(crate) struct Signals {
    pending: Pending,
    echoes: Echoes,
    uses_defaults: Arc<AtomicBool>,
    /// The number of the last signal that was either SIGCONT or one of `STOPPING`.
    last_job_control: Arc<AtomicUsize>,
    /// Whether a shell could continue kvcli. Under `ssh -t` or in a container, there may be none.
    has_job_control: bool,
}

impl Signals {
    pub(crate) fn register() -> io::Result<Signals> {
        let has_job_control = getsid(None)? != getpgrp() && !is_signal_ignored(Signal::SIGTSTP as i32);
        let pending = Pending::register(&[&TERMINATING[..], &USER_DEFINED, &STOPPING, &[Signal::SIGWINCH]].concat())?;
        // If kvcli has inherited an ignored SIGCHLD, the system discards the statuses of its children until there is a handler.
        flag::register(Signal::SIGCHLD as i32, Arc::default())?;

        let uses_defaults = Arc::new(AtomicBool::new(true));
        let last_job_control = Arc::default();

        flag::register_usize(Signal::SIGCONT as i32, Arc::clone(&last_job_control), Signal::SIGCONT as usize)?;
        for &(signal, _) in &pending.0 {
            let is_stopping = STOPPING.contains(&signal);
            if is_stopping {
                flag::register_usize(signal as i32, Arc::clone(&last_job_control), signal as usize)?;
            }
            if !is_init() && (has_job_control || !is_stopping) {
                flag::register_conditional_default(signal as i32, Arc::clone(&uses_defaults))?;
            } else if TERMINATING.contains(&signal) {
                flag::register_conditional_shutdown(signal as i32, shell_status(signal), Arc::clone(&uses_defaults))?;
            }
        }
        Ok(Signals { pending, echoes: Echoes::default(), uses_defaults, last_job_control, has_job_control })
    }

    pub(super) fn intercept(&mut self) {
        // Earlier signals have had their default actions.
        while self.take().is_some() {}
        // SeqCst pairs with the load in the signal handler.
        self.uses_defaults.store(false, Ordering::SeqCst);
    }

    /// Restores the default actions. Returns a terminating signal that has arrived too late for the job.
    pub(crate) fn restore(&mut self) -> Option<Signal> {
        // SeqCst pairs with the load in the signal handler.
        self.uses_defaults.store(true, Ordering::SeqCst);
        self.take().filter(|signal| TERMINATING.contains(signal))
    }

    /// Returns a signal that has arrived, and the terminating signals first.
    pub(super) fn take(&mut self) -> Option<Signal> {
        std::iter::from_fn(|| self.pending.take()).find(|signal| !self.echoes.remove(*signal))
    }

    /// Sends a signal to the other processes in kvcli's group.
    pub(super) fn send_to_peers(&mut self, signal: Signal) {
        self.echoes.add(signal);
        signal_group(OWN_GROUP, signal);
    }

    /// Returns whether kvcli can be continued, and has not already been continued since the last request to stop.
    pub(super) fn should_stop(&self) -> bool {
        // SeqCst pairs with the store in the signal handler.
        self.has_job_control && self.last_job_control.load(Ordering::SeqCst) != Signal::SIGCONT as usize
    }
}

/// Returns the status with which a shell reports a process that has died of `signal`.
pub(crate) fn shell_status(signal: Signal) -> i32 {
    128 + signal as i32
}

/// Ends kvcli as if it had not handled `signal`.
pub(crate) fn die_of(signal: Signal) -> ! {
    if !is_init() {
        emulate_default_handler(signal as i32).expect("the signal is a standard one");
    }
    std::process::exit(shell_status(signal))
}

/// Returns whether kvcli is the first process of a container, for which signals have no default actions.
fn is_init() -> bool {
    std::process::id() == 1
}

/// Names the caller's process group, even if that group has the ID 1, which would otherwise mean all processes.
pub(super) const OWN_GROUP: Pid = Pid::from_raw(0);

pub(super) fn signal_process(pid: Pid, signal: Signal) {
    // The process may have just ended, or may belong to another user. There is nothing else to try in either case.
    let _ = kill(pid, signal);
}

pub(super) fn signal_group(group: Pid, signal: Signal) {
    // The group may be empty, or may belong to another user. There is nothing else to try in either case.
    let _ = killpg(group, signal);
}
