//! Locates a server's runtime files (pid file, ready file, log and admin socket) in its data directory.
//!
//! A persistent store has one server, whose file names begin with `kvd`. In-memory servers can share a directory: the
//! second server's file names begin with `kvd-2`, and so on.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use kvd_files::make_dir;
use kvd_journal::{Error, RealDisk, make_for_owner};
use rustix::fs::{Access, access};
use rustix::process::Pid;

use super::ready::IN_MEMORY;
use super::selector::list_running;
use super::{Launch, Ready, pidfile};
use kvd_config::in_memory_dir;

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

    /// Returns the first instance number that an in-memory server may use. Skips an instance that belongs to a
    /// persistent server, even a killed one, so that its files remain available to `kvd restart`.
    pub(crate) fn skip_persistent(self) -> Instance {
        match Ready::read(&self) {
            Ok(Some(ready)) if ready.policy != IN_MEMORY => self.next(),
            _ => self,
        }
    }

    /// Returns whether this instance is an in-memory server.
    pub(super) fn is_in_memory(&self) -> bool {
        match Ready::read(self) {
            Ok(Some(ready)) => ready.policy == IN_MEMORY,
            // Without a ready file, assume that the first instance is a persistent server still loading, if the
            // directory has data.
            _ => self.number > 1 || !self.has_data(),
        }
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
        let made = make_dir(dir, 0o700);
        made.map_err(|error| anyhow!("cannot create the data directory {}: {error}; {or_else}", dir.display()))?;
        // Check access now, which gives a clearer error than the first failed write would.
        let usable = access(dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from);
        usable.map_err(|error| {
            anyhow!("cannot use the data directory {}: {error}; {}, or {or_else}", dir.display(), advice(&error))
        })?;
        Ok(Instance::new(dir))
    }

    /// Returns whether the directory contains a journal.
    pub(crate) fn has_data(&self) -> bool {
        let names = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        names.into_iter().any(|entry| entry.path().extension().is_some_and(|extension| extension == "journal"))
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the message that no server is running in this directory, with a hint on how to find other servers.
    pub(super) fn not_running_message(&self) -> String {
        let nearby = pidfile::holder(&Instance::new(Path::new("data")));
        let in_memory =
            in_memory_dir().ok().filter(|dir| *dir != self.dir).map(|dir| list_running(&Instance::all_in(&dir)));
        let beside = list_running(&Instance::all_in(&self.dir)).unwrap_or_default();
        let beside = if beside.is_empty() {
            beside
        } else {
            format!(
                "other servers are running there; select one \
             with:\n{beside}"
            )
        };
        let hint = match (nearby, in_memory) {
            _ if self.recorded_launch().is_some() => {
                let killed =
                    format!("it was killed: run `kvd restart {}` to start it with the same settings", self.flags());
                [killed, beside].join("\n").trim_end().to_owned()
            }
            _ if !beside.is_empty() => beside,
            (Ok(Some(pid)), _) => {
                let pid = pid.as_raw_nonzero();
                format!("another server (pid {pid}) is running with ./data; select it with --data-dir ./data")
            }
            (_, Some(Ok(servers))) if !servers.is_empty() => {
                format!("in-memory servers are running; select one with:\n{servers}")
            }
            _ => "to select another server, pass the --data-dir or --config that it was started with, or its \
                 --listen address"
                .to_owned(),
        };
        format!("kvd is not running with the data directory {}\n{hint}", self.dir.display())
    }

    /// Returns the launch parameters that a background server left in this instance's ready file, for restarting it
    /// after it was killed.
    pub(super) fn recorded_launch(&self) -> Option<Launch> {
        Ready::read(self).ok()?.filter(|ready| self.has_same_dir(ready))?.launch
    }

    /// Returns whether the server was started with this directory. This is false if the directory was moved since.
    pub(super) fn has_same_dir(&self, ready: &Ready) -> bool {
        fs::canonicalize(&ready.data_dir).ok() == fs::canonicalize(&self.dir).ok()
    }

    /// Returns whether both the pid file and the journal are gone, for example because the directory was deleted.
    pub(super) fn is_emptied(&self) -> bool {
        !self.pid_file().exists() && !self.has_data()
    }

    /// Returns the name of a missing or damaged file that the next start needs, if any. The running server still has
    /// the data in memory.
    pub(super) fn lost_file(&self) -> Option<String> {
        // A server that is still starting may not have created its files yet.
        Ready::read(self).ok()?.filter(|ready| ready.policy != IN_MEMORY)?;
        match kvd_journal::check_files(&RealDisk::open(&self.dir).ok()?) {
            Err(Error::Missing { file, .. } | Error::Damaged { file, .. }) => Some(file),
            // Leave other errors for the server to report.
            _ => None,
        }
    }

    /// Returns the message for a server that holds the lock: it is running, still starting, or its files were deleted.
    pub(super) fn running_message(&self, pid: Pid) -> String {
        let (dir, flags, pid) = (self.dir.display(), self.flags(), pid.as_raw_nonzero());
        if self.is_emptied() {
            return format!(
                "kvd is running (pid {pid}), but its files were removed from {dir}, so the data exists only in \
                 memory and is lost when it stops. {}; stop it with `kvd stop --force {flags}`",
                self.export_hint()
            );
        }
        let (state, or_else) = match self.ready_file().exists() {
            true => ("already running", ""),
            false => ("starting", ", or its kvd.ready file was removed"),
        };
        format!("kvd is {state} with the data directory {dir} (pid {pid}){or_else}; stop it with `kvd stop {flags}`")
    }

    /// Returns the command-line flags that select this server.
    pub(super) fn flags(&self) -> String {
        let flags = format!("--data-dir {}", quoted(&self.dir));
        let is_alone = self.number == 1 && Instance::all_in(&self.dir).len() == 1;
        let address = Ready::read(self).ok().flatten().and_then(|ready| ready.listen.into_iter().next());
        match address.filter(|_| !is_alone) {
            Some(address) => format!("{flags} --listen {}", quoted(Path::new(&address.to_string()))),
            None => flags,
        }
    }

    /// Returns a hint with the command that exports the running server's data.
    pub(super) fn export_hint(&self) -> String {
        let url = Ready::read(self).ok().flatten().map_or("ITS-URL".to_owned(), |ready| ready.url());
        format!(
            "Save the data with `kvcli --url {url} export --db all -f FILE` so that you can import it into a \
             new store"
        )
    }

    pub(crate) fn pid_file(&self) -> PathBuf {
        self.file("pid")
    }

    pub(crate) fn ready_file(&self) -> PathBuf {
        self.file("ready")
    }

    pub(crate) fn log_file(&self) -> PathBuf {
        self.file("log")
    }

    /// Returns the path of the admin socket, which is protected only by file permissions.
    pub(crate) fn socket_file(&self) -> PathBuf {
        self.file("admin.sock")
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

/// Quotes a path for use in a shell command.
pub(crate) fn quoted(path: &Path) -> String {
    let path = path.to_string_lossy();
    // Quoting fails only for a NUL byte, which a valid path cannot contain.
    shlex::try_quote(&path).unwrap_or(Cow::Borrowed(&path)).into_owned()
}

/// Returns a hint on how to fix an inaccessible file or directory.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => "mount it read-write",
        ErrorKind::PermissionDenied => "change its owner to the user that kvd runs as",
        _ => "fix the error",
    }
}
