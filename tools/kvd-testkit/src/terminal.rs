//! A terminal to run commands on, so that a test sees what a person sees, and types what a person types. Knows nothing of the
//! commands.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

/// Columns of the terminal: as wide as documentation is.
const COLUMNS: u16 = 120;

/// Longer than any program of a test takes to show something, in seconds.
const PATIENCE_S: u64 = 60;

/// Runs `command` with standard output and standard error on a new terminal, and returns what was shown there.
///
/// # Panics
/// When there is no terminal to be had, the command can't be run, or it shows something that isn't UTF-8.
pub fn on_terminal(mut command: Command) -> String {
    let (screen, terminal) = open();
    let other = terminal.try_clone().expect("a file can be cloned");
    let mut child = command.stdout(terminal).stderr(other).spawn().expect("the command can be run");
    // The screen ends when nobody holds the terminal any more: we must not, either.
    drop(command);
    let bytes = read_to_end(screen);
    child.wait().expect("the command can be waited for");
    shown(bytes)
}

/// A program that runs on a terminal of its own and reads what is typed there; killed when this is dropped.
#[derive(Debug)]
pub struct Typist {
    child: Child,
    screen: File,
    /// What was shown and no wait has taken yet.
    shown: Vec<u8>,
}

impl Typist {
    /// Runs `command` with everything on a new terminal.
    ///
    /// # Panics
    /// When there is no terminal to be had, or the command can't be run.
    pub fn start(mut command: Command) -> Typist {
        let (screen, terminal) = open();
        let other = || terminal.try_clone().expect("a file can be cloned");
        command.stdin(other()).stdout(other()).stderr(other());
        let child = command.spawn().expect("the command can be run");
        Typist { child, screen: screen.into(), shown: Vec::new() }
    }

    /// Types something; a line ends with `\n`.
    ///
    /// # Panics
    /// When the terminal takes nothing.
    pub fn type_in(&mut self, text: &str) {
        self.screen.write_all(text.as_bytes()).expect("a terminal takes what is typed");
    }

    /// Does what a terminal does at Ctrl-C while the program doesn't read from it.
    ///
    /// # Panics
    /// When the program has ended.
    pub fn interrupt(&self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("the program is running");
    }

    /// Waits until `text` is shown; returns everything up to its end that no earlier call has returned.
    ///
    /// # Panics
    /// When it isn't shown within a minute, or before the program ends.
    pub fn wait_for(&mut self, text: &str) -> String {
        loop {
            if let Some(at) = self.shown.windows(text.len()).position(|window| window == text.as_bytes()) {
                return shown(self.shown.drain(..at + text.len()).collect());
            }
            assert!(self.read_more(), "`{text}` is not shown, but {:?}", String::from_utf8_lossy(&self.shown));
        }
    }

    /// Waits for the program's end; returns how it ended and what no wait has returned.
    ///
    /// # Panics
    /// When it doesn't end within a minute.
    pub fn finish(mut self) -> (ExitStatus, String) {
        while self.read_more() {}
        let status = crate::wait_for_exit(&mut self.child);
        (status, shown(std::mem::take(&mut self.shown)))
    }

    /// False when nothing more will come.
    fn read_more(&mut self) -> bool {
        let limit = Timespec::try_from(Duration::from_secs(PATIENCE_S)).expect("a minute fits");
        let ready =
            poll(&mut [PollFd::new(&self.screen, PollFlags::IN)], Some(&limit)).expect("a terminal can be polled");
        let waiting = String::from_utf8_lossy(&self.shown);
        assert_eq!(ready, 1, "nothing more is shown within {PATIENCE_S} s after {waiting:?}");
        let mut bytes = [0; 4096];
        let count = match self.screen.read(&mut bytes) {
            Err(error) if is_end(&error) => 0,
            outcome => outcome.expect("the terminal can be read"),
        };
        self.shown.extend_from_slice(&bytes[..count]);
        count > 0
    }
}

impl Drop for Typist {
    fn drop(&mut self) {
        // It may have ended before.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn shown(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("only text is shown on a terminal").replace("\r\n", "\n")
}

/// EIO is how Linux says that the last holder of the terminal is gone.
fn is_end(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
}

fn open() -> (OwnedFd, OwnedFd) {
    let screen = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("the system has a terminal for us");
    grantpt(&screen).expect("the terminal is ours");
    unlockpt(&screen).expect("the terminal is ours");
    let size = Winsize { ws_row: 50, ws_col: COLUMNS, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(&screen, size).expect("a terminal has a size");
    let name = ptsname(&screen, Vec::new()).expect("a terminal has a name");
    let path = std::ffi::OsStr::from_bytes(name.as_bytes());
    let terminal = File::options().read(true).write(true).open(path).expect("the terminal can be opened");
    (screen, terminal.into())
}

fn read_to_end(screen: OwnedFd) -> Vec<u8> {
    let mut shown = Vec::new();
    match File::from(screen).read_to_end(&mut shown) {
        Ok(_) => {}
        Err(error) if is_end(&error) => {}
        Err(error) => panic!("the terminal can't be read: {error}"),
    }
    shown
}
