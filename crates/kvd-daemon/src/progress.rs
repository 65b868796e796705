//! Shows startup progress as a transient line on the terminal, and relays it from a background server to `kvd start`.

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::print_line;

/// The prefix of the progress lines that a background server writes to standard output before its startup line.
const MARK: &str = "progress: ";

/// A progress line on standard error, erased on drop. Nothing is written unless standard error is a terminal.
pub(crate) struct Line {
    is_terminal: bool,
    is_shown: AtomicBool,
}

impl Line {
    pub(crate) fn new() -> Line {
        Line { is_terminal: std::io::stderr().is_terminal(), is_shown: AtomicBool::new(false) }
    }

    /// Replaces the displayed text.
    pub(crate) fn show(&self, text: &str) {
        if self.is_terminal {
            self.is_shown.store(true, Ordering::Relaxed); // Relaxed ordering suffices: the flag guards no other data.
            // Progress output is cosmetic, so write errors are ignored.
            let _ = write!(std::io::stderr().lock(), "\r\x1b[K{text}");
        }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        if *self.is_shown.get_mut() {
            // Erasing the progress line is cosmetic, so write errors are ignored.
            let _ = write!(std::io::stderr().lock(), "\r\x1b[K");
        }
    }
}

/// Sends a progress line from a background server to its parent.
pub(crate) fn send(text: &str) {
    // The parent may have exited, which must not prevent the server from starting.
    drop(print_line(&format!("{MARK}{text}")));
}

/// Returns the progress text if `line` is a progress line from a background server.
pub(crate) fn received(line: &str) -> Option<&str> {
    line.strip_prefix(MARK).map(str::trim_end)
}
