//! Builds the user's command for `lock` and `watch`, and describes a failure to start it.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

use crate::escape::escape;
use crate::exit::Failure;

/// Returns the command for a program and its arguments.
pub(super) fn command(words: &[OsString]) -> Command {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    command
}

pub(super) fn cannot_start(words: &[OsString], error: &io::Error) -> Failure {
    Failure::usage(format!("cannot run `{}`: {error}", escape(words[0].as_bytes())))
        .hint("pass the program and each argument as separate words; to use a shell, write: -- sh -c 'COMMAND'")
}

/// Returns the status with which a shell reports a program that it cannot start.
pub(super) fn status_of_failed_start(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }
}
