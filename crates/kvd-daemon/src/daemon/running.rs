//! Finds running servers through the locks on their pid files. On Linux, scanning /proc also finds a server whose pid file was
//! deleted or whose directory is unknown. Only root can see the servers of other users.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use rustix::process::{Flock, FlockType, Pid, fcntl_getlk, geteuid};

use super::instance::DELETED;
use super::{ANOTHER_DIR, Instance, Ready};

/// Returns the server that still holds this instance's pid file after the file or its directory was deleted.
fn deleted_pid_file_holder(instance: &Instance) -> Option<Pid> {
    // Build the canonical path that /proc shows, even if the directory no longer exists.
    let ancestor = instance.dir().ancestors().find(|dir| dir.exists())?;
    let dir = fs::canonicalize(ancestor).ok()?.join(instance.dir().strip_prefix(ancestor).ok()?);
    let mut removed = instance.at(dir).pid_file().into_os_string();
    removed.push(DELETED);

    // In another container, the same path can refer to a different file, so require the same device or the same mount
    // namespace. The device alone is not enough, because an overlay file system can report several device IDs.
    let namespace = |process: &Path| fs::read_link(process.join("ns/mnt")).ok();
    let current_namespace = namespace(&kvd_platform::kernel_path("/proc/self")?);
    let device = fs::metadata(ancestor).ok()?.dev();
    let is_same = |open: &OpenPidFile| {
        namespace(&open.process) == current_namespace || fs::metadata(&open.link).is_ok_and(|file| file.dev() == device)
    };

    open_pid_files()
        .filter(|open| open.path.as_os_str() == removed && is_same(open))
        .find_map(|open| owner(&File::open(open.link).ok()?).ok()?)
}

/// Returns all visible servers that are ready, in any data directory.
pub(super) fn ready_servers() -> impl Iterator<Item = (Instance, Ready)> {
    open_pid_files().filter_map(|open| {
        let instance = Instance::of_pid_file(&open.path)?;
        let ready = Ready::read(&instance).ok()??;
        // If the process IDs differ, the ready file was left by a killed server.
        open.process.ends_with(ready.pid.to_string()).then_some((instance, ready))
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
    kvd_platform::kernel_path("/proc").into_iter().flat_map(entries).flat_map(move |process| {
        entries(process.join("fd")).filter_map(move |link| {
            let path = fs::read_link(&link).ok()?;
            Instance::of_pid_file(&path)?;
            Some(OpenPidFile { process: process.clone(), link, path })
        })
    })
}

/// Returns the process that holds the instance's lock, if any.
pub(super) fn holder(instance: &Instance) -> anyhow::Result<Option<Pid>> {
    let path = instance.pid_file();
    let named = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        opened => opened.map_err(Into::into).and_then(|file| owner(&file)),
    };
    let named = named.with_context(|| format!("cannot read the pid file {}", describe_path(&path)))?;
    Ok(named.or_else(|| deleted_pid_file_holder(instance)))
}

/// Returns whether the process `pid` has certainly released the instance's lock.
pub(super) fn has_released(instance: &Instance, pid: Pid) -> bool {
    holder(instance).is_ok_and(|holder| holder != Some(pid))
}

/// Returns the process that has `file` locked, if any.
pub(super) fn owner(file: &File) -> anyhow::Result<Option<Pid>> {
    match fcntl_getlk(file, &Flock::from(FlockType::WriteLock))? {
        None => Ok(None),
        Some(Flock { pid: None, .. }) => bail!("it is locked by a process in another container or on another machine"),
        Some(held) => Ok(held.pid),
    }
}

/// Formats a path for an error message, with a hint if another user owns the file.
pub(super) fn describe_path(path: &Path) -> String {
    // If the file's directory is inaccessible, use the owner of the directory instead.
    match fs::metadata(path).or_else(|_| fs::metadata(path.parent().unwrap_or(path))) {
        Ok(file) if file.uid() != geteuid().as_raw() => {
            let shown = path.display();
            let uid = file.uid();
            format!("{shown}, owned by user ID {uid} (run kvd as that user, or {ANOTHER_DIR})")
        }
        _ => path.display().to_string(),
    }
}
