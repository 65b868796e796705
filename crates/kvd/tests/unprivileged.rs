//! Runs `kvd` as an ordinary user, also when the tests run as root, for which kvd has other defaults.

use std::process::Command;

use rustix::process::geteuid;

/// The flags of `setpriv` that switch to the user `nobody`. The process keeps root's access to files, because the binary
/// and the test's directory belong to root.
const AS_NOBODY: [&str; 5] =
    ["--reuid=65534", "--regid=65534", "--clear-groups", "--inh-caps=+dac_override", "--ambient-caps=+dac_override"];

/// Returns a command that runs `kvd` with a user ID other than 0.
pub(crate) fn kvd() -> Command {
    let binary = env!("CARGO_BIN_EXE_kvd");
    if !geteuid().is_root() {
        return Command::new(binary);
    }

    let mut command = Command::new("setpriv");
    command.args(AS_NOBODY).arg(binary);
    command
}
