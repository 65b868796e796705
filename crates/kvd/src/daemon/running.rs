//! Servers found without their help: the system tells which pid files are open, also when one has lost its name, and when nobody
//! knows the directory. Those of other users it tells root alone.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::process::Pid;

use super::home::DELETED;
use super::{Home, Ready, pidfile};
use crate::config::Address;

/// The server of a data directory whose pid file was removed, maybe with the whole directory.
pub(super) fn without_name(home: &Home) -> Option<Pid> {
    // As the system names it, also where it is gone.
    let there = home.dir().ancestors().find(|dir| dir.exists())?;
    let dir = fs::canonicalize(there).ok()?.join(home.dir().strip_prefix(there).ok()?);
    let mut removed = home.at(dir).pid_file().into_os_string();
    removed.push(DELETED);
    // In a container the same path is another file's: one of another file system, but where layers make one of several.
    let namespace = |process: &Path| fs::read_link(process.join("ns/mnt")).ok();
    let (here, device) = (namespace(Path::new("/proc/self")), fs::metadata(there).ok()?.dev());
    let is_same = |open: &Open| {
        namespace(&open.process) == here || fs::metadata(&open.link).is_ok_and(|file| file.dev() == device)
    };
    open_pid_files()
        .filter(|open| open.path.as_os_str() == removed && is_same(open))
        .find_map(|open| pidfile::owner(&File::open(open.link).ok()?).ok()?)
}

/// Names the kvd that listens on an address which this process found in use, and the command that stops it.
pub(crate) fn in_the_way(address: &Address) -> Option<String> {
    // In another container the same address is another socket.
    let network = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let is_same = |other: &Address| other == address || other.tcp().is_some_and(|other| Some(other) == address.tcp());
    let (home, Ready { pid, .. }) = everywhere().find(|(_, Ready { pid, listen, resp, .. })| {
        listen.iter().chain(resp).any(is_same)
            && *pid != std::process::id()
            && network(&pid.to_string()) == network("self")
    })?;
    let (shown, flags) = (home.dir().display(), home.flags());
    Some(format!("The kvd of {shown} has {address} (pid {pid}): `kvd stop {flags}` ends it"))
}

/// The servers that are ready, whatever their directories are.
pub(super) fn everywhere() -> impl Iterator<Item = (Home, Ready)> {
    open_pid_files().filter_map(|open| {
        let home = Home::of_pid_file(&open.path)?;
        let ready = Ready::read(&home).ok()??;
        // Else a server that was killed has left this behind.
        open.process.ends_with(ready.pid.to_string()).then_some((home, ready))
    })
}

/// A pid file in the hands of a process.
struct Open {
    /// The process, below /proc.
    process: PathBuf,
    /// What leads to the file, whatever has become of its name.
    link: PathBuf,
    /// Its name; with ` (deleted)` behind it when that is gone.
    path: PathBuf,
}

/// Processes that end meanwhile, and those of others, are passed over.
fn open_pid_files() -> impl Iterator<Item = Open> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries("/proc".into()).flat_map(move |process| {
        entries(process.join("fd")).filter_map(move |link| {
            let path = fs::read_link(&link).ok()?;
            Home::of_pid_file(&path)?;
            Some(Open { process: process.clone(), link, path })
        })
    })
}
