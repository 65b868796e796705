//! Puts the terminal into raw mode on its alternate screen, and restores the terminal on return, on a panic and on a fatal
//! signal.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Signal, kill_current_process_group};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// Switches to the alternate screen, hides the cursor and turns line wrapping off.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
/// Reverts [`ENTER`].
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

/// The columns and rows that are assumed for a terminal that reports no size, such as a serial line.
const DEFAULT_SIZE: (usize, usize) = (80, 24);

/// The terminal while it is in raw mode. The signal thread also uses it.
static RAW: Mutex<Option<Raw>> = Mutex::new(None);

struct Raw {
    original: Termios,
    /// A duplicate of standard output, which the signal thread can use while the main thread has locked `Stdout`.
    out: File,
}

fn raw() -> MutexGuard<'static, Option<Raw>> {
    // The terminal must also be restored after a panic, so poisoning is ignored.
    RAW.lock().unwrap_or_else(PoisonError::into_inner)
}

fn enter() -> io::Result<()> {
    let mut raw = raw();
    let original = tcgetattr(io::stdin())?;
    let out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut settings = original.clone();
    settings.make_raw();
    let raw = raw.insert(Raw { original, out });
    tcsetattr(io::stdin(), OptionalActions::Now, &settings)?;
    raw.out.write_all(ENTER.as_bytes())
}

fn restore() {
    let mut raw = raw();
    if let Some(Raw { original, mut out }) = raw.take() {
        // These calls fail only if the terminal is gone, and then there is nothing to restore.
        let _ = out.write_all(LEAVE.as_bytes());
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &original);
    }
}

/// The terminal on standard input and standard output. Dropping the screen restores the terminal.
pub(super) struct Screen {
    size: (usize, usize),
    /// The lines that are on the terminal.
    shown: Vec<String>,
}

impl Screen {
    pub(super) fn open() -> io::Result<Screen> {
        kvd_files::restore_terminal_on_signal(restore)?;
        let screen = Screen { size: (0, 0), shown: Vec::new() };
        enter()?;
        Ok(screen)
    }

    /// Calls `layout` with the terminal's width and height, and writes the lines that have changed.
    pub(super) fn draw(&mut self, layout: impl FnOnce(usize, usize) -> Vec<String>) -> io::Result<()> {
        let size = tcgetwinsize(io::stdout())?;
        let size = match (size.ws_col, size.ws_row) {
            (0, _) | (_, 0) => DEFAULT_SIZE,
            (columns, rows) => (columns.into(), rows.into()),
        };
        if std::mem::replace(&mut self.size, size) != size {
            self.invalidate();
        }

        let lines = layout(size.0, size.1);
        let changed = lines.iter().enumerate().filter(|(row, line)| self.shown.get(*row) != Some(line));
        let text: String = changed.map(|(row, line)| format!("\x1b[{};1H\x1b[2K{line}", row + 1)).collect();
        self.shown = lines;
        raw().as_mut().map_or(Ok(()), |raw| raw.out.write_all(text.as_bytes()))
    }

    /// Makes the next [`draw`](Screen::draw) write every line.
    pub(super) fn invalidate(&mut self) {
        self.shown.clear();
    }

    /// Waits up to `timeout` for one byte of input.
    pub(super) fn key(&self, timeout: Duration) -> io::Result<Option<u8>> {
        let stdin = io::stdin();
        let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
        if matches!(poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&timeout)), Ok(0) | Err(Errno::INTR)) {
            return Ok(None);
        }

        let mut byte = [0];
        // `Stdin` would buffer further input, which `poll` could not see.
        match rustix::io::read(&stdin, &mut byte)? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(Some(byte[0])),
        }
    }

    /// Stops the process as Ctrl-Z does outside raw mode, and returns when the process is continued.
    pub(super) fn suspend(&mut self) -> io::Result<()> {
        restore();
        kill_current_process_group(Signal::TSTP)?;
        self.invalidate();
        enter()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore();
    }
}
