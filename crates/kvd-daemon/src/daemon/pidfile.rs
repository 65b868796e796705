//! A locked pid file, which ensures that only one server uses a store.
//!
//! The lock is a POSIX record lock. The kernel releases it however the process exits, and reports the holder without
//! taking the lock, which `flock` cannot do. As a result, a stale file does not block a start, a recycled process ID is
//! never taken for a server, and a query never interferes with a starting server. The file's contents are only
//! informational.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use kvd_journal::make_for_owner;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::Pid;

use super::running::{describe_path, holder};
use super::{Instance, Ready};

/// An exclusive lock on a data directory, released on drop or process exit.
///
/// Closing any descriptor of the file would release the POSIX lock, so the process must not open it elsewhere.
#[derive(Debug)]
pub(crate) struct PidFile {
    /// The open file that holds the lock.
    file: File,
    path: PathBuf,
    instance: Instance,
    /// The ready file left by a killed server, which `kvd restart` needs. It is restored if this start fails.
    previous_ready: Option<Vec<u8>>,
}

impl PidFile {
    /// Locks the pid file and writes the process ID. Fails if another server holds the lock.
    pub(crate) fn acquire(instance: &Instance) -> anyhow::Result<Self> {
        match lock(instance)? {
            Ok(file) => PidFile::write(instance, file),
            Err(pid) => bail!(instance.running_message(pid)),
        }
    }

    /// Locks the first unused pid file from `first` on, for a server that can share its directory.
    pub(crate) fn acquire_free(first: Instance) -> anyhow::Result<(Instance, Self)> {
        let mut instance = first;
        loop {
            match lock(&instance)? {
                Ok(file) => return PidFile::write(&instance, file).map(|pid_file| (instance, pid_file)),
                Err(_) => instance = instance.next(),
            }
        }
    }

    /// Returns whether the path now refers to another server's pid file, as after the directory was moved and
    /// recreated.
    pub(crate) fn is_replaced(&self) -> bool {
        self.path.exists() && !is_at(&self.file, &self.path).unwrap_or(false)
    }

    fn write(instance: &Instance, mut file: File) -> anyhow::Result<Self> {
        let path = instance.pid_file();
        let written = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
        match written {
            // A full disk is not fatal: the pid file's lock works without its contents, and the server can still serve
            // reads.
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                tracing::warn!("cannot write the process ID to {}: {error}", path.display());
            }
            written => written.with_context(|| format!("cannot write {}", path.display()))?,
        }

        let previous_ready = fs::read(instance.ready_file()).ok();
        // Remove the stale ready file, which lists the previous server's addresses.
        retire_ready_file(instance)?;
        Ok(PidFile { file, path, instance: instance.clone(), previous_ready })
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if self.is_replaced() {
            return;
        }
        let ready_path = self.instance.ready_file();
        let ended = match &self.previous_ready {
            // This server never became ready, so restore the previous ready file for the next `kvd restart`.
            Some(previous_ready) if !ready_path.exists() => {
                fs::write(&ready_path, previous_ready).with_context(|| format!("cannot write {}", ready_path.display()))
            }
            _ => retire_ready_file(&self.instance),
        };
        for error in [ended, remove_if_present(&self.path)].into_iter().filter_map(Result::err) {
            tracing::warn!("{error:#}");
        }
    }
}

/// Locks the pid file. The inner error is the process that already holds the lock.
fn lock(instance: &Instance) -> anyhow::Result<Result<File, Pid>> {
    let path = instance.pid_file();
    let context = || format!("cannot use the pid file {}", describe_path(&path));
    loop {
        // Check before creating the file: a new file's lock would not exclude a server whose pid file was deleted.
        if let Some(pid) = holder(instance)? {
            return Ok(Err(pid));
        }

        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o644);
        let file = make_for_owner(&path, 0o644).and_then(|()| options.open(&path)).with_context(context)?;
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::AGAIN | Errno::ACCESS) => continue,
            locked => locked.with_context(context)?,
        }

        // If another server exited between our open and lock calls, it deleted the file that we locked. Retry unless
        // the path still refers to that file.
        if is_at(&file, &path).with_context(context)? {
            return Ok(Ok(file));
        }
    }
}

fn is_at(file: &File, path: &Path) -> std::io::Result<bool> {
    match fs::metadata(path) {
        Ok(named) => Ok((named.dev(), named.ino()) == (file.metadata()?.dev(), file.metadata()?.ino())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Removes the ready file. That of a persistent server is kept under another name, because the next start needs its settings.
fn retire_ready_file(instance: &Instance) -> anyhow::Result<()> {
    let path = instance.ready_file();
    if Ready::of_persistent(instance).is_none() {
        return remove_if_present(&path);
    }
    fs::rename(&path, instance.last_file()).with_context(|| format!("cannot rename {}", path.display()))
}

fn remove_if_present(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_start_restores_the_previous_ready_file() {
        let dir = tempfile::tempdir().unwrap();
        let instance = Instance::new(dir.path());
        fs::write(instance.ready_file(), "{}").unwrap();
        fs::write(instance.pid_file(), "4194304, a longer number than ours\n").unwrap();

        let pid_file = PidFile::acquire(&instance).unwrap();
        assert!(!instance.ready_file().exists());
        assert_eq!(fs::read_to_string(instance.pid_file()).unwrap(), format!("{}\n", std::process::id()));

        drop(pid_file);
        assert_eq!(fs::read_to_string(instance.ready_file()).unwrap(), "{}");
        assert!(!instance.pid_file().exists());

        let pid_file = PidFile::acquire(&instance).unwrap();
        fs::write(instance.ready_file(), "that of this one").unwrap();
        drop(pid_file);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn deleted_or_replaced_file_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kvd.pid");
        let file = File::create(&path).unwrap();
        assert!(is_at(&file, &path).unwrap());
        fs::remove_file(&path).unwrap();
        assert!(!is_at(&file, &path).unwrap());
        File::create(&path).unwrap();
        assert!(!is_at(&file, &path).unwrap());
    }
}
