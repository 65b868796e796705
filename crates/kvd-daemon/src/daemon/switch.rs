//! The request of `kvd reload --config` that a server switches to another configuration file.
//!
//! The command names the file with a symbolic link in the data directory, and then requests an ordinary reload. A REST client
//! therefore cannot choose the file. The server records its sources in the ready file, where the command checks the result.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::Instance;

/// Returns the file that this process is asked to switch to. Usually no link exists, and if one cannot be read, the command
/// that created it reports the failure.
pub(crate) fn requested_file(instance: &Instance) -> Option<PathBuf> {
    fs::read_link(instance.switch_link(std::process::id())).ok()
}

/// Runs `reload` while a link asks the server with this process ID to switch to `file`.
pub(super) fn while_requesting<T>(
    instance: &Instance,
    pid: u32,
    file: &Path,
    reload: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let link = instance.switch_link(pid);
    std::os::unix::fs::symlink(file, &link).with_context(|| format!("cannot create {}", link.display()))?;

    let outcome = reload();
    withdraw_request(instance, pid)?;
    outcome
}

/// Removes the link that asks a server to switch files, if it exists.
pub(super) fn withdraw_request(instance: &Instance, pid: u32) -> anyhow::Result<()> {
    let link = instance.switch_link(pid);
    // Check first, because a read-only file system rejects even the removal of a missing file.
    match link.symlink_metadata().and_then(|_| fs::remove_file(&link)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", link.display())),
    }
}
