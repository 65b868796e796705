//! Finds servers by scanning /proc for open pid files. This works even if a pid file was deleted or its directory is
//! unknown. Only root can see the servers of other users.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::process::Pid;

use super::instance::DELETED;
use super::{Instance, Ready, pidfile};
use kvd_config::Address;

/// Returns the server that still holds this instance's pid file after the file or its directory was deleted.
pub(super) fn deleted_pid_file_holder(home: &Instance) -> Option<Pid> {
    // Build the canonical path that /proc shows, even if the directory no longer exists.
    let there = home.dir().ancestors().find(|dir| dir.exists())?;
    let dir = fs::canonicalize(there).ok()?.join(home.dir().strip_prefix(there).ok()?);
    let mut removed = home.at(dir).pid_file().into_os_string();
    removed.push(DELETED);
    // In another container, the same path can refer to a different file, so require the same device or the same mount
    // namespace. The device alone is not enough, because an overlay file system can report several device IDs.
    let namespace = |process: &Path| fs::read_link(process.join("ns/mnt")).ok();
    let (here, device) = (namespace(Path::new("/proc/self")), fs::metadata(there).ok()?.dev());
    let is_same = |open: &OpenPidFile| {
        namespace(&open.process) == here || fs::metadata(&open.link).is_ok_and(|file| file.dev() == device)
    };
    open_pid_files()
        .filter(|open| open.path.as_os_str() == removed && is_same(open))
        .find_map(|open| pidfile::owner(&File::open(open.link).ok()?).ok()?)
}

/// If another kvd server is listening on `address`, returns a hint that identifies that server and shows how to stop
/// it.
pub(crate) fn address_conflict_hint(address: &Address) -> Option<String> {
    // Compare network namespaces, because a server in another container can use the same address without a conflict.
    let network = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let is_same = |other: &Address| other == address || other.tcp().is_some_and(|other| Some(other) == address.tcp());
    let (home, Ready { pid, .. }) = ready_servers().find(|(_, Ready { pid, listen, resp, .. })| {
        listen.iter().chain(resp).any(is_same)
            && *pid != std::process::id()
            && network(&pid.to_string()) == network("self")
    })?;
    let (shown, flags) = (home.dir().display(), home.flags());
    Some(format!(
        "{address} is in use by the kvd with the data directory {shown} (pid {pid}): stop it with `kvd \
         stop {flags}`"
    ))
}

/// Returns all visible servers that are ready, in any data directory.
pub(super) fn ready_servers() -> impl Iterator<Item = (Instance, Ready)> {
    open_pid_files().filter_map(|open| {
        let home = Instance::of_pid_file(&open.path)?;
        let ready = Ready::read(&home).ok()??;
        // If the process IDs differ, the ready file was left by a killed server.
        open.process.ends_with(ready.pid.to_string()).then_some((home, ready))
    })
}

/// A pid file that some process has open.
struct OpenPidFile {
    /// The process's directory in /proc.
    process: PathBuf,
    /// The /proc descriptor link, which opens the file even if it was renamed or deleted.
    link: PathBuf,
    /// The file's path, followed by ` (deleted)` if it was deleted.
    path: PathBuf,
}

/// Lists all open pid files, skipping processes that are inaccessible or exit during the scan.
fn open_pid_files() -> impl Iterator<Item = OpenPidFile> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries("/proc".into()).flat_map(move |process| {
        entries(process.join("fd")).filter_map(move |link| {
            let path = fs::read_link(&link).ok()?;
            Instance::of_pid_file(&path)?;
            Some(OpenPidFile { process: process.clone(), link, path })
        })
    })
}
