//! Locates a server's runtime files (pid file, ready file, log and admin socket) in its data directory.
//!
//! A persistent store has one server, whose file names begin with `kvd`. In-memory servers can share a directory: the
//! second server's file names begin with `kvd-2`, and so on.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use kvd_files::make_dir;
use kvd_journal::make_for_owner;
use rustix::fs::{Access, access};

/// The hint shown when a data directory cannot be used.
pub(crate) const ANOTHER_DIR: &str = "choose another directory with --data-dir";

/// The suffix that /proc appends to the path of an open file that has been deleted.
pub(super) const DELETED: &str = " (deleted)";

/// The paths of one server's runtime files in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Instance {
    dir: PathBuf,
    /// The server's instance number within the directory, starting at 1.
    number: u32,
}

impl Instance {
    /// Returns the paths of the first instance in `dir`, which need not exist.
    pub(crate) fn new(dir: &Path) -> Self {
        Instance { dir: dir.to_owned(), number: 1 }
    }

    /// Returns the paths of the next instance in the same directory.
    pub(super) fn next(&self) -> Instance {
        self.numbered(self.number + 1)
    }

    /// Returns the paths of instance `number` in the same directory.
    pub(crate) fn numbered(&self, number: u32) -> Instance {
        Instance { dir: self.dir.clone(), number }
    }

    pub(super) fn number(&self) -> u32 {
        self.number
    }

    /// Returns the same instance under another path to the directory.
    pub(super) fn at(&self, dir: PathBuf) -> Instance {
        Instance { dir, number: self.number }
    }

    /// Returns every instance that has files in `dir`. The first instance is always included.
    pub(super) fn all_in(dir: &Path) -> Vec<Instance> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let numbers = entries.filter_map(|entry| number_in(entry.file_name().to_str()?));
        let numbers: BTreeSet<u32> = numbers.chain([1]).collect();
        numbers.into_iter().map(|number| Instance { dir: dir.to_owned(), number }).collect()
    }

    /// Returns the instance that a pid file belongs to.
    pub(super) fn of_pid_file(path: &Path) -> Option<Instance> {
        let name = path.file_name()?.to_str()?;
        let name = name.strip_suffix(DELETED).unwrap_or(name);
        let number = name.ends_with(".pid").then(|| number_in(name))??;
        Some(Instance { dir: path.parent()?.to_owned(), number })
    }

    /// Creates the directory with mode 0700 if it is missing, and checks that this process can use it. `or_else` is a
    /// hint to append to errors.
    pub(crate) fn create(dir: &Path, or_else: &str) -> anyhow::Result<Self> {
        if dir.is_file() {
            bail!("the data directory {} is a file, not a directory; {or_else}", dir.display());
        }

        let created = make_dir(dir, 0o700);
        created.map_err(|error| anyhow!("cannot create the data directory {}: {error}; {or_else}", dir.display()))?;

        // Check access now, which gives a clearer error than the first failed write would.
        let usable = access(dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from);
        usable.map_err(|error| {
            anyhow!("cannot use the data directory {}: {error}; {}, or {or_else}", dir.display(), advice(&error))
        })?;
        Ok(Instance::new(dir))
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn pid_file(&self) -> PathBuf {
        self.file("pid")
    }

    pub(crate) fn ready_file(&self) -> PathBuf {
        self.file("ready")
    }

    /// Returns the path of the last persistent server's ready file. All instances in a directory share it.
    pub(super) fn last_file(&self) -> PathBuf {
        self.dir.join("kvd.last")
    }

    pub(crate) fn log_file(&self) -> PathBuf {
        self.file("log")
    }

    /// Returns the path of the admin socket, which is protected only by file permissions.
    pub(crate) fn socket_file(&self) -> PathBuf {
        self.file("admin.sock")
    }

    /// Returns the path of the link with which `kvd reload --config` names a file to the server with this process ID.
    pub(super) fn switch_link(&self, pid: u32) -> PathBuf {
        self.file(&format!("config-{pid}"))
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.join(match self.number {
            1 => format!("kvd.{extension}"),
            number => format!("kvd-{number}.{extension}"),
        })
    }
}

/// Returns the instance number in the name of a pid file or ready file.
fn number_in(name: &str) -> Option<u32> {
    let (name, extension) = name.strip_prefix("kvd")?.split_once('.')?;
    if !["pid", "ready"].contains(&extension) {
        return None;
    }
    if name.is_empty() { Some(1) } else { name.strip_prefix('-')?.parse().ok() }
}

/// Opens a log file for appending, and creates it if necessary.
pub(crate) fn open_log(path: &Path) -> anyhow::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).append(true).create(true).mode(0o600);
    // Some file systems report that they have become read-only only when a file is opened.
    make_for_owner(path, 0o600).and_then(|()| options.open(path)).map_err(|error| {
        anyhow!("cannot open the log {}: {error}; {}, or {ANOTHER_DIR}", path.display(), advice(&error))
    })
}

/// Returns a hint on how to fix an inaccessible file or directory.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => "mount it read-write",
        ErrorKind::PermissionDenied => "change its owner to the user that kvd runs as",
        _ => "fix the error",
    }
}
