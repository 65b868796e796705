//! Moves the foreground of the controlling terminal between process groups.
//!
//! Only the foreground group can read the terminal. A job that is typed at a shell's prompt gets the foreground from the start,
//! because programs such as `top` fail without it. In a pipeline or a script, other programs in kvcli's group may need the
//! terminal, so the job gets the foreground only when it tries to use the terminal.

use std::fs::File;
use std::io::{IsTerminal as _, stdin, stdout};

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::unistd::{Pid, getpgrp, getpid, tcgetpgrp, tcsetpgrp};

/// The controlling terminal, if kvcli has one.
pub(super) struct Terminal(Option<File>);

impl Terminal {
    pub(super) fn open() -> Terminal {
        Terminal(File::open("/dev/tty").ok())
    }

    /// Returns whether kvcli has the terminal to itself: it leads its process group, and is not part of a pipeline.
    pub(super) fn is_exclusive(&self) -> bool {
        getpgrp() == getpid() && stdin().is_terminal() && stdout().is_terminal()
    }

    /// Returns whether kvcli has lost the terminal that it had.
    pub(super) fn has_hung_up(&self) -> bool {
        self.0.as_ref().is_some_and(|terminal| tcgetpgrp(terminal).is_err())
    }

    pub(super) fn foreground_among(&self, groups: &[Pid]) -> Option<Pid> {
        tcgetpgrp(self.0.as_ref()?).ok().filter(|group| groups.contains(group))
    }

    /// Moves the foreground if one of the groups in `from` has it, and returns that group. Returns `None` also if the terminal
    /// has hung up, or if `to` has ended.
    pub(super) fn move_foreground(&self, from: &[Pid], to: Pid) -> Option<Pid> {
        let terminal = self.0.as_ref()?;
        let previous = self.foreground_among(from)?;

        // A background process may set the foreground only while it blocks SIGTTOU.
        let mask = SigSet::from(Signal::SIGTTOU).thread_swap_mask(SigmaskHow::SIG_BLOCK).expect("the mask is valid");
        let moved = tcsetpgrp(terminal, to);
        mask.thread_set_mask().expect("the mask is valid");

        moved.is_ok().then_some(previous)
    }
}
