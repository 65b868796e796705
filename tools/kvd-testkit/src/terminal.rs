//! Runs commands on a pseudoterminal, so that tests can type input and check what a user would see.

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

/// The terminal width, which matches the examples in the documentation.
const COLUMNS: u16 = 120;

/// The time in seconds after which a silent program is considered to hang.
const TIMEOUT_S: u64 = 60;

/// Runs `command` with stdout and stderr on a new terminal, and returns its output.
pub fn on_terminal(mut command: Command) -> String {
    let (screen, terminal) = open();
    let other = terminal.try_clone().expect("a file can be cloned");
    let mut child = command.stdout(terminal).stderr(other).spawn().expect("the command can be run");
    // Close our handles to the terminal. Reading reaches the end only after all handles are closed.
    drop(command);
    let bytes = read_to_end(screen);
    child.wait().expect("the command can be waited for");
    shown(bytes)
}

/// An interactive program on its own terminal. It is killed on drop.
#[derive(Debug)]
pub struct TerminalSession {
    child: Child,
    screen: File,
    /// The output that has not been returned to the test yet.
    shown: Vec<u8>,
}

impl TerminalSession {
    /// Starts `command` with stdin, stdout and stderr on a new terminal.
    pub fn start(mut command: Command) -> TerminalSession {
        let (screen, terminal) = open();
        let other = || terminal.try_clone().expect("a file can be cloned");
        command.stdin(other()).stdout(other()).stderr(other());
        let child = command.spawn().expect("the command can be run");
        TerminalSession { child, screen: screen.into(), shown: Vec::new() }
    }

    /// Types text into the terminal. Use `\n` for the Enter key.
    pub fn type_in(&mut self, text: &str) {
        self.screen.write_all(text.as_bytes()).expect("a terminal takes what is typed");
    }

    /// Changes the size of the terminal.
    pub fn resize(&self, columns: u16, rows: u16) {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&self.screen, size).expect("a terminal has a size");
    }

    /// Sends SIGINT, as Ctrl-C does when the terminal is not in raw mode.
    pub fn interrupt(&self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("the program is running");
    }

    /// Waits until `text` appears, and returns the new output up to and including it. Panics if the program exits first
    /// or is silent for a minute.
    pub fn wait_for(&mut self, text: &str) -> String {
        loop {
            if let Some(at) = self.shown.windows(text.len()).position(|window| window == text.as_bytes()) {
                return shown(self.shown.drain(..at + text.len()).collect());
            }
            assert!(
                self.read_more(),
                "expected `{text}` on the terminal, found {:?}",
                String::from_utf8_lossy(&self.shown)
            );
        }
    }

    /// Waits for the program to exit, and returns its status and remaining output.
    pub fn finish(mut self) -> (ExitStatus, String) {
        while self.read_more() {}
        let status = crate::wait_for_exit(&mut self.child);
        (status, shown(std::mem::take(&mut self.shown)))
    }

    /// Reads more output. Returns false if the terminal is closed.
    fn read_more(&mut self) -> bool {
        let limit = Timespec::try_from(Duration::from_secs(TIMEOUT_S)).expect("a minute fits");
        let ready =
            poll(&mut [PollFd::new(&self.screen, PollFlags::IN)], Some(&limit)).expect("a terminal can be polled");
        let waiting = String::from_utf8_lossy(&self.shown);
        assert_eq!(ready, 1, "nothing more is shown within {TIMEOUT_S} s after {waiting:?}");

        let mut bytes = [0; 4096];
        let count = match self.screen.read(&mut bytes) {
            Err(error) if is_end(&error) => 0,
            outcome => outcome.expect("the terminal can be read"),
        };
        self.shown.extend_from_slice(&bytes[..count]);
        count > 0
    }
}

impl Drop for TerminalSession {
    fn drop(&mut self) {
        // Ignore errors, because the program may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn shown(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("only text is shown on a terminal").replace("\r\n", "\n")
}

/// Returns whether the error is EIO, which Linux reports after the other side of the terminal is closed.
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
        Err(error) => panic!("cannot read the terminal: {error}"),
    }
    shown
}
